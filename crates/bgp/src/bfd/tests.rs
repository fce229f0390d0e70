//! Tests of two BFD sessions that are connected to each other.

use proptest::prelude::*;

use super::*;

const MS: Duration = Duration::from_millis(1);
const SETTINGS: BfdSettings = BfdSettings { interval: Duration::from_millis(100), multiplier: 3 };

struct Pair {
    now: Instant,
    member: Bfd,
    router: Bfd,
}

impl Pair {
    fn up(router: BfdSettings) -> Self {
        let (member, router) = (Bfd::new(SETTINGS, NonZeroU32::MIN), Bfd::new(router, NonZeroU32::MAX));
        let mut pair = Self { now: crate::test_epoch(), member, router };
        pair.run(10, true);
        assert!(pair.member.is_up() && pair.router.is_up() && !pair.member.is_polling);
        pair
    }

    /// Lets milliseconds pass, and returns the number of packets that the member has sent.
    fn run(&mut self, millis: u32, is_connected: bool) -> usize {
        let mut sent = 0;
        for step in 0..millis {
            self.now += MS;
            self.member.handle_timeout(self.now);
            self.router.handle_timeout(self.now);
            while let Some(packet) = self.member.poll_transmit(self.now, step as u8) {
                sent += 1;
                self.router.handle_packet(self.now, if is_connected { &packet } else { &[] });
            }
            while let Some(packet) = self.router.poll_transmit(self.now, step as u8) {
                self.member.handle_packet(self.now, if is_connected { &packet } else { &[] });
            }
        }
        sent
    }
}

#[test]
fn silence_is_a_failure_after_the_detection_time() {
    let mut pair = Pair::up(SETTINGS);
    assert!((111..=134).contains(&pair.run(10_000, true)));
    pair.run(200, false);
    assert!(pair.member.is_up() && !pair.member.poll_failure());
    pair.run(101, false);
    assert!(pair.member.poll_failure() && !pair.member.poll_failure() && !pair.router.is_up());
    assert!(pair.run(10_000, false) <= 14, "a session that is down sends slowly");
    pair.run(1000, true);
    assert!(pair.member.is_up());
}

#[test]
fn slower_router_sets_the_pace() {
    let mut pair = Pair::up(BfdSettings { interval: 500 * MS, ..SETTINGS });
    assert!(pair.run(10_000, true) <= 27);
    pair.run(1000, false);
    assert!(pair.member.is_up() && !pair.member.poll_failure());
}

#[test]
fn stopped_forwarder_is_reported_at_once_and_silences_the_session() {
    let mut pair = Pair::up(SETTINGS);
    pair.member.set_forwarding(false);
    assert_eq!(pair.run(1, true), 1);
    assert!(pair.router.poll_failure() && pair.member.poll_failure());
    assert_eq!(pair.run(5000, true), 0);
    pair.member.set_forwarding(true);
    pair.run(1000, true);
    assert!(pair.router.is_up());
}

#[test]
fn shutdown_by_an_operator_is_no_failure() {
    let mut pair = Pair::up(SETTINGS);
    pair.router.shut_down();
    pair.run(5000, true);
    assert!(!pair.member.is_up() && !pair.member.poll_failure());
}

#[test]
fn router_that_replaces_its_session_is_no_failure() {
    let mut pair = Pair::up(SETTINGS);
    pair.router = Bfd::new(SETTINGS, NonZeroU32::new(7).unwrap());
    pair.run(10, true);
    assert!(pair.member.is_up() && pair.router.is_up() && !pair.member.poll_failure());
}

#[test]
fn invalid_packets_are_ignored() {
    let mut pair = Pair::up(SETTINGS);
    pair.router.set_forwarding(false);
    let down = pair.router.poll_transmit(pair.now, 0).unwrap();
    // Version, authentication, multipoint, multiplier, two lengths, and the receiver's discriminator.
    for (at, value) in [(0, 0x40), (1, 0x44), (1, 0x41), (2, 0), (3, 23), (3, 25), (8, 9)] {
        let mut packet = down;
        packet[at] = value;
        pair.member.handle_packet(pair.now, &packet);
        assert!(pair.member.is_up(), "byte {at}");
    }
    pair.member.handle_packet(pair.now, &down);
    assert!(pair.member.poll_failure());
}

proptest! {
    #[test]
    fn arbitrary_packets_never_panic_or_cause_a_burst(packets in prop::collection::vec(any::<[u8; 26]>(), 0..20)) {
        let Pair { now, mut member, .. } = Pair::up(SETTINGS);
        for mut packet in packets {
            // Most packets should pass the first checks.
            (packet[0], packet[1], packet[3]) = (0x20, packet[1] & !5, 22 + packet[3] % 6);
            let discriminator = [0, 0, 0, packet[25] % 2];
            packet[8..12].copy_from_slice(&discriminator);
            member.handle_packet(now, &packet);
            prop_assert!(std::iter::from_fn(|| member.poll_transmit(now, 0)).take(3).count() <= 2);
            prop_assert!(member.poll_timeout().is_some_and(|at| at > now));
        }
    }
}
