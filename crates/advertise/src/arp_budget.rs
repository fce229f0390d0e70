//! Keeps the ARP packets of each interface within `member.arp_rate_limit`.
//!
//! ```text
//!   limit ─┬─ hellos, requests for the routers, the kernel's own     a fixed allowance
//!          └─ capacity ─┬─ first announcements, defences             may use all of it
//!                       ├─ probes of `phalanx doctor`                use one half, and replies the other
//!                       └─ repeats and other probes                  use what those and replies leave of one half
//! ```
//! Replies are never delayed, and never delay a failover.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use phalanx_config::arp_limit;
use phalanx_status::lock;

/// A switch counts packets for one second. The rest allows for packets that are delayed on their way there.
const WINDOW: Duration = Duration::from_millis(1050);

/// The packets per second that are set aside for hellos, for each router, and for the kernel.
const HELLOS: usize = 2;
const PER_ROUTER: usize = 2;
const KERNEL: usize = 1;

/// The capacity that remains however many routers there are.
const MIN_CAPACITY: usize = 2;

/// The ARP packets that this member has sent recently. All threads that send some share it.
#[derive(Debug, Default)]
pub struct ArpBudget(Mutex<State>);

/// How soon a packet must be sent, the most urgent first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Priority {
    /// Clients or an operator's change wait for it.
    Urgent,
    /// A probe of `phalanx doctor`.
    Diagnostic,
    /// It also leaves room for the first announcements of a failover.
    Repeat,
}

/// The IPv4 addresses on one interface.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Load {
    pub(crate) addresses: usize,
    /// Those that this member does not hold, and may have to announce at any time.
    pub(crate) unheld: usize,
}

#[derive(Debug, Default)]
struct State {
    setting: Option<u32>,
    loads: BTreeMap<u32, Load>,
    /// The number of IPv4 routers on each interface.
    routers: BTreeMap<u32, usize>,
    sent: BTreeMap<u32, Sent>,
}

/// When the packets of the last [`WINDOW`] were sent on one interface.
#[derive(Debug, Default)]
struct Sent {
    paced: VecDeque<Instant>,
    replies: VecDeque<Instant>,
    /// The latest packet of the priority `Repeat`.
    repeat: Option<Instant>,
    /// When a waiting diagnostic probe asks again.
    diagnostic_due: Option<Instant>,
}

impl Sent {
    /// Returns the part of `share` that repeats may use. A backlog of them would otherwise take each place that frees up.
    fn left_for_repeats(&self, now: Instant, share: usize) -> usize {
        if self.diagnostic_due.is_some_and(|at| now < at + WINDOW / 2) { 0 } else { share }
    }
}

impl ArpBudget {
    /// Returns true if a limit applies.
    pub fn is_limited(&self) -> bool {
        self.is_limited_with(0)
    }

    /// Blocks until a diagnostic probe may be sent on the interface. Returns false if that is not before `deadline`.
    pub fn wait_to_probe(&self, index: u32, deadline: Instant) -> bool {
        self.wait_to_send(index, Priority::Diagnostic, deadline)
    }

    /// Counts a packet by which the kernel probes a backend, and returns true, unless an announcement may need the room.
    pub fn try_probe_neighbour(&self, now: Instant, index: u32) -> bool {
        let state = &mut *lock(&self.0);
        let Some(capacity) = state.capacity(index) else { return true };
        let share = state.repeat_share(index, capacity);
        let sent = state.sent_at(now, index);
        // One packet of the share stays free for repeated announcements.
        let fits = sent.paced.len() + sent.replies.len() + 1 < sent.left_for_repeats(now, share);
        if fits {
            sent.paced.push_back(now);
        }
        fits
    }

    /// Applies `member.arp_rate_limit`.
    pub fn set_limit(&self, setting: Option<u32>) {
        lock(&self.0).setting = setting;
    }

    pub(crate) fn set_loads(&self, loads: BTreeMap<u32, Load>) {
        let state = &mut *lock(&self.0);
        state.sent.retain(|index, _| loads.contains_key(index) || !state.loads.contains_key(index));
        state.loads = loads;
    }

    pub(crate) fn set_routers(&self, routers: BTreeMap<u32, usize>) {
        lock(&self.0).routers = routers;
    }

    /// The number of IPv4 addresses on all interfaces.
    pub(crate) fn addresses(&self) -> usize {
        lock(&self.0).addresses()
    }

