//! Fast paths for the most common packets, built from the same functions as [`crate::rules`].
//!
//! Each returns either the result that the full decision would give, or `None`. After `None` the caller runs the full
//! decision.

use super::{Began, ServiceMatch, Tables, is_unreported, must_evict};
use crate::BackendIndex;
use crate::cache_fill::FRESH_MS;
use crate::entry::{FlowEntry, FlowFlags, FlowState, advance, low, picked, site_of};
use crate::hash::flow_hash;
use crate::packet::{Fragment, Packet, PacketKind};
use crate::rules::first_timestamp;
use crate::source_nat::number_of;

/// The fast path for a packet from the wire that belongs to an established flow in the flow table, and only updates the
/// flow's timestamps.
///
/// `Some` stands for this decision: forward to [`Hit::backend`], with the outcome [`Outcome::Hit`](super::Outcome::Hit)
/// and an [`Action::Update`](super::Action::Update) that sets the timestamps to now, and with source NAT
/// [notes the segment](crate::position::Position::note_client). The function reads a row only if a
/// report of the flow is due ([`Hit::is_owner_report_due`]).
#[inline(always)]
pub fn hit<T: Tables>(packet: &Packet, tables: &T) -> Option<Hit> {
    if !matches!(packet.kind, PacketKind::Tcp { .. } | PacketKind::Datagram)
        || !matches!(packet.fragment, Fragment::Whole)
    {
        return None;
    }
    let ServiceMatch::Service(service) = tables.service(&packet.key) else { return None };
    if service.is_stateless {
        return None;
    }
    let entry = tables.flow(&packet.key)?;
    let local = tables.local();
    // Checking the state first lets the compiler remove most of `advance`.
    if entry.state != FlowState::Established as u8
        || entry.has_requester()
        || must_evict(&entry, tables, &service)
    {
        return None;
    }
    // Rule 1. During a handover the row's holders may have changed since the entry's stale flag was last updated.
    let idle_time_ms = low(local.now_ms).wrapping_sub(entry.last_passed_ms);
    let is_up_to_date =
        local.leased && local.site == 0 && !entry.flags.has(FlowFlags::STALE) && !tables.is_in_handover();
    if !is_up_to_date && (service.has_source || u64::from(idle_time_ms) >= FRESH_MS) {
        return None;
    }
    let (entry, changed) = advance(entry, packet, false);
    if changed {
        return None;
    }
    let is_owner_report_due = is_unreported(&entry, &service, local.now_ms);
    if is_owner_report_due {
        let row = tables.row(tables.hashed_row_of(&packet.key, local.seed, site_of(entry.created_at)));
        if row.owner() != local.slot {
            return None;
        }
    }
    Some(Hit {
        backend: entry.backend,
        service: service.index,
        source: number_of(entry.created_at),
        is_owner_report_due,
    })
}

/// The result of [`hit`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hit {
    /// The backend to forward the packet to.
    pub backend: BackendIndex,
    /// The index of the flow's service in the forwarding plan.
    pub service: u32,
    /// The value of [`Decision::source`](super::Decision::source).
    pub source: u8,
    /// A report of the flow was due and this member is its owner, so the caller also sets `last_reported_ms` to now.
    pub is_owner_report_due: bool,
}

/// The fast path for a SYN from the wire, if this member owns the row, has its lease and has no record of the flow.
///
/// `Some` stands for this decision: forward to the entry's backend, with the outcome [`Outcome::New`], an
/// [`Action::Insert`] of the entry, the event [`FlowEventKind::New`], and the removal of the key from the cache.
///
/// [`Outcome::New`]: super::Outcome::New
/// [`Action::Insert`]: super::Action::Insert
/// [`FlowEventKind::New`]: crate::FlowEventKind::New
#[inline(always)]
pub fn new_flow<T: Tables>(packet: &Packet, tables: &T) -> Option<NewFlow> {
    if !matches!(packet.kind, PacketKind::TcpSyn) || !matches!(packet.fragment, Fragment::Whole) {
        return None;
    }
    let ServiceMatch::Service(service) = tables.service(&packet.key) else { return None };
    if service.has_picks || service.has_source {
        return None;
    }
    let local = tables.local();
    let hash = flow_hash(local.seed, &packet.key);
    let row = tables.row(tables.row_of(&packet.key, hash, local.site));
    // An owner with a lease is also the acting owner.
    if row.owner() != local.slot || !local.slot.is_some() || !local.leased {
        return None;
    }
    // Read early, so that the memory accesses for the row, the backend's hash slot and the half-open table overlap.
    tables.prefetch_half_open(hash);
    let slot = service.affinity.slot(local.seed, &packet.key, hash);
    let choice = tables.hashed_choice(service.index, slot, Began::Now);
    let is_used = tables.flow(&packet.key).is_some() || tables.cached(&packet.key).is_some();
    if is_used || choice.backend == BackendIndex::NONE {
        return None;
    }
    let urgent = choice.remapped || service.replicate_syn;
    let entry = FlowEntry {
        created_at: first_timestamp(tables) | u64::from(local.site),
        ..picked(choice.backend, local.now_ms)
    };
    Some(NewFlow { entry, urgent, hash, slot, service: service.index })
}

/// The result of [`new_flow`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NewFlow {
    /// The entry to insert. Its backend receives the packet.
    pub entry: FlowEntry,
    /// Whether the record is replicated at once, without waiting for the client's ACK. See
    /// [`Decision::urgent`](super::Decision::urgent).
    pub urgent: bool,
    /// The flow hash.
    pub hash: u64,
    /// The flow's [hash slot](crate::Affinity::slot).
    pub slot: u16,
    /// The index of the flow's service in the forwarding plan.
    pub service: u32,
}
