//! Fast paths for the most common packets, built from the same functions as [`crate::rules`].
//!
//! Each returns either the result that the full decision would give, or `None`. After `None` the caller runs the full
//! decision.

use super::{Began, Local, ServiceMatch, SourceTables, Tables, is_unreported, must_evict};
use crate::cache_fill::FRESH_MS;
use crate::entry::{FlowEntry, FlowFlags, FlowState, advance, low, picked, site_of};
use crate::hash::flow_hash;
use crate::microflow_cache::is_eligible;
use crate::packet::{Fragment, Packet, PacketKind, tcp_flags};
use crate::position::Pacing;
use crate::rules::{first_timestamp, has_destination};
use crate::source_nat::{SourceKey, number_of};
use crate::{BackendIndex, FlowKey, Row};

/// The fast path for a packet from the wire that belongs to an established flow in the flow table, and only updates the
/// flow's timestamps.
///
/// `Some` stands for this decision: forward to [`Hit::backend`], with the outcome [`Outcome::Hit`](super::Outcome::Hit)
/// and an [`Action::Update`](super::Action::Update) that sets the timestamps to now, and with source NAT
/// [notes the segment](crate::position::Position::note_client). The function reads a row only during a handover, or if a
/// report of the flow is due ([`Hit::is_owner_report_due`]).
#[inline(always)]
pub fn hit<T: Tables>(packet: &Packet, tables: &T) -> Option<Hit> {
    if !is_eligible(packet) {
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
    // Rule 1. With source NAT, a member that is no holder may have to show one the segment (rule 16).
    let is_fresh = u64::from(low(local.now_ms).wrapping_sub(entry.last_passed_ms)) < FRESH_MS;
    let needs_holder = service.has_source || !is_fresh;
    if needs_holder && !is_up_to_date(&entry, &local) {
        return None;
    }
    let (entry, changed) = advance(entry, packet, false);
    if changed {
        return None;
    }
    let is_owner_report_due = is_unreported(&entry, &service, local.now_ms);
    if is_owner_report_due || needs_holder && tables.is_in_handover() {
        let row = tables.row(tables.hashed_row_of(&packet.key, local.seed, site_of(entry.created_at)));
        if !holds(&local, row) || is_owner_report_due && row.owner() != local.slot {
            return None;
        }
    }
    Some(Hit {
        backend: entry.backend,
        service: service.index,
        has_source: service.has_source,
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
    /// The service has source NAT.
    pub has_source: bool,
    /// The value of [`Decision::source`](super::Decision::source).
    pub source: u8,
    /// A report of the flow was due and this member is its owner, so the caller also sets `last_reported_ms` to now.
    pub is_owner_report_due: bool,
}

/// The fast path for a reply from the wire to `source`, for which the source index has the flow `key`. It takes a segment
/// that fits an open connection, and that no other member must see.
///
/// `Some` stands for this decision: send the reply to the client of `key`, with the outcome
/// [`Outcome::NatReply`](super::Outcome::NatReply). If the member [checks replies](Tables::checks_replies), the action is
/// [`Action::NoteReply`](super::Action::NoteReply) with the returned entry.
#[inline(always)]
pub fn reply_hit<T: SourceTables>(
    packet: &Packet,
    source: &SourceKey,
    key: &FlowKey,
    tables: &T,
) -> Option<FlowEntry> {
    if !is_eligible(packet) || packet.tcp_flags() & (tcp_flags::SYN | tcp_flags::ACK) != tcp_flags::ACK {
        return None;
    }
    let mut entry = tables.flow(key)?;
    let local = tables.local();
    if entry.flow_state() == FlowState::HalfOpen
        || entry.is_dormant()
        || !is_up_to_date(&entry, &local)
        || tables.is_in_handover() && !holds(&local, tables.row(tables.row_of(key, source.row.into(), 0)))
        || !source.is_of(&entry, tables)
        || !has_destination(source, key, packet, tables)
    {
        return None;
    }
    if tables.checks_replies()
        && (!entry.position.fits(packet, local.now_ms)
            || entry.position.note_reply(packet, local.now_ms, false) != Pacing::Quiet)
    {
        return None;
    }
    Some(entry)
}

/// Whether replication keeps the entry current. That implies that this member [`holds`] its row, except during a handover,
/// when the holders may have changed since the entry's stale flag was last updated.
#[inline(always)]
const fn is_up_to_date(entry: &FlowEntry, local: &Local) -> bool {
    local.leased && local.site == 0 && !entry.flags.has(FlowFlags::STALE)
}

/// Whether this member is the row's owner or backup.
#[inline(always)]
fn holds(local: &Local, row: Row) -> bool {
    local.slot.is_some() && (row.owner() == local.slot || row.backup() == local.slot)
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
