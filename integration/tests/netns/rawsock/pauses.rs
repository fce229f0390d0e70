//! Packets wait while a member gets no CPU time, unless they wait for longer than its lease.

use std::net::UdpSocket;
use std::thread::sleep;
use std::time::{Duration, Instant};

use phalanx_forwarder::ForwarderKind;
use phalanx_integration::{Site, hosts, ip, until};
use phalanx_lab::network::{INTERFACE, World, WorldOptions};

const PORT: u16 = 7000;
const MTU: u32 = 9000;
/// The length of a datagram that fits a slot of the receive ring, and of one that must go through the socket's queue.
const SMALL: usize = 64;
const LARGE: usize = 8_000;
/// The time over which the datagrams of a pause are spread.
const PAUSE: Duration = Duration::from_millis(200);

/// One member, and one UDP flow through it.
struct Flow {
    site: Site,
    client: UdpSocket,
    server: UdpSocket,
}

/// What became of the datagrams of a pause.
#[derive(Debug, Default)]
struct Outcome {
    /// The numbers of those that have arrived, in order.
    arrived: Vec<usize>,
    stale: usize,
    ring_full: usize,
}

impl Flow {
    fn start() -> Self {
        let world = World::build(WorldOptions { mtu: MTU, xdp: false, ..hosts(1, 1) }).expect("a network");
        let backend = &*world.backends[0].netns;
        for (netns, interface) in [(backend, INTERFACE), (&world.router, backend.name())] {
            ip(netns, &format!("link set {interface} mtu {MTU}"));
        }
        let mut site = Site::builder(1).forwarder(ForwarderKind::Rawsock).build_on(world);
        site.route(&[1]);
        site.start(&site.service("datagrams", PORT, "protocol = \"udp\""));
        let vip = site.vip(PORT);
        let server =
            site.world.backends[0].netns.enter(|| UdpSocket::bind(vip)).expect("enter").expect("bind");
        server.set_nonblocking(true).expect("a socket that does not wait");
        phalanx_linux::set_receive_buffer(&server, 64 << 20).expect("room for all datagrams");
        // The router is the client, because the client's own link has no jumbo frames.
        let client = site.world.router.enter(|| UdpSocket::bind("0.0.0.0:0")).expect("enter").expect("bind");
        client.connect(vip).expect("connect");
        until("the member forwards", || client.send(&[0]).is_ok() && server.recv(&mut [0]).is_ok());
        Self { site, client, server }
    }

    /// Pauses the member, sends numbered datagrams of these lengths, calls `then`, and resumes the member.
    fn send_during_pause(
        &mut self,
        lengths: &[usize],
        then: impl FnOnce(&mut Self, &mut Outcome),
    ) -> Outcome {
        let stale_before = self.drops("stale");
        let full_before = self.drops("ring_full");
        self.site.member_mut(1).pause().expect("pause");
        let start = Instant::now();
        for (number, length) in lengths.iter().enumerate() {
            let due = start + PAUSE * number as u32 / lengths.len() as u32;
            sleep(due.saturating_duration_since(Instant::now()));
            let mut datagram = number.to_be_bytes().to_vec();
            datagram.resize(*length, number as u8);
            self.client.send(&datagram).expect("send");
        }
        let mut outcome = Outcome::default();
        then(self, &mut outcome);
        self.site.member_mut(1).resume().expect("resume");
        until("the member has forwarded or dropped each datagram", || {
            self.receive(&mut outcome);
            outcome.stale = self.drops("stale") - stale_before;
            outcome.ring_full = self.drops("ring_full") - full_before;
            outcome.arrived.len() + outcome.stale + outcome.ring_full >= lengths.len()
        });
        outcome
    }

    fn receive(&self, outcome: &mut Outcome) {
        let mut buffer = [0; LARGE];
        while let Ok(length) = self.server.recv(&mut buffer) {
            let Some((number, filling)) = buffer[..length].split_first_chunk() else { continue };
            let number = usize::from_be_bytes(*number);
            assert!(filling.iter().all(|byte| *byte == number as u8), "datagram {number} is damaged");
            outcome.arrived.push(number);
        }
    }

    /// Asserts that a pause loses and reorders neither small nor large datagrams, at 10,000 per second.
    fn assert_short_pause_loses_nothing(&mut self) {
        let lengths = [SMALL, SMALL, SMALL, LARGE].repeat(500);
        // A busy machine can prolong a pause beyond the lease.
        until("a pause is shorter than the lease", || {
            let outcome = self.send_during_pause(&lengths, |_, _| ());
            assert_eq!(outcome.ring_full, 0);
            assert!(outcome.arrived.is_sorted(), "{outcome:?}");
            outcome.arrived.into_iter().eq(0..lengths.len())
        });
    }

    fn drops(&self, reason: &str) -> usize {
        self.site.metric(1, "phalanx_drops_total", reason) as usize
    }
}

#[test]
fn short_pause_loses_and_reorders_no_packet() {
    Flow::start().assert_short_pause_loses_nothing();
}

#[test]
fn packets_that_waited_longer_than_the_lease_are_discarded() {
    let mut flow = Flow::start();
    let lengths = [SMALL, LARGE].repeat(500);
    let outcome = flow.send_during_pause(&lengths, |_, _| sleep(Duration::from_secs(1)));
    // The signal takes a moment to stop the forwarding thread, so the first datagrams may pass.
    assert!(outcome.arrived.iter().all(|number| *number < lengths.len() / 2), "{outcome:?}");
    assert_eq!(outcome.ring_full, 0);

    // The large datagrams have left the queue too, or they would now take the place of new ones.
    flow.assert_short_pause_loses_nothing();
}

#[test]
fn backlog_of_a_starved_member_is_discarded_although_each_pause_is_short() {
    /// A batch that is being sent at the last pause, and the last batch, which shows no backlog.
    const MAY_PASS: usize = 2 * 64;
    let mut flow = Flow::start();
    let mut arrived_in_time = 0;
    let outcome = flow.send_during_pause(&[SMALL; 3_000], |flow, outcome| {
        for _ in 0..5 {
            flow.site.member_mut(1).resume().expect("resume");
            sleep(Duration::from_micros(200));
            flow.site.member_mut(1).pause().expect("pause");
            sleep(PAUSE);
        }
        flow.receive(outcome);
        arrived_in_time = outcome.arrived.len();
    });
    let late = outcome.arrived.len() - arrived_in_time;
    println!("{arrived_in_time} arrived in time, {late} late, and {} were stale", outcome.stale);
    assert!(late <= MAY_PASS);
}

#[test]
fn large_packets_that_overflow_the_queue_count_as_ring_full() {
    let mut flow = Flow::start();
    // The ring has a slot for each, but the queue holds only 16 MB.
    until("a pause is shorter than the lease", || {
        let outcome = flow.send_during_pause(&[LARGE; 2_200], |_, _| ());
        assert!(outcome.arrived.is_sorted(), "{outcome:?}");
        assert!(outcome.stale > 0 || outcome.ring_full > 0, "the queue overflows");
        outcome.stale == 0
    });
    assert_eq!(flow.drops("malformed"), 0);
    flow.assert_short_pause_loses_nothing();
}