    /// Returns true if a limit applies once the member has `added` more IPv4 addresses.
    pub(crate) fn is_limited_with(&self, added: usize) -> bool {
        let state = lock(&self.0);
        arp_limit(state.setting, state.addresses() + added).is_some()
    }

    /// Returns how long to wait after `count` urgent packets, so that as many can follow beside a burst of the kernel's.
    pub(crate) fn recovery_time(&self, count: usize) -> Duration {
        let limit = arp_limit(lock(&self.0).setting, 0);
        if limit.is_some_and(|limit| 2 * count > limit as usize / 3) { WINDOW } else { Duration::ZERO }
    }

    /// Counts a packet that the caller sends now, or returns when to ask again.
    pub(crate) fn try_send(&self, now: Instant, index: u32, priority: Priority) -> Result<(), Instant> {
        let state = &mut *lock(&self.0);
        let Some(capacity) = state.capacity(index) else { return Ok(()) };
        let half = capacity / 2;
        let share = state.repeat_share(index, capacity);
        let sent = state.sent_at(now, index);
        let (paced, all) = (sent.paced.len(), sent.paced.len() + sent.replies.len());
        let fits = match priority {
            Priority::Urgent => paced < capacity,
            // However many replies there are, one packet passes in each window.
            Priority::Diagnostic => paced < half && (all < capacity || paced == 0),
            Priority::Repeat if sent.repeat.is_none_or(|at| now >= at + WINDOW) => paced < half,
            Priority::Repeat => all < sent.left_for_repeats(now, share),
        };
        if !fits {
            let oldest = sent.paced.front().into_iter().chain(sent.replies.front()).min();
            let due = oldest.map_or(now, |at| *at) + WINDOW;
            if priority == Priority::Diagnostic {
                sent.diagnostic_due = Some(due);
            }
            return Err(due);
        }
        sent.paced.push_back(now);
        if priority == Priority::Repeat {
            sent.repeat = Some(now);
        }
        Ok(())
    }

    /// Counts a request that cannot wait.
    pub(crate) fn count_request(&self, now: Instant, index: u32) {
        let state = &mut *lock(&self.0);
        if state.capacity(index).is_some() {
            state.sent_at(now, index).paced.push_back(now);
        }
    }

    /// Sets half of the capacity aside for a moment. With a new service, the kernel resolves the backends and answers them.
    pub(crate) fn reserve_for_new_service(&self, now: Instant, index: u32) {
        let state = &mut *lock(&self.0);
        let Some(capacity) = state.capacity(index) else { return };
        let paced = &mut state.sent_at(now, index).paced;
        paced.resize(paced.len().max(capacity / 2), now);
    }

    /// Counts a reply.
    pub(crate) fn count_reply(&self, now: Instant, index: u32) {
        let state = &mut *lock(&self.0);
        let Some(capacity) = state.capacity(index) else { return };
        let replies = &mut state.sent_at(now, index).replies;
        if replies.len() >= capacity {
            replies.pop_front();
        }
        replies.push_back(now);
    }

    /// Blocks until [`Self::try_send`] succeeds. Returns false if that is not before `deadline`.
    pub(crate) fn wait_to_send(&self, index: u32, priority: Priority, deadline: Instant) -> bool {
        loop {
            match self.try_send(Instant::now(), index, priority) {
                Ok(()) => return true,
                Err(at) if at > deadline => return false,
                Err(at) => std::thread::sleep(at.saturating_duration_since(Instant::now())),
            }
        }
    }
}

impl State {
    fn addresses(&self) -> usize {
        self.loads.values().map(|load| load.addresses).sum()
    }

    /// The announcements and probes that fit into a [`WINDOW`], or `None` without a limit.
    fn capacity(&self, index: u32) -> Option<usize> {
        let limit = arp_limit(self.setting, self.addresses())? as usize;
        // The member begins to ask a router when it gets its first address there.
        let routers = self.routers.get(&index).map_or(1, |count| *count);
        Some(limit.saturating_sub(HELLOS + PER_ROUTER * routers + KERNEL).max(MIN_CAPACITY))
    }

    /// The part of `capacity` for the priority `Repeat`.
    fn repeat_share(&self, index: u32, capacity: usize) -> usize {
        let half = capacity / 2;
        let unheld = self.loads.get(&index).map_or(0, |load| load.unheld);
        // No reserve would let a failover of more addresses through at once.
        if unheld <= capacity { half.min(capacity.saturating_sub(unheld + 1)) } else { half }
    }

