//! The short ways: what [`crate::rules`] say of most packets, made of the same pieces with the rest left out.
//!
//! Each says the same as the whole, or nothing; then the whole is asked.

use super::{Began, ServiceMatch, Tables, is_gone, is_unreported};
use crate::BackendIndex;
use crate::entry::{FlowEntry, FlowFlags, FlowState, advance, low, picked, site_of};
use crate::hash::flow_hash;
use crate::learn::FRESH_MS;
use crate::packet::{Fragment, Packet, PacketKind};
use crate::rules::first_timestamp;

/// The way of most packets: an established flow of the flow table, whose packet changes nothing but when it was last seen.
///
/// What they say of a packet from the wire, wherever this is not `None`: a verdict to forward to this backend, the outcome
/// [`Outcome::Hit`](super::Outcome::Hit), [`Action::Update`](super::Action::Update) with the time of now, and nothing else. It is made of the same pieces, and reads a row
/// only when [`Hit::is_known_to_owner`]. `None` says nothing.
#[inline(always)]
pub fn hit<T: Tables>(packet: &Packet, tables: &T) -> Option<Hit> {
    if !matches!(packet.kind, PacketKind::Tcp { .. } | PacketKind::Datagram)
        || !matches!(packet.fragment, Fragment::Whole)
    {
        return None;
    }
    let ServiceMatch::Service(service) = tables.service(&packet.key) else { return None };
    let entry = tables.flow(&packet.key)?;
    let local = tables.local();
    // Asked first, so that hardly anything of `advance` is left.
    if entry.state != FlowState::Established as u8 || entry.has_learner() || is_gone(&entry, tables, &service)
    {
        return None;
    }
    // Rule 1. Who holds a row may have changed since the entry was last marked.
    let idle_time_ms = low(local.now_ms).wrapping_sub(entry.last_passed_ms);
    let is_told =
        local.leased && local.site == 0 && !entry.flags.has(FlowFlags::STALE) && !tables.is_changing();
    if !is_told && u64::from(idle_time_ms) >= FRESH_MS {
        return None;
    }
    let (entry, changed) = advance(entry, packet, false);
    if changed {
        return None;
    }
    let is_known_to_owner = is_unreported(&entry, &service, local.now_ms);
    if is_known_to_owner {
        let row = tables.row(tables.hashed_row_of(&packet.key, local.seed, site_of(entry.created_at)));
        if row.owner() != local.slot {
            return None;
        }
    }
    Some(Hit { backend: entry.backend, service: service.index, is_known_to_owner })
}

/// What [`hit`] says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hit {
    /// To whom.
    pub backend: BackendIndex,
    /// The flow's service.
    pub service: u32,
    /// It was time to report that the flow lives, and we are its owner: `last_reported_ms` is now, too.
    pub is_known_to_owner: bool,
}

/// The way of new connections: a SYN from the wire that nobody here knows and whose owner we are, with a lease.
///
/// What the rules say of it, wherever this is not `None`: a verdict to forward to this backend, the outcome [`Outcome::New`],
/// [`Action::Insert`] with this entry, [`FlowEventKind::New`], to erase the cache's entry, and nothing else. `None` says nothing.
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
    let local = tables.local();
    let hash = flow_hash(local.seed, &packet.key);
    let row = tables.row(tables.row_of(&packet.key, hash, local.site));
    // Then we are the acting owner, too.
    if row.owner() != local.slot || !local.slot.is_some() || !local.leased {
        return None;
    }
    // Read before it is needed: row, slot and the table of flows then come from memory at the same time.
    #[expect(clippy::cast_possible_truncation, reason = "the slot is the low 16 bits of the hash")]
    let choice = tables.consistent(service.index, hash as u16, Began::Now);
    let is_used = tables.flow(&packet.key).is_some() || tables.cached(&packet.key).is_some();
    if is_used || choice.backend == BackendIndex::NONE {
        return None;
    }
    let at_once = choice.remapped || service.replicate_syn;
    let entry = FlowEntry {
        created_at: first_timestamp(tables) | u64::from(local.site),
        ..picked(choice.backend, local.now_ms)
    };
    Some(NewFlow { entry, at_once, hash })
}

/// What [`new_flow`] says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NewFlow {
    /// What to record, and where to send the packet.
    pub entry: FlowEntry,
    /// As [`Decision::at_once`](super::Decision::at_once).
    pub at_once: bool,
    /// The flow's hash.
    pub hash: u64,
}
