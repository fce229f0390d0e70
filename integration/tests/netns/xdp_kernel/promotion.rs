//! A record stays visible while another CPU moves it from the half-open table to the main flow table. With source NAT, a
//! lone member that missed it would reset the connection.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use phalanx_flow::decide::Outcome;
use phalanx_flow::{BackendId, Method, Record};
use phalanx_forwarder::engine::{CompiledPlan, TableLimits};
use phalanx_forwarder::{FlowTable as _, Forwarder as _, PlanBackend};
use phalanx_testkit::conformance::frames::frame;
use phalanx_testkit::conformance::world::{World, ip};

use super::two_cpus::{Lockstep, run_on_two_cpus};
use super::{VethForwarder, ack, half_open, start};

const BACKEND: &str = "10.0.1.1";
const FLOWS: u32 = 1000;
const TIME: Duration = Duration::from_secs(4);

struct Handshake {
    record: Record,
    ack: Vec<u8>,
    reply: Vec<u8>,
}

/// Starts a lone member with source NAT, and describes connections that lack only the client's ACK.
fn lone_member() -> (VethForwarder, Vec<Handshake>) {
    let backend = BackendId::new(ip(BACKEND), Method::Snat, 80);
    let world = World { row: vec![1], ..World::default() };
    let mut plan = world.plan();
    plan.services[0].settings.source = "10.0.3.16/29".parse().ok();
    plan.backends.push(PlanBackend { id: backend, ..plan.backends[0] });
    let site = start(TableLimits { flows: 4096, half_open: 1 << 16, cached: 1024 });
    site.forwarder.install(plan.clone()).expect("a plan");
    site.forwarder.set_next_hops(world.next_hops(site.interface));
    let plan = CompiledPlan::new(plan).expect("a plan");
    let handshake = |number| {
        // The last hexadecimal digit of the creation time is the source number.
        let record = Record { backend, created_at: 0x11, update: 1, ..half_open(number) };
        let source = plan.source_socket(&record).expect("a source");
        let reply = frame(&format!("ip4 {BACKEND}>{} tcp 80>{} A", source.ip(), source.port()));
        Handshake { record, ack: ack(number), reply }
    };
    let mut sources = HashSet::new();
    let has_own_source = |handshake: &Handshake| sources.insert(plan.source_socket(&handshake.record));
    (site, (0..FLOWS).map(handshake).filter(has_own_source).collect())
}

fn receive(site: &VethForwarder, frame: &[u8]) {
    site.forwarder.test_run(site.interface, frame).expect("run");
}

/// Completes handshakes on one CPU, and calls `read` for each at the same moment on the other. Returns the member.
fn read_during_promotions(read: impl Fn(&VethForwarder, &Handshake) + Sync) -> VethForwarder {
    let (site, handshakes) = lone_member();
    let records: Vec<Record> = handshakes.iter().map(|handshake| handshake.record).collect();
    let deadline = Instant::now() + TIME;
    while Instant::now() < deadline {
        for record in &records {
            site.forwarder.remove(&record.key, record.created_at, Duration::ZERO);
        }
        site.forwarder.upsert(&records);
        let lockstep = Lockstep::until(deadline);
        let run = |thread: usize, step: &(dyn Fn(&Handshake) + Sync)| {
            let in_lockstep = || {
                for (number, handshake) in (1..).zip(&handshakes) {
                    lockstep.wait(thread);
                    // A varying delay lets the reader meet each phase of the move.
                    let due = Instant::now() + Duration::from_nanos(number * 4 * thread as u64);
                    while Instant::now() < due {}
                    step(handshake);
                }
            };
            site.netns.enter(in_lockstep).expect("enter");
        };
        run_on_two_cpus(
            || run(0, &|handshake| receive(&site, &handshake.ack)),
            || run(1, &|handshake| read(&site, handshake)),
        );
        assert_eq!(site.forwarder.counters().flows, records.len() as u64, "the ACKs must move all records");
    }
    site
}

#[test]
fn client_segments_on_two_cpus_get_no_reset() {
    let counters =
        read_during_promotions(|site, handshake| receive(site, &handshake.ack)).forwarder.counters();
    assert_eq!(counters.outcome(Outcome::Reset), 0, "of {}", counters.outcome(Outcome::Hit));
}

#[test]
fn ack_and_reply_on_two_cpus_get_no_reset() {
    let counters =
        read_during_promotions(|site, handshake| receive(site, &handshake.reply)).forwarder.counters();
    assert_eq!(counters.outcome(Outcome::NatReply), counters.outcome(Outcome::Hit));
}

#[test]
fn concurrent_reader_in_the_daemon_finds_the_record() {
    read_during_promotions(|site, handshake| assert!(site.forwarder.get(&handshake.record.key).is_some()));
}
