//! Guards against mistaking our own partition for the failure of many members.
//!
//! A member that is partitioned from all others confirms them down and owns every row. When its link returns, packets
//! of the others' flows may arrive before the first gossip, and sending them to their hashed backends would break them.
//! So if at least half of the members are lost and traffic has only just started or resumed, the lost members are
//! treated as suspected. Packets of an unknown flow are handed off to its holder in the last table that included them.
//! A live holder forwards them. If it is down, the client retransmits.
//!
//! ```text
//!   half or more are lost ──► suspected ── traffic for GUARD_TIME ───► presumed down
//!                                ▲                                          │
//!                                └───── no packet for TRAFFIC_TIMEOUT ──────┘
//! ```
//! The host's own programs and servers send packets without a network, so the links must receive packets for that time too.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_flow::decide::Outcome;
use phalanx_flow::{MemberId, Row};
use phalanx_forwarder::Counters;

use crate::ClientPackets;

/// The lost members are presumed down this long after the first packet, because their gossip would have arrived by
/// then. A reachable member is back in the membership view after about 0.3 s.
pub(crate) const GUARD_TIME: Duration = Duration::from_secs(2);

/// A member that receives no packet for this long may be partitioned. The time exceeds the first retransmission
/// intervals of a connection that waits for its holder (owner or backup).
pub(crate) const TRAFFIC_TIMEOUT: Duration = Duration::from_secs(5);

/// Members that owned rows and disappeared from the membership view without a graceful leave.
#[derive(Default)]
pub(crate) struct LostMembers {
    members: BTreeSet<MemberId>,
    /// `members`, plus those that have returned.
    ever: BTreeSet<MemberId>,
    /// The row table that still included the lost members, and its number of members.
    table: Option<(Arc<[Row]>, usize)>,
    suspected: bool,
}

impl LostMembers {
    /// Adds lost members. `table` has the rows and the member count of the row table that included them.
    pub(crate) fn add(&mut self, gone: impl Iterator<Item = MemberId>, table: (Arc<[Row]>, usize)) {
        let gone: Vec<MemberId> = gone.filter(|member| !self.members.contains(member)).collect();
        if gone.is_empty() {
            return;
        }
        if !self.suspected {
            // The earlier losses are presumed down, and their row table is outdated.
            *self = Self::default();
        }
        self.ever.extend(&gone);
        self.members.extend(gone);
        self.table.get_or_insert(table);
        self.suspected = true;
    }

    /// Removes the members that are back in the membership view with known metadata.
    pub(crate) fn remove(&mut self, live: impl Fn(MemberId) -> bool) {
        self.members.retain(|member| !live(*member));
        if self.members.is_empty() {
            *self = Self::default();
        }
    }

    /// Handles the end of a handover with `ranked` members left. A loss of less than half is an ordinary failure, and
    /// is forgotten.
    pub(crate) fn end_handover(&mut self, ranked: usize) {
        if !self.is_half(ranked) {
            *self = Self::default();
        }
    }

    /// Whether at least half of the members are lost, with `ranked` left. Graceful leaves do not count, because they do
    /// not suggest a partition.
    pub(crate) fn is_half(&self, ranked: usize) -> bool {
        self.table.as_ref().is_some_and(|(_, before)| self.ever.len() * 2 >= *before && ranked * 2 <= *before)
    }

    /// Sets whether the lost members are treated as suspected. Returns whether that changed.
    pub(crate) fn set_suspected(&mut self, suspected: bool) -> bool {
        std::mem::replace(&mut self.suspected, suspected) != suspected
    }

    /// The lost members to treat as suspected, and the rows by which to ask them, with `ranked` members
    /// left.
    pub(crate) fn suspected(&self, ranked: usize) -> Option<(&BTreeSet<MemberId>, &Arc<[Row]>)> {
        let (rows, _) = self.table.as_ref()?;
        (self.suspected && self.is_half(ranked)).then_some((&self.members, rows))
    }
}

/// Tracks whether packets arrive, for the transitions in the module's diagram.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Traffic {
    forwarded: Arrivals,
    /// `None` while the links' counters are unknown.
    of_links: Option<Arrivals>,
    clients: ClientPackets,
}

impl Traffic {
    /// See [`ClientPackets::last`].
    pub(crate) const fn last_client_packet(&self) -> Option<Instant> {
        self.clients.last()
    }

    /// Restarts the measurement, because traffic from before a loss proves nothing.
    pub(crate) fn begin(&mut self) {
        self.forwarded.since = None;
        self.of_links = None;
    }

    /// Samples the counters for [`Self::last_client_packet`].
    pub(crate) fn sample_clients(&mut self, now: Instant, counters: &Counters, link_packets: Option<u64>) {
        self.clients.sample(now, handled_packets(counters) - counters.outcome(Outcome::Echo), link_packets);
    }

    /// Samples the counters. Returns whether to treat the lost members as suspected.
    pub(crate) fn sample(&mut self, now: Instant, counters: &Counters, link_packets: Option<u64>) -> bool {
        self.forwarded.sample(now, handled_packets(counters));
        self.of_links = link_packets.map(|packets| {
            let mut arrivals = self.of_links.unwrap_or(Arrivals { packets, ..Arrivals::default() });
            arrivals.sample(now, packets);
            arrivals
        });
        !self.is_steady(now) || self.of_links.is_some_and(|arrivals| !arrivals.is_steady(now))
    }

    /// Whether the forwarder has handled packets for [`GUARD_TIME`].
    pub(crate) fn is_steady(&self, now: Instant) -> bool {
        self.forwarded.is_steady(now)
    }
}

/// Returns the packets that the forwarder has not passed to the kernel.
fn handled_packets(counters: &Counters) -> u64 {
    counters.outcomes.iter().sum::<u64>() - counters.outcome(Outcome::Passed)
}

/// Since when a count of packets has been rising.
#[derive(Clone, Copy, Debug, Default)]
struct Arrivals {
    packets: u64,
    last: Option<Instant>,
    since: Option<Instant>,
}

impl Arrivals {
    /// Takes the current count. A run of arrivals ends once the count has not changed for [`TRAFFIC_TIMEOUT`].
    fn sample(&mut self, now: Instant, packets: u64) {
        if packets != self.packets {
            self.packets = packets;
            self.last = Some(now);
            self.since.get_or_insert(now);
        } else if self.last.is_none_or(|last| now.duration_since(last) >= TRAFFIC_TIMEOUT) {
            self.since = None;
        }
    }

    fn is_steady(&self, now: Instant) -> bool {
        self.since.is_some_and(|since| now.duration_since(since) >= GUARD_TIME)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packets_of_the_own_host_do_not_end_the_guard() {
        // The packets per second from the links, and whether the lost members stay suspected.
        for (of_links, expected) in [(None, false), (Some(1), false), (Some(0), true)] {
            let (mut traffic, mut counters) = (Traffic::default(), Counters::default());
            let mut is_suspected = true;
            for second in 0..5 {
                counters.outcomes[Outcome::NatReply as usize] += 1;
                let now = crate::test_epoch() + Duration::from_secs(second);
                is_suspected = traffic.sample(now, &counters, of_links.map(|rate| 100 + rate * second));
            }
            assert_eq!(is_suspected, expected, "{of_links:?}");
        }
    }
}
