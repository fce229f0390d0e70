//! Tracks which VIPs this member answers for, and schedules their announcements (gratuitous ARP, unsolicited NA).
//!
//! ```text
//!              this member ranks first            another one does
//!   (nothing) ─────────────────────────► Held ───────────────────────► Yielding
//!       ▲                                 │                              │
//!       ├───────── nobody does ───────────┘                              │
//!       └───────── the other one announces, or OVERLAP expires ──────────┘
//! ```
//! When a VIP moves, an overlap is better than a gap. Either member can forward the packets, whereas an unanswered
//! request is retried only after a second.
//!
//! Invariant: a held VIP always has an announcement scheduled, so one follows every foreign claim.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

/// A member announces a new VIP at once, and again after each of these pauses. A frame may be lost, or neighbours may
/// have heard the previous holder last. RFC 4861 §7.2.6 asks for at least a second between advertisements.
const PAUSES: [Duration; 4] =
    [Duration::from_secs(1), Duration::from_secs(1), Duration::from_secs(3), Duration::from_secs(5)];

/// The interval between later announcements. They repair the caches of routers, which may not ask again for hours.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);
/// The minimum time between the refreshes of two VIPs. It spreads 2,048 VIPs over 20 s.
const REFRESH_SPACING: Duration = Duration::from_millis(10);

/// The most announcements in one burst, and the time between bursts. A member that takes over many VIPs must not
/// overrun the switch's or the neighbours' queues.
pub(super) const BURST: usize = 64;
pub(super) const BURST_INTERVAL: Duration = Duration::from_millis(10);

/// The time from acquiring a VIP to its first probe, because the previous holder still answers for a moment.
const FIRST_PROBE_DELAY: Duration = Duration::from_secs(5);

/// How long a member keeps answering for a VIP that has moved, unless it sees the new holder's announcement first.
const OVERLAP: Duration = Duration::from_secs(1);

/// The result of electing the member that answers ARP or NDP for one VIP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Election {
    Local,
    Peer,
    Vacant,
}

/// The kind of host that claims a VIP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rival {
    Member,
    /// A host that is no member, or a lost peer that is expected to cede the VIP.
    Other,
}

impl Rival {
    /// The delay of a defence, and the minimum interval between defences.
    const fn defence_timing(self) -> (Duration, Duration) {
        match self {
            // A member forwards the traffic too, and gossip may be about to show that it was elected. Frequent
            // defences would only make neighbours flap. If the member stops, its missing hellos trigger an announcement.
            Self::Member => (Duration::from_secs(2), Duration::from_secs(15)),
            // Traffic is lost or bypasses the load balancer, so the 10 s of RFC 5227 §2.4 would be too long.
            Self::Other => (Duration::from_millis(100), Duration::from_secs(2)),
        }
    }
}

/// A gratuitous ARP or unsolicited neighbour advertisement to send for a VIP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Announcement {
    pub(super) address: IpAddr,
    /// Also send a probe, to find other hosts that answer for the VIP.
    pub(super) with_probe: bool,
    /// Clients may be waiting for it: it is the first from this MAC address, or a defence.
    pub(super) is_urgent: bool,
}

