//! Runs the conformance suite and the packet table against the in-memory forwarder.

use phalanx_flow::packet::Link;
use phalanx_forwarder::engine::TableLimits;
use phalanx_forwarder::{Forwarder, Plan};
use phalanx_testkit::conformance::{self, Emitted, Harness, fixtures};
use phalanx_testkit::in_memory::{MemoryForwarder, Output};

mod nat;
mod partial_checksums;

const INTERFACE: u32 = 7;

struct Memory(MemoryForwarder);

impl Harness for Memory {
    fn forwarder(&self) -> &dyn Forwarder {
        &self.0
    }

    fn interface(&self) -> u32 {
        INTERFACE
    }

    fn exchange(&mut self, frames: &[Vec<u8>], _expected: usize) -> Vec<Emitted> {
        let outputs = frames.iter().flat_map(|frame| self.0.inject(frame, Link::Ethernet, INTERFACE));
        let outputs: Vec<Output> = outputs.collect();
        let outputs = outputs.into_iter().chain(self.0.take_sent());
        outputs
            .filter_map(|output| match output {
                Output::Frame { interface, bytes, .. } => {
                    assert_eq!(interface, INTERFACE);
                    Some(Emitted::Frame(bytes))
                }
                Output::ToClient(packet) => Some(Emitted::ToClient(packet)),
                Output::Pass => None,
            })
            .collect()
    }
}

fn start(plan: Plan, limits: TableLimits) -> Box<dyn Harness> {
    Box::new(Memory(MemoryForwarder::new(plan, limits).expect("a plan")))
}

#[test]
fn memory_forwarder_conforms() {
    conformance::run(&mut start);
}

#[test]
fn memory_forwarder_matches_packet_table() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../crates/flow/fixtures/packets.txt");
    let text = std::fs::read_to_string(path).expect("the table");
    let (failures, actual) = fixtures::run(&text, &mut start);
    if std::env::var_os("UPDATE_EXPECT").is_some() {
        std::fs::write(path, actual).expect("the table is written");
    } else {
        assert!(
            failures.is_empty(),
            "{} (UPDATE_EXPECT=1 accepts them)\n{}",
            failures.len(),
            failures.concat()
        );
        assert_eq!(actual, text, "the table changes when it is parsed and formatted again");
    }
    let (_, cases) = fixtures::read(&text);
    assert!(cases.len() >= 100, "{} cases", cases.len());
    let mut names: Vec<&str> = cases.iter().map(|case| case.name.as_str()).collect();
    names.sort_unstable();
    names.dedup();
    assert_eq!(names.len(), cases.len(), "duplicate case names");
}

#[test]
fn wrong_fixture_fails() {
    let text = "# wrong\nframe: ip4 10.9.0.1>192.0.2.1 tcp 40000>80 S\nin: 00\nverdict: hit\n";
    let (failures, actual) = fixtures::run(text, &mut start);
    assert_eq!(failures.len(), 1);
    let (failures, _) = fixtures::run(&actual, &mut start);
    assert!(failures.is_empty(), "{failures:?}");
}

#[test]
fn backends_that_come_and_go_stay_in_their_services_total_and_take_no_room() {
    use phalanx_flow::{BackendId, Method};
    use phalanx_forwarder::engine::CompiledPlan;
    use phalanx_forwarder::{Totals, Traffic, TrafficKey};

    let plan = CompiledPlan::new(conformance::world::World::default().plan()).expect("a plan");
    let service = plan.plan.services[0].key();
    let route = |backend| TrafficKey {
        address: service.address,
        port: service.port,
        protocol: service.protocol,
        backend,
    };
    let packet = Traffic { packets: 1, bytes: 40, connections: 1 };
    let lasting = route(plan.plan.backends[0].id);
    let mut totals = Totals::default();
    totals.add(lasting, packet);
    for number in 0..70_000_u32 {
        let passing = route(BackendId::new(number.to_be_bytes().into(), Method::L2, 0));
        totals.add(passing, packet);
        assert_eq!(totals.get(&passing), packet);
        totals.forget_removed(&plan);
    }
    assert!(totals.iter().count() < 1_000);
    assert_eq!(totals.get(&lasting), packet);
    assert_eq!(totals.service(&service).requests.packets, 70_001);
}