    fn sent_at(&mut self, now: Instant, index: u32) -> &mut Sent {
        let sent = self.sent.entry(index).or_default();
        for times in [&mut sent.paced, &mut sent.replies] {
            while times.front().is_some_and(|at| now >= *at + WINDOW) {
                times.pop_front();
            }
        }
        sent
    }
}

#[cfg(test)]
mod tests {
    use super::Priority::{Diagnostic, Repeat, Urgent};
    use super::*;

    fn budget(setting: Option<u32>, addresses: usize, unheld: usize) -> ArpBudget {
        let budget = ArpBudget::default();
        budget.set_limit(setting);
        budget.set_loads([(1, Load { addresses, unheld })].into());
        budget
    }

    /// Returns how many of 1,000 packets may be sent at once.
    fn burst(budget: &ArpBudget, now: Instant, index: u32, priority: Priority) -> usize {
        (0..1000).filter(|_| budget.try_send(now, index, priority).is_ok()).count()
    }

    #[test]
    fn each_priority_gets_its_share_of_the_limit() {
        let now = Instant::now();
        // The last two columns have the packets of that priority, and the urgent ones that can follow them.
        for (setting, addresses, unheld, replies, priority, first, urgent) in [
            (None, 9, 0, 0, Urgent, 10, 0),
            (None, 9, 0, 0, Repeat, 5, 5),
            (None, 9, 7, 0, Repeat, 2, 8),
            (None, 10, 9, 0, Repeat, 1, 9),
            (None, 9, 7, 0, Diagnostic, 5, 5),
            (None, 9, 7, 5, Diagnostic, 5, 5),
            (None, 9, 7, 8, Diagnostic, 2, 8),
            (None, 9, 7, 500, Diagnostic, 1, 9),
            (None, 9, 0, 3, Repeat, 2, 8),
            (None, 9, 0, 500, Repeat, 1, 9),
            (None, 11, 0, 0, Repeat, 1000, 1000),
            (Some(0), 9, 0, 0, Repeat, 1000, 1000),
            (Some(105), 500, 250, 0, Repeat, 50, 50),
        ] {
            let budget = budget(setting, addresses, unheld);
            (0..replies).for_each(|_| budget.count_reply(now, 1));
            let sent = [priority, Urgent].map(|priority| burst(&budget, now, 1, priority));
            assert_eq!(sent, [first, urgent], "{setting:?}, {addresses}, {unheld}, {replies}, {priority:?}");
        }
    }

    #[test]
    fn waiting_diagnostic_probes_go_before_a_backlog_of_repeats() {
        let start = Instant::now();
        let budget = budget(None, 9, 0);
        // The repeats ask first in each window. The probes stop asking after the third.
        let sent = [0, 1, 2, 3, 4].map(|window| {
            let now = start + WINDOW * window;
            let repeats = burst(&budget, now, 1, Repeat);
            (repeats, if window < 3 { burst(&budget, now, 1, Diagnostic) } else { 0 })
        });
        assert_eq!(sent, [(5, 0), (1, 4), (1, 4), (1, 0), (5, 0)]);
    }

    #[test]
    fn new_services_halve_the_capacity_for_one_window() {
        let now = Instant::now();
        let budget = budget(None, 9, 0);
        (0..3).for_each(|_| budget.reserve_for_new_service(now, 1));
        assert_eq!([now, now + WINDOW].map(|at| burst(&budget, at, 1, Urgent)), [5, 10]);
    }

    #[test]
    fn each_interface_has_its_own_window_and_routers() {
        let now = Instant::now();
        let budget = budget(None, 9, 0);
        budget.set_routers([(1, 2)].into());
        budget.count_request(now, 1);
        assert_eq!([1, 2].map(|index| burst(&budget, now, index, Urgent)), [7, 10]);
        assert_eq!(budget.try_send(now + WINDOW / 2, 1, Urgent), Err(now + WINDOW));
        assert_eq!(burst(&budget, now + WINDOW, 1, Urgent), 8);
    }

    #[test]
    fn neighbour_probes_delay_no_announcement() {
        let now = Instant::now();
        for (unheld, probes) in [(0, 4), (6, 2), (9, 0)] {
            let budget = ArpBudget::default();
            budget.set_loads([(1, Load { addresses: 9, unheld })].into());
            assert_eq!((0..100).take_while(|_| budget.try_probe_neighbour(now, 1)).count(), probes);
            assert!(budget.try_send(now, 1, Repeat).is_ok());
            assert!((0..unheld).all(|_| budget.try_send(now, 1, Urgent).is_ok()));
        }
    }
}
