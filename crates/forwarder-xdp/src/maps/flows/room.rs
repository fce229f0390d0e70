//! Tells the program how many SYNs with source NAT each flow table has room for.
//!
//! The program cannot count a table's entries, because each CPU counts its own changes. It only counts the SYNs that it admits,
//! up to a limit that the daemon keeps raising. A burst between two turns of the daemon thus cannot overfill the table.

use phalanx_forwarder::engine::entry::{PENDING_FOR_MS, awaits_room};

use crate::abi::room;
use crate::maps::now_ms;
use crate::{XdpForwarder, lock};

/// The least time between two updates. Each may read the half-open table.
const UPDATE_EVERY_MS: u64 = 50;

/// The state of the limits, with one element for IPv4 and one for IPv6.
#[derive(Debug, Default)]
pub(crate) struct Room {
    updated_ms: u64,
    limits: [u64; 2],
    /// The admitted SYNs at two times, [`PENDING_FOR_MS`] apart, and the later of those times.
    earlier: [u64; 2],
    later: [u64; 2],
    sampled_ms: u64,
}

impl XdpForwarder {
    /// Updates the program's limits, if that is due.
    pub(crate) fn update_room(&self) {
        let mut state = lock(&self.room);
        let now_ms = now_ms();
        if now_ms < state.updated_ms + UPDATE_EVERY_MS || !self.engine.plan().has_sources() {
            return;
        }
        state.updated_ms = now_ms;
        // The reads follow a flow's way, so that one which moves meanwhile is counted twice and not missed.
        let admitted = [0, 1].map(|family| self.read_room(room::ADMITTED + family));
        if now_ms >= state.sampled_ms + PENDING_FOR_MS {
            state.earlier = std::mem::replace(&mut state.later, admitted);
            state.sampled_ms = now_ms;
        }
        let free = || self.maps.flow_counts().map(|flows| self.limits.flows.saturating_sub(flows) as u64);
        // All recent SYNs count as pending, unless that would take half of the room.
        let mut pending = [0, 1].map(|family| admitted[family].saturating_sub(state.earlier[family]));
        if pending.iter().zip(free()).any(|(pending, free)| *pending > free / 2) {
            pending = [0; 2];
            self.visit_half_open(&mut |key, entry| {
                pending[usize::from(key.family != 4)] += u64::from(awaits_room(entry, now_ms));
            });
        }
        for (family, free) in free().into_iter().enumerate() {
            let limit = admitted[family] + free.saturating_sub(pending[family]) + 1;
            if limit != state.limits[family]
                && self.maps.room.put(&(room::LIMIT + family as u32), &limit).is_ok()
            {
                state.limits[family] = limit;
            }
        }
    }

    /// The SYNs that the program has dropped for lack of room.
    pub(crate) fn refused_syns(&self) -> u64 {
        self.read_room(room::REFUSED)
    }

    fn read_room(&self, index: u32) -> u64 {
        self.maps.room.get(&index).ok().flatten().unwrap_or_default()
    }
}
