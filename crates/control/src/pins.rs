//! The hash slots that are pinned to a backend (`affinity_timeout`). docs/contributing/design/balance.md has the model.
//!
//! Each member has all pins. One whose backend has failed stays in the table without effect, and yields to any other.
//! Members may disagree on that, so each keeps the pin that has lost a slot, and reviews the slot when a backend's health changes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use phalanx_flow::BackendId;
use phalanx_forwarder::ServiceKey;
use phalanx_replication::codec::{MAX_PINS, PinList};

/// A service, and the length of the client's prefix that selects its hash slots.
pub type SlotSpace = (ServiceKey, u8);

/// The backend of a hash slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pin {
    /// The backend that gets the slot's new flows.
    pub backend: BackendId,
    /// The timestamp at which the slot was pinned. Of two pins the earlier wins, and then the lower backend.
    pub since: u64,
    /// The time at which the pin expires.
    pub until: Instant,
}

impl Pin {
    fn precedes(&self, other: &Self) -> bool {
        (self.since, self.backend) < (other.since, other.backend)
    }
}

/// The pins of all services.
#[derive(Debug, Default)]
pub(crate) struct Pins {
    pins: BTreeMap<SlotSpace, BTreeMap<u16, Pin>>,
    /// For some slots, another backend's pin that has lost to the present one.
    rivals: BTreeMap<(SlotSpace, u16), Pin>,
    /// The timestamp at which each service's pins were last released. Earlier flows and pins no longer count.
    released: BTreeMap<SlotSpace, u64>,
    /// The pins that the peers have yet to receive.
    unsent: BTreeSet<(SlotSpace, u16)>,
    /// The services in which a slot has gained, lost or changed its backend.
    changed: BTreeSet<SlotSpace>,
}

/// A pin lasts up to this much longer than its timeout, so that a connected client seldom renews it.
pub fn slack(timeout: Duration) -> Duration {
    (timeout / 8).clamp(Duration::from_secs(6), Duration::from_secs(300))
}

impl Pins {
    pub(crate) fn of(&self, space: &SlotSpace) -> Option<&BTreeMap<u16, Pin>> {
        self.pins.get(space)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.pins.is_empty()
    }

    /// Pins a slot for a flow of this member, or renews its pin. `is_pinnable` says which backends can have pins.
    ///
    /// An existing pin on another backend stays, unless that backend has failed.
    pub(crate) fn handle_flow(
        &mut self,
        (space, slot): (SlotSpace, u16),
        wanted: Pin,
        slack: Duration,
        is_pinnable: impl Fn(&BackendId) -> bool,
    ) {
        let pins = self.pins.entry(space).or_default();
        let until = wanted.until + slack;
        match pins.get_mut(&slot) {
            // Each renewal is sent to all peers, so a pin is renewed only once half of its slack is used up.
            Some(pin) if pin.backend == wanted.backend && pin.until < wanted.until + slack / 2 => {
                pin.until = until
            }
            Some(pin) if is_pinnable(&pin.backend) => return,
            _ => {
                if let Some(replaced) = pins.insert(slot, Pin { until, ..wanted }) {
                    self.rivals.insert((space, slot), replaced);
                }
                self.changed.insert(space);
            }
        }
        self.unsent.insert((space, slot));
    }

