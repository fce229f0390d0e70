//! Holds announcements and probes back until the [`ArpBudget`] lets them pass.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::time::Instant;

use crate::arp_budget::{ArpBudget, Priority};

/// A packet that waits. Its frame is built when it is sent, because the MAC address may change meanwhile.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Queued {
    pub(super) index: u32,
    pub(super) address: IpAddr,
    pub(super) is_probe: bool,
}

/// A queue for each interface and priority. A packet waits at most once in each, which bounds their length.
#[derive(Debug, Default)]
pub(super) struct ArpQueue {
    queues: BTreeMap<(Priority, u32), VecDeque<Queued>>,
    waiting: BTreeSet<(Priority, Queued)>,
    retry_at: Option<Instant>,
}

impl ArpQueue {
    pub(super) fn push(&mut self, priority: Priority, packet: Queued) {
        if self.waiting.insert((priority, packet)) {
            self.queues.entry((priority, packet.index)).or_default().push_back(packet);
        }
    }

    /// Returns the next packet to send, and discards those of the addresses that the member no longer holds.
    pub(super) fn pop(
        &mut self,
        now: Instant,
        budget: &ArpBudget,
        is_held: impl Fn(IpAddr) -> bool,
    ) -> Option<Queued> {
        self.retry_at = None;
        self.queues.retain(|_, queue| !queue.is_empty());
        for (&(priority, index), queue) in &mut self.queues {
            while let Some(&packet) = queue.front() {
                let is_wanted = is_held(packet.address);
                if is_wanted && let Err(at) = budget.try_send(now, index, priority) {
                    self.retry_at = Some(self.retry_at.map_or(at, |other| other.min(at)));
                    break;
                }
                queue.pop_front();
                self.waiting.remove(&(priority, packet));
                if is_wanted {
                    return Some(packet);
                }
            }
        }
        None
    }

    /// Returns when to call [`Self::pop`] again, after it has returned `None`.
    pub(super) const fn poll_timeout(&self) -> Option<Instant> {
        self.retry_at
    }
}