/// The state machine in the module's diagram. Call [`Responder::assign`] whenever the ranking changes. Then call
/// [`Responder::poll_announcement`] until it returns `None`, and again at [`Responder::poll_timeout`].
#[derive(Debug, Default)]
pub(super) struct Responder {
    vips: BTreeMap<IpAddr, VipState>,
    /// The scheduled VIP announcements, earliest first.
    due: BTreeSet<(Instant, IpAddr)>,
    /// The end of the current burst's interval, and the number of announcements in it.
    burst: Option<(Instant, usize)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum VipState {
    Held(Held),
    Yielding { until: Instant },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Held {
    /// The number of announcements sent in the current series.
    sent: usize,
    due: Instant,
    /// The time of the latest defence, which may be in the future.
    defended: Option<Instant>,
    probe_at: Instant,
    /// The next announcement [is urgent](Announcement::is_urgent).
    is_urgent: bool,
}

impl Responder {
    /// Returns true if this member holds `address`.
    pub(super) fn holds(&self, address: IpAddr) -> bool {
        matches!(self.vips.get(&address), Some(VipState::Held(_)))
    }

    /// The VIPs for which this member answers ARP or NDP, or which it has yielded to another member.
    pub(super) fn addresses(&self) -> Vec<IpAddr> {
        self.vips.keys().copied().collect()
    }

    /// Returns true if this member should reply to a request for `address`.
    pub(super) fn answers(&self, now: Instant, address: IpAddr) -> bool {
        match self.vips.get(&address) {
            Some(VipState::Held(_)) => true,
            Some(VipState::Yielding { until }) => now < *until,
            None => false,
        }
    }

    /// Applies an election result. Returns `Some(true)` if this member acquired the VIP, and `Some(false)` if it
    /// released it.
    pub(super) fn assign(&mut self, now: Instant, address: IpAddr, election: Election) -> Option<bool> {
        match (self.holds(address), election) {
            (false, Election::Local) => {
                let probe_at = now + FIRST_PROBE_DELAY;
                self.hold(address, Held { sent: 0, due: now, defended: None, probe_at, is_urgent: true });
                Some(true)
            }
            (true, Election::Peer) => {
                self.forget(address);
                self.vips.insert(address, VipState::Yielding { until: now + OVERLAP });
                Some(false)
            }
            (held, Election::Vacant) => {
                self.forget(address);
                held.then_some(false)
            }
            _ => None,
        }
    }

    /// Restarts the announcements of the held VIPs that `select` accepts, because neighbours may have another MAC
    /// address for them.
    pub(super) fn reannounce(&mut self, now: Instant, select: impl Fn(IpAddr) -> bool) {
        self.restart(now, false, select);
    }

    /// Like [`Self::reannounce`], for VIPs whose previous announcements are no longer true.
    pub(super) fn correct(&mut self, now: Instant, select: impl Fn(IpAddr) -> bool) {
        self.restart(now, true, select);
    }

    /// Handles another host's claim to `address`. The rate limit delays a defence, but never drops it.
    pub(super) fn handle_claim(&mut self, now: Instant, address: IpAddr, rival: Rival) {
        match self.vips.get(&address) {
            Some(VipState::Yielding { .. }) => self.forget(address),
            Some(&VipState::Held(held)) => {
                let (delay, interval) = rival.defence_timing();
                let at = held.defended.map_or(now, |defended| defended + interval).max(now + delay);
                // Otherwise an earlier announcement follows the claim, and so serves as the defence.
                if at < held.due {
                    self.hold(address, Held { due: at, defended: Some(at), is_urgent: true, ..held });
                } else if rival == Rival::Other {
                    self.hold(address, Held { is_urgent: true, ..held });
                }
            }
            None => {}
        }
    }

    /// Returns the next announcement that is due.
    pub(super) fn poll_announcement(&mut self, now: Instant) -> Option<Announcement> {
        self.poll_timeout().filter(|at| *at <= now)?;
        let (_, address) = *self.due.first()?;
        let VipState::Held(held) = *self.vips.get(&address)? else { return None };
        self.burst = match self.burst {
            Some((end, count)) if now < end => Some((end, count + 1)),
            _ => Some((now + BURST_INTERVAL, 1)),
        };
        let due = PAUSES.get(held.sent).map_or_else(|| self.next_refresh(now), |pause| now + *pause);
        let with_probe = held.probe_at <= now;
        let probe_at = if with_probe { now + REFRESH_INTERVAL } else { held.probe_at };
        let sent = held.sent.saturating_add(1);
        self.hold(address, Held { sent, due, probe_at, is_urgent: false, ..held });
        Some(Announcement { address, with_probe, is_urgent: held.is_urgent })
    }

    /// Returns when the next announcement is due.
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        let (due, _) = *self.due.first()?;
        Some(self.burst.filter(|(_, count)| *count >= BURST).map_or(due, |(end, _)| end.max(due)))
    }

    fn restart(&mut self, now: Instant, is_urgent: bool, select: impl Fn(IpAddr) -> bool) {
        for address in self.addresses().into_iter().filter(|address| select(*address)) {
            if let Some(&VipState::Held(held)) = self.vips.get(&address) {
                let is_urgent = is_urgent || held.is_urgent;
                self.hold(address, Held { sent: 0, due: held.due.min(now), is_urgent, ..held });
            }
        }
    }

    /// Returns a time for a refresh that is spaced from all others, and at most two intervals away.
    fn next_refresh(&self, now: Instant) -> Instant {
        let after_last = self.due.last().map_or(now, |(last, _)| *last + REFRESH_SPACING);
        after_last.clamp(now + REFRESH_INTERVAL, now + 2 * REFRESH_INTERVAL)
    }

    fn hold(&mut self, address: IpAddr, held: Held) {
        self.forget(address);
        self.vips.insert(address, VipState::Held(held));
        self.due.insert((held.due, address));
    }

    fn forget(&mut self, address: IpAddr) {
        if let Some(VipState::Held(held)) = self.vips.remove(&address) {
            self.due.remove(&(held.due, address));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const VIP: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));

    /// Runs until `seconds` after `start`, and returns the announcements with their times in milliseconds.
    fn run(responder: &mut Responder, start: Instant, seconds: u32) -> Vec<(u128, Announcement)> {
        let mut sent = Vec::new();
        let mut now = start;
        while let Some(at) = responder.poll_timeout().filter(|at| *at < start + seconds * SECOND) {
            now = now.max(at);
            sent.push(((now - start).as_millis(), responder.poll_announcement(now).unwrap()));
        }
        sent
    }

    fn times(responder: &mut Responder, start: Instant, seconds: u32) -> Vec<u128> {
        run(responder, start, seconds).into_iter().map(|(at, _)| at).collect()
    }

    /// Returns a responder that has just finished the first series of announcements.
    fn settled() -> (Responder, Instant) {
        let (mut responder, start) = (Responder::default(), Instant::now());
        responder.assign(start, VIP, Election::Local);
        run(&mut responder, start, 11);
        (responder, start + 10 * SECOND)
    }

    #[test]
    fn every_state_handles_every_event() {
        #[derive(Clone, Copy, Debug, PartialEq)]
        enum State {
            Nothing,
            Held,
            Yielding,
        }
        use State::{Held, Nothing, Yielding};
        type Event = fn(&mut Responder, Instant) -> Option<bool>;
        let claim: Event = |responder, now| {
            responder.handle_claim(now, VIP, Rival::Member);
            None
        };
        let reannounce: Event = |responder, now| {
            responder.reannounce(now, |_| true);
            None
        };
        // Each row has an event, and its result in the states Nothing, Held and Yielding.
        let table: [(Event, _); 5] = [
            (
                |it, now| it.assign(now, VIP, Election::Local),
                [(Held, Some(true)), (Held, None), (Held, Some(true))],
            ),
            (
                |it, now| it.assign(now, VIP, Election::Peer),
                [(Nothing, None), (Yielding, Some(false)), (Yielding, None)],
            ),
            (
                |it, now| it.assign(now, VIP, Election::Vacant),
                [(Nothing, None), (Nothing, Some(false)), (Nothing, None)],
            ),
            (claim, [(Nothing, None), (Held, None), (Nothing, None)]),
            (reannounce, [(Nothing, None), (Held, None), (Yielding, None)]),
        ];
        let now = Instant::now();
        for (row, (event, results)) in table.into_iter().enumerate() {
            for (steps, expected) in results.into_iter().enumerate() {
                let mut responder = Responder::default();
                for election in &[Election::Local, Election::Peer][..steps] {
                    responder.assign(now, VIP, *election);
                }
                let change = event(&mut responder, now);
                let state = match (responder.holds(VIP), responder.answers(now, VIP)) {
                    (true, _) => Held,
                    (false, true) => Yielding,
                    (false, false) => Nothing,
                };
                assert_eq!((state, change), expected, "event {row} in state {steps}");
                assert_eq!(responder.poll_timeout().is_some(), state == Held, "only a holder announces");
                assert_eq!(responder.answers(now + OVERLAP, VIP), state == Held, "the overlap is limited");
            }
        }
    }

    #[test]
    fn announcements_are_repeated_and_then_refreshed_with_probes() {
        let (mut responder, start) = (Responder::default(), Instant::now());
        responder.assign(start, VIP, Election::Local);
        let sent: Vec<_> = run(&mut responder, start, 71)
            .into_iter()
            .map(|(at, sent)| (at / 1000, sent.with_probe))
            .collect();
        assert_eq!(
            sent,
            [(0, false), (1, false), (2, false), (5, true), (10, false), (40, true), (70, true)]
        );
    }

    #[test]
    fn only_selected_vips_are_announced_again() {
        let (mut responder, now) = settled();
        responder.reannounce(now, |_| false);
        assert_eq!(responder.poll_timeout(), Some(now + REFRESH_INTERVAL));
        responder.reannounce(now, |_| true);
        assert_eq!(times(&mut responder, now, 11), [0, 1000, 2000, 5000, 10_000]);
    }

    #[test]
    fn rate_limit_delays_a_defence_but_never_drops_it() {
        for (rival, first, second) in [(Rival::Member, 2000, 17_000), (Rival::Other, 100, 2100)] {
            let (mut responder, now) = settled();
            responder.handle_claim(now, VIP, rival);
            assert_eq!(times(&mut responder, now, 3), [first]);
            for _ in 0..100 {
                responder.handle_claim(now + rival.defence_timing().0, VIP, rival);
            }
            assert_eq!(times(&mut responder, now, 20), [second]);
        }
    }

    #[test]
    fn continuous_claims_do_not_postpone_the_defence() {
        let (mut responder, now) = settled();
        let defences = (0..33).filter(|second| {
            responder.handle_claim(now + *second * SECOND, VIP, Rival::Member);
            responder.poll_announcement(now + *second * SECOND).is_some()
        });
        assert_eq!(defences.collect::<Vec<u32>>(), [2, 17, 32]);
    }

    #[test]
    fn many_vips_are_announced_in_bursts_and_refreshed_one_by_one() {
        let (mut responder, start) = (Responder::default(), Instant::now());
        for number in 0..2048 {
            responder.assign(start, Ipv4Addr::from(number).into(), Election::Local);
        }
        let first = times(&mut responder, start, 1);
        assert_eq!((first.len(), first[BURST - 1], first[BURST], first[2047]), (2048, 0, 10, 310));
        run(&mut responder, start, 20);
        let refreshes = times(&mut responder, start, 130);
        assert_eq!(refreshes.len(), 3 * 2048);
        assert!(refreshes.windows(2).all(|pair| pair[1] - pair[0] >= REFRESH_SPACING.as_millis()));
    }
}