    /// Merges a peer's pins. `is_pinnable` must accept every backend of a service that this member lacks.
    pub(crate) fn handle_list(
        &mut self,
        now: Instant,
        list: PinList,
        is_pinnable: impl Fn(&ServiceKey, &BackendId) -> bool,
    ) {
        let PinList { service: (address, port, protocol), prefix, backend, slots } = list;
        let service = ServiceKey { address, port, protocol };
        let space = (service, prefix);
        let (address, port, method, family) = backend;
        let backend = BackendId { address, port, method, family };
        // The lower rank wins: a pin on a working backend, then the earlier pin, then the lower backend.
        let rank = |pin: &Pin| (!is_pinnable(&service, &pin.backend), pin.since, pin.backend);
        let released_at = self.released_at(&space);
        let pins = self.pins.entry(space).or_default();
        for (slot, since, left_ms) in slots.into_iter().filter(|(_, since, _)| *since >= released_at) {
            let theirs = Pin { backend, since, until: now + Duration::from_millis(left_ms.into()) };
            match pins.get_mut(&slot) {
                Some(ours) if ours.backend == backend => {
                    ours.since = ours.since.min(since);
                    ours.until = ours.until.max(theirs.until);
                }
                // Our pin wins, and the peer may lack it, because its creator may have failed before reaching that
                // peer. It is sent only if it is also the earlier one. If it wins only because the peer's backend has
                // failed here, the two members would answer each other for ever.
                Some(ours) if rank(ours) < rank(&theirs) => {
                    if ours.precedes(&theirs) {
                        self.unsent.insert((space, slot));
                    }
                    self.rivals.insert((space, slot), theirs);
                }
                _ => {
                    // If our pin was the earlier one, it has lost only because its backend has failed, so it stays as
                    // the rival. A later pin is void on all members that agree on the backends' health.
                    match pins.insert(slot, theirs) {
                        Some(replaced) if replaced.precedes(&theirs) => {
                            self.rivals.insert((space, slot), replaced)
                        }
                        _ => self.rivals.remove(&(space, slot)),
                    };
                    self.changed.insert(space);
                }
            }
        }
    }

    /// Settles the slots that have a rival, after the backends' health has changed.
    ///
    /// The rival of a pin whose backend has failed takes its place: it is the pin of the members that noticed first. If an
    /// earlier rival's backend has recovered, the peers are sent the present pin. Any that has never replaced the earlier
    /// one answers with it.
    pub(crate) fn review(&mut self, is_pinnable: impl Fn(&ServiceKey, &BackendId) -> bool) {
        self.rivals.retain(|&(space, slot), rival| {
            let Some(pin) = self.pins.get_mut(&space).and_then(|pins| pins.get_mut(&slot)) else {
                return false;
            };
            if !is_pinnable(&space.0, &rival.backend) {
                return true;
            }
            if !is_pinnable(&space.0, &pin.backend) {
                std::mem::swap(pin, rival);
                self.changed.insert(space);
                self.unsent.insert((space, slot));
            } else if rival.precedes(pin) {
                self.unsent.insert((space, slot));
                return false;
            }
            true
        });
    }

    /// The timestamp of the service's last [release](Self::release), or 0.
    pub(crate) fn released_at(&self, space: &SlotSpace) -> u64 {
        self.released.get(space).copied().unwrap_or(0)
    }

    /// Removes the service's pins from before `timestamp`.
    pub(crate) fn release(&mut self, space: SlotSpace, timestamp: u64) {
        self.released.insert(space, timestamp.max(self.released_at(&space)));
        self.rivals.retain(|(of, _), _| *of != space);
        if let Some(pins) = self.pins.get_mut(&space) {
            pins.retain(|_, pin| pin.since >= timestamp);
            self.changed.insert(space);
        }
    }

    /// Removes the expired pins, and shortens those that outlast their service's `timeout`.
    pub(crate) fn expire(&mut self, now: Instant, timeout: impl Fn(&SlotSpace) -> Option<Duration>) {
        self.rivals.retain(|_, rival| now < rival.until);
        self.pins.retain(|space, pins| {
            let count = pins.len();
            let latest = timeout(space).map(|timeout| now + timeout + slack(timeout));
            pins.retain(|_, pin| {
                pin.until = latest.map_or(pin.until, |latest| pin.until.min(latest));
                now < pin.until
            });
            if pins.len() < count {
                self.changed.insert(*space);
            }
            !pins.is_empty()
        });
    }

    /// Returns the services whose pins have changed since the last call.
    pub(crate) fn poll_changed(&mut self) -> BTreeSet<SlotSpace> {
        std::mem::take(&mut self.changed)
    }

    /// Returns the pins that were created or renewed here since the last call.
    pub(crate) fn poll_unsent(&mut self, now: Instant) -> Vec<PinList> {
        let unsent = std::mem::take(&mut self.unsent).into_iter();
        lists(
            now,
            unsent.filter_map(|(space, slot)| Some((space, slot, *self.pins.get(&space)?.get(&slot)?))),
        )
    }

