//! The SYN flood guard.

use phalanx_flow::{FlowEventKind, FlowFlags, FlowKey, FlowState};

use super::{HANDED, begin, destination, record, take_events};
use crate::conformance::frames::frame;
use crate::conformance::world::{World, backends, ip, key};
use crate::conformance::{Harness, Start};
use crate::cpu::Pinned;

/// The guard's rate in these cases, and a burst that exceeds it even on a slow machine or across two periods.
const RATE: u32 = 10;
const BURST: u16 = 160;

/// The ways in which a SYN reaches its owner: in each address family, from the wire and in a hand-off.
const PATHS: [Path; 4] = [
    Path { family: "ip4", client: "10.9.0.1", vip: "192.0.2.1", is_handed_off: false },
    Path { family: "ip4", client: "10.9.0.2", vip: "192.0.2.1", is_handed_off: true },
    Path { family: "ip6", client: "2001:db8:9::1", vip: "2001:db8::1", is_handed_off: false },
    Path { family: "ip6", client: "2001:db8:9::2", vip: "2001:db8::1", is_handed_off: true },
];

struct Path {
    family: &'static str,
    client: &'static str,
    vip: &'static str,
    is_handed_off: bool,
}

impl Path {
    fn segment(&self, port: u16, flags: &str) -> String {
        let line = format!("{} {}>{} tcp {port}>80 {flags}", self.family, self.client, self.vip);
        if self.is_handed_off { format!("{HANDED} {{{line}}}") } else { line }
    }

    fn flow(&self, port: u16) -> FlowKey {
        key(&format!("tcp {} {port} {} 80", self.client, self.vip))
    }

    /// Sends a burst of SYNs, checks that all are forwarded, and returns how many have no record.
    fn burst(&self, harness: &mut dyn Harness, first_port: u16) -> u64 {
        let ports: Vec<u16> = (first_port..first_port + BURST).collect();
        for ports in ports.chunks(32) {
            let frames: Vec<_> = ports.iter().map(|port| frame(&self.segment(*port, "S"))).collect();
            assert_eq!(harness.exchange(&frames, frames.len()).len(), frames.len());
        }
        ports.iter().filter(|port| harness.forwarder().get(&self.flow(**port)).is_none()).count() as u64
    }
}

pub(super) fn only_above_the_rate(start: &mut Start<'_>) {
    let mut harness = begin(start, &World { backend: 1, ..World::default() });
    // Negative controls: the guard is disabled at first, and ignores bursts below its rate.
    for (path, rate) in PATHS.iter().zip([None, Some(0), Some(BURST.into()), Some(250_000)]) {
        if let Some(rate) = rate {
            harness.forwarder().set_syn_flood_rate(rate);
        }
        assert_eq!(path.burst(&mut *harness, 1_000), 0, "rate {rate:?}");
    }
    let mut unrecorded = 0;
    for path in &PATHS {
        harness.forwarder().set_syn_flood_rate(RATE);
        let declined = path.burst(&mut *harness, 2_000);
        assert!(declined > 0, "{}", path.segment(2_000, "S"));
        unrecorded += declined;
        assert_eq!(harness.forwarder().counters().syns_unrecorded, unrecorded);
    }
    assert_eq!(harness.forwarder().counters().table_full, 0);
    // The BPF program reads the rate per CPU, once per batch of SYNs, so both bursts must use the same CPU.
    let _pinned = Pinned::to_current();
    harness.forwarder().set_syn_flood_rate(0);
    PATHS[0].burst(&mut *harness, 3_000);
    assert_eq!(PATHS[0].burst(&mut *harness, 4_000), 0);
}

pub(super) fn ack_recovers_the_connection(start: &mut Start<'_>) {
    // The member is the row's only holder, so it is also the last one that the ACK visits.
    let world = World { row: vec![1], backend: 1, ..World::default() };
    let mut harness = begin(start, &world);
    harness.forwarder().set_syn_flood_rate(RATE);
    for path in &PATHS {
        path.burst(&mut *harness, 1_000);
        let is_unrecorded = |port: &u16| harness.forwarder().get(&path.flow(*port)).is_none();
        let port = (1_000..1_000 + BURST).find(is_unrecorded).expect("an unrecorded SYN");
        for flags in ["S", "A", "A len=10"] {
            assert_eq!(destination(&mut *harness, &path.segment(port, flags)), ip("10.0.1.2"));
        }
        let events = take_events(harness.forwarder());
        let last = events
            .iter()
            .rfind(|event| event.record.key == path.flow(port))
            .expect("the daemon learns of the connection");
        assert_eq!((last.kind, last.record.state), (FlowEventKind::Changed, FlowState::Established));
        assert_eq!(last.record.backend, backends()[1]);
    }
}

pub(super) fn reused_tuples_are_recorded(start: &mut Start<'_>) {
    // Without a backup, the SYN of a reused tuple goes straight to its backend.
    let mut harness = begin(start, &World { row: vec![1], backend: 1, ..World::default() });
    harness.forwarder().set_syn_flood_rate(RATE);
    // A live record keeps its backend. An ended one is replaced, or the next segment would follow it.
    let states = [
        (FlowState::HalfOpen, 2),
        (FlowState::Established, 2),
        (FlowState::Closing, 1),
        (FlowState::Reset, 1),
    ];
    for path in &PATHS {
        let mut cases = Vec::new();
        for (port, (state, backend)) in (100..).zip(states) {
            harness.forwarder().upsert(&[record(path.flow(port), 2, state)]);
            harness.forwarder().upsert_cache(&[record(path.flow(port + 100), 2, state)]);
            cases.extend([(port, backend), (port + 100, backend)]);
        }
        assert!(path.burst(&mut *harness, 1_000) > 0);
        let unrecorded = harness.forwarder().counters().syns_unrecorded;
        for (port, backend) in cases {
            for flags in ["S", "A len=10"] {
                let line = path.segment(port, flags);
                assert_eq!(
                    destination(&mut *harness, &line),
                    ip(&format!("10.0.1.{}", backend + 1)),
                    "{line}"
                );
            }
            let record = harness.forwarder().get(&path.flow(port)).expect("a record");
            assert!(!record.flags.has(FlowFlags::RECOVERED), "{record:?}");
        }
        assert_eq!(harness.forwarder().counters().syns_unrecorded, unrecorded);
    }
}

pub(super) fn unrecoverable_syns_are_recorded(start: &mut Start<'_>) {
    let world = World { backend: 1, ..World::default() };
    let mut harness = begin(start, &world);
    harness.forwarder().set_syn_flood_rate(RATE);
    let mut several_sites = world.plan();
    several_sites.site = 1;
    let plans = [
        ("remapped", World { remapped: true, ..world.clone() }.plan()),
        ("replicated at the SYN", World { replicate_syn: true, ..world.clone() }.plan()),
        ("earlier backends", World { earlier: Some(2), ..world.clone() }.plan()),
        ("handover", World { previous: Some(vec![1, 2]), ..world.clone() }.plan()),
        ("several sites", several_sites),
    ];
    for ((name, plan), port) in plans.into_iter().zip((1_000..).step_by(BURST.into())) {
        harness.forwarder().install(plan).expect("a plan");
        for path in &PATHS[..2] {
            assert_eq!(path.burst(&mut *harness, port), 0, "{name}");
        }
    }
    // Negative control: the same burst activates the guard with an ordinary plan.
    harness.forwarder().install(world.plan()).expect("a plan");
    assert!(PATHS[0].burst(&mut *harness, 9_000) > 0);
}