    /// Returns all pins, for a peer that has just connected.
    pub(crate) fn all(&self, now: Instant) -> Vec<PinList> {
        let pins = self.pins.iter();
        lists(now, pins.flat_map(|(space, pins)| pins.iter().map(|(slot, pin)| (*space, *slot, *pin))))
    }
}

/// Groups the unexpired pins by service and backend, into lists that each fit one message.
fn lists(now: Instant, pins: impl Iterator<Item = (SlotSpace, u16, Pin)>) -> Vec<PinList> {
    let mut grouped = BTreeMap::<_, Vec<_>>::new();
    for (space, slot, pin) in pins.filter(|(.., pin)| now < pin.until) {
        let left_ms = u32::try_from((pin.until - now).as_millis()).unwrap_or(u32::MAX);
        grouped.entry((space, pin.backend)).or_default().push((slot, pin.since, left_ms));
    }
    let mut lists = Vec::new();
    for (((service, prefix), backend), slots) in grouped {
        lists.extend(slots.chunks(MAX_PINS).map(|slots| PinList {
            service: (service.address, service.port, service.protocol),
            prefix,
            backend: (backend.address, backend.port, backend.method, backend.family),
            slots: slots.to_vec(),
        }));
    }
    lists
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv4Addr};

    use phalanx_flow::Method;

    use super::*;

    const SPACE: SlotSpace =
        (ServiceKey { address: IpAddr::V4(Ipv4Addr::LOCALHOST), port: 80, protocol: 6 }, 32);
    const MINUTE: Duration = Duration::from_secs(60);

    fn backend(number: u8) -> BackendId {
        BackendId::new([10, 0, 0, number].into(), Method::L2, 0)
    }

    fn see(pins: &mut Pins, now: Instant, number: u8, since: u64, failed: u8) {
        let wanted = Pin { backend: backend(number), since, until: now + MINUTE };
        pins.handle_flow((SPACE, 7), wanted, slack(MINUTE), |id| *id != backend(failed));
    }

    fn pinned(pins: &Pins) -> Option<u8> {
        Some(pins.of(&SPACE)?.get(&7)?.backend.address[15])
    }

    #[test]
    fn flow_replaces_only_the_pin_of_a_failed_backend() {
        let now = crate::test_epoch();
        for (failed, expected) in [(0, 1), (1, 2)] {
            let mut pins = Pins::default();
            see(&mut pins, now, 1, 10, 0);
            see(&mut pins, now, 2, 20, failed);
            assert_eq!(pinned(&pins), Some(expected));
        }
    }

    #[test]
    fn pin_lasts_for_its_timeout_and_is_seldom_renewed() {
        let now = crate::test_epoch();
        let mut pins = Pins::default();
        for (later, is_sent) in [(0, true), (1, false), (3, false), (4, true)] {
            let now = now + Duration::from_secs(later);
            see(&mut pins, now, 1, 10, 0);
            assert_eq!(!pins.poll_unsent(now).is_empty(), is_sent, "after {later} s");
        }
        for (later, expected) in [(64, Some(1)), (72, None)] {
            pins.expire(now + Duration::from_secs(later), |_| Some(MINUTE));
            assert_eq!(pinned(&pins), expected);
        }
    }

    #[test]
    fn members_settle_on_the_earlier_pin_that_is_usable() {
        let now = crate::test_epoch();
        for (failed, expected) in [([0, 0], [1, 1]), ([1, 1], [2, 2]), ([0, 1], [1, 2])] {
            let mut members = [Pins::default(), Pins::default()];
            see(&mut members[0], now, 1, 10, 0);
            see(&mut members[1], now, 2, 20, 0);
            // The first member's message is lost.
            members[0].poll_unsent(now);
            for from in [1, 0, 1, 0] {
                for list in members[from].poll_unsent(now) {
                    members[1 - from].handle_list(now, list, |_, id| *id != backend(failed[1 - from]));
                }
            }
            assert_eq!([0, 1].map(|member| pinned(&members[member])), expected.map(Some), "{failed:?}");
            assert!(members.iter_mut().all(|pins| pins.poll_unsent(now).is_empty()), "{failed:?}");
        }
    }
}
