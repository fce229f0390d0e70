//! Engine behaviour that the conformance suite cannot observe: eviction, expiry and races.

use phalanx_flow::FlowEventKind;
use phalanx_flow::FlowState;
use phalanx_flow::packet::{Link, parse};

use super::entry::shortest_lifetimes;
use super::miss_rate_limit::MISSES_PER_SECOND;
use phalanx_flow::decide::{Decision, OUTCOMES, Outcome};
use phalanx_flow::{Arrival, FlowFlags};

use super::entry::lifetime;
use super::*;
use crate::Upserted;
use crate::conformance::frames::frame;
use crate::conformance::world::{World, backends, key};
use crate::plan::PlanBackend;

const FLOW: &str = "tcp 10.9.0.1 40000 192.0.2.1 80";
const ACK: &str = "ip4 10.9.0.1>192.0.2.1 tcp 40000>80 A len=4";

fn engine(limits: TableLimits) -> Engine {
    let engine = Engine::new(World::default().plan(), limits).expect("a plan");
    engine.renew_lease(Duration::from_secs(60));
    engine
}

fn record(line: &str, state: FlowState, idle_ms: u32) -> Record {
    Record {
        key: key(line),
        backend: backends()[1],
        created_at: 100,
        update: 0,
        state,
        flags: FlowFlags(0),
        idle_ms,
        block: 0,
    }
}

fn decide(engine: &Engine, line: &str) -> Decision {
    let packet = parse(&frame(line)[..], Link::Ethernet).expect("a packet");
    engine.batch().decide(&packet, &Arrival::WIRE)
}

fn events(engine: &Engine) -> Vec<FlowEvent> {
    let mut events = Vec::new();
    while engine.poll_events(&mut events, 64) {}
    events
}

#[test]
fn syn_flood_evicts_only_half_open_flows() {
    let engine = engine(TableLimits { flows: 4096, half_open: 64, cached: 64 });
    let established = record(FLOW, FlowState::Established, 0);
    assert_eq!(engine.upsert(&[established]), [Upserted::Applied]);
    for port in 1..=2000 {
        let decision = decide(&engine, &format!("ip4 10.9.0.2>192.0.2.1 tcp {port}>80 S"));
        assert_eq!(decision.outcome, Outcome::New);
        let newest = engine.get(&key(&format!("tcp 10.9.0.2 {port} 192.0.2.1 80")));
        assert!(newest.is_some(), "the newest flows are kept: {port}");
    }
    let counters = engine.read_counters();
    assert_eq!((counters.flows, counters.half_open), (1, 64));
    assert_eq!(counters.half_open_evicted, 2000 - 64);
    assert_eq!(counters.table_full, 0);
    assert!(engine.get(&established.key).is_some());
}

#[test]
fn half_open_flows_below_the_limit_are_kept() {
    let engine = engine(TableLimits { flows: 64, half_open: 1 << 16, cached: 64 });
    for port in 1..=500 {
        decide(&engine, &format!("ip4 10.9.0.2>192.0.2.1 tcp {port}>80 S"));
    }
    let counters = engine.read_counters();
    assert_eq!((counters.half_open, counters.half_open_evicted), (500, 0));
}

#[test]
fn flow_stays_half_open_when_table_is_full() {
    let engine = engine(TableLimits { flows: 1, half_open: 4096, cached: 64 });
    let lines = (1..=2000).map(|port| format!("tcp 10.9.0.2 {port} 192.0.2.1 80"));
    engine.upsert(&lines.map(|line| record(&line, FlowState::Established, 0)).collect::<Vec<_>>());
    let before = engine.read_counters();
    decide(&engine, "ip4 10.9.0.1>192.0.2.1 tcp 40000>80 S");
    assert_eq!(decide(&engine, ACK).outcome, Outcome::Hit);
    let after = engine.read_counters();
    assert_eq!((after.flows, after.half_open), (before.flows, 1));
    assert_eq!(after.table_full, before.table_full + 1);
    assert_eq!(engine.get(&key(FLOW)).map(|record| record.state), Some(FlowState::HalfOpen));
}

#[test]
fn flow_stuck_half_open_is_refreshed_without_events() {
    let engine = engine(TableLimits { flows: 1, half_open: 4096, cached: 64 });
    let lines = (1..=2000).map(|port| format!("tcp 10.9.0.2 {port} 192.0.2.1 80"));
    engine.upsert(&lines.map(|line| record(&line, FlowState::Established, 0)).collect::<Vec<_>>());
    // The entry is one second short of the half-open timeout.
    engine.upsert(&[record(FLOW, FlowState::HalfOpen, 4_000)]);
    for _ in 0..3 {
        assert_eq!(decide(&engine, ACK).outcome, Outcome::Hit);
        assert_eq!(events(&engine), [], "nothing changed");
    }
    let kept = engine.get(&key(FLOW)).expect("the flow");
    assert_eq!((kept.state, kept.update), (FlowState::HalfOpen, 0));
    assert!(kept.idle_ms < 4_000, "{} ms", kept.idle_ms);
    // The end is not reported either, because the start never was.
    decide(&engine, "ip4 10.9.0.1>192.0.2.1 tcp 40000>80 R");
    assert_eq!(events(&engine), []);
    // Negative control: once there is room, the next packet establishes the flow and produces one event.
    for port in 1..=2000 {
        engine.remove(&key(&format!("tcp 10.9.0.2 {port} 192.0.2.1 80")), 0, Duration::ZERO);
    }
    decide(&engine, ACK);
    decide(&engine, ACK);
    assert_eq!(events(&engine).iter().map(|event| event.kind).collect::<Vec<_>>(), [FlowEventKind::Changed]);
    assert_eq!(engine.get(&key(FLOW)).map(|record| record.state), Some(FlowState::Established));
}

#[test]
fn flows_expire_by_their_state() {
    // The test service has an idle timeout of 60 s and a linger time of 10 s, each extended by a quarter plus 1 s for
    // late reports. Its reset linger time is 1 s, and its half-open timeout 5 s.
    let cases = [
        (FlowState::HalfOpen, 4_000, 5_500),
        (FlowState::Established, 75_500, 76_500),
        (FlowState::Closing, 13_000, 14_000),
        (FlowState::Reset, 500, 1_500),
    ];
    for (state, young, old) in cases {
        let engine = engine(TableLimits::default());
        engine.upsert(&[record("tcp 10.9.0.2 1 192.0.2.1 80", state, young), record(FLOW, state, old)]);
        let expired = events(&engine);
        assert_eq!(expired.len(), 1, "{state:?}: {expired:?}");
        assert_eq!((expired[0].kind, expired[0].record.key), (FlowEventKind::Expired, key(FLOW)));
        // Only the daemon removes an expired entry, and the event is not repeated at once.
        assert!(engine.get(&key(FLOW)).is_some());
        assert_eq!(events(&engine), []);
        assert!(engine.remove(&key(FLOW), 100, Duration::from_millis(u64::from(old))));
        assert_eq!(engine.get(&key(FLOW)), None);
    }
}

#[test]
fn touch_only_shortens_idle_time() {
    let engine = engine(TableLimits::default());
    engine.upsert(&[record(FLOW, FlowState::Established, 30_000)]);
    engine.touch(&[(key(FLOW), 40_000)]);
    let idle_ms = |engine: &Engine| engine.get(&key(FLOW)).expect("the flow").idle_ms;
    assert!((30_000..35_000).contains(&idle_ms(&engine)));
    engine.touch(&[(key(FLOW), 10_000)]);
    assert!((10_000..15_000).contains(&idle_ms(&engine)));
    // A flow that has been active in the meantime is not removed.
    assert!(!engine.remove(&key(FLOW), 100, Duration::from_secs(20)));
    assert!(engine.get(&key(FLOW)).is_some());
}

#[test]
fn state_change_clears_the_acknowledgement() {
    let engine = engine(TableLimits::default());
    decide(&engine, "ip4 10.9.0.1>192.0.2.1 tcp 40000>80 S");
    let created_at = engine.get(&key(FLOW)).expect("the flow").created_at;
    assert!(!engine.stamp(&key(FLOW), 8), "the creation time is set only once");
    let protected = |engine: &Engine| {
        let record = engine.get(&key(FLOW)).expect("the flow");
        record.flags.has(FlowFlags::PROTECTED)
    };
    engine.protect(&[(key(FLOW), created_at, 0)]);
    assert!(protected(&engine));
    decide(&engine, ACK);
    assert!(!protected(&engine), "the backup has not seen it established");
    engine.protect(&[(key(FLOW), created_at, 0)]);
    assert!(!protected(&engine), "the acknowledgement is for the previous version");
    engine.protect(&[(key(FLOW), created_at, 1)]);
    assert!(protected(&engine));
    decide(&engine, ACK);
    assert!(protected(&engine), "nothing changed");
}

/// The packet path reads an entry and writes it back. A concurrent write by the daemon must not be lost.
#[test]
fn packets_do_not_overwrite_a_newer_record() {
    let engine = engine(TableLimits::default());
    engine.upsert(&[record(FLOW, FlowState::Established, 0)]);
    let done = std::sync::atomic::AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !done.load(Ordering::Relaxed) {
                assert_eq!(decide(&engine, ACK).outcome, Outcome::Hit);
            }
        });
        let lost = (1..=20_000).find(|update| {
            let newer = Record { update: *update, ..record(FLOW, FlowState::Established, 0) };
            engine.upsert(&[newer]) != [Upserted::Applied]
                || engine.get(&newer.key).is_none_or(|record| record.update != *update)
        });
        done.store(true, Ordering::Relaxed);
        assert_eq!(lost, None, "the first record that was lost");
    });
}

#[test]
fn upsert_preserves_order_across_shards() {
    let engine = engine(TableLimits::default());
    let flow = |port: u16| record(&format!("tcp 10.9.0.3 {port} 192.0.2.1 80"), FlowState::Established, 0);
    let mut records: Vec<Record> = (1..=500).map(flow).collect();
    records[7].backend.address[15] ^= 1;
    // One flow appears twice more: with a newer update, and then with the original one.
    records.push(Record { update: 1, ..flow(100) });
    records.push(flow(100));
    let results = engine.upsert(&records);
    let expected = |place: usize| match place {
        7 => Upserted::UnknownBackend,
        501 => Upserted::Stale,
        _ => Upserted::Applied,
    };
    assert_eq!(results, (0..502).map(expected).collect::<Vec<_>>());
    assert_eq!(engine.read_counters().flows, 499);
    assert_eq!(engine.get(&flow(100).key).map(|record| record.update), Some(1));
}

#[test]
fn shortest_lifetime_is_a_lower_bound() {
    let mut plan = World::default().plan();
    let shortest = shortest_lifetimes(&plan.services);
    for (number, shortest) in (0..).zip(shortest) {
        let state = FlowState::from_u8(number).expect("a state");
        let entry = FlowEntry { state: state as u8, ..Decision::PASS.entry };
        let compiled = CompiledPlan::new(plan.clone()).expect("a plan");
        for line in [FLOW, "tcp 10.9.0.1 40000 203.0.113.77 80"] {
            assert!(
                lifetime(&compiled, &key(line), &entry).as_millis() as u64 >= shortest,
                "{line} {state:?}"
            );
        }
    }
    plan.services[0].idle = Duration::from_millis(8);
    assert_eq!(shortest_lifetimes(&plan.services)[FlowState::Established as usize], 8 + 2 + 1_000);
}

/// Decides `packets` packets of distinct flows within one second, and returns the count of each outcome.
fn flood(plan: &Plan, kind: &str, packets: u32) -> [u64; OUTCOMES] {
    let clock = Clock::Manual(Arc::default());
    let engine = Engine::with_clock(plan.clone(), TableLimits::default(), clock).expect("a plan");
    engine.renew_lease(Duration::from_secs(60));
    for n in 0..packets {
        let (host, port) = (1 + (n >> 14), 1024 + (n & 0x3fff));
        decide(&engine, &format!("ip4 10.9.1.{host}>192.0.2.1 {}", kind.replace('?', &port.to_string())));
    }
    engine.read_counters().outcomes
}

#[test]
fn hand_offs_of_unknown_flows_are_rate_limited() {
    let stable = World::default().plan();
    let handover = World { previous: Some(vec![2, 1]), ..World::default() }.plan();
    let multi_site = Plan { site: 1, ..stable.clone() };
    let (few, many) = (MISSES_PER_SECOND, MISSES_PER_SECOND + 500);
    for (plan, kind, beyond) in [
        (&stable, "tcp ?>80 A", Outcome::Recovered),
        (&handover, "tcp ?>80 A", Outcome::Dropped),
        (&multi_site, "tcp ?>80 A", Outcome::Dropped),
        (&handover, "udp ?>53 len=4", Outcome::New),
    ] {
        for (packets, over) in [(few, 0), (many, 500)] {
            let outcomes = flood(plan, kind, packets);
            assert_eq!(outcomes[Outcome::Asked as usize], u64::from(few), "{kind}");
            assert_eq!(outcomes[beyond as usize], over, "{kind}");
        }
    }
}

#[test]
fn hand_offs_with_a_record_bypass_the_rate_limit() {
    let engine = engine(TableLimits::default());
    while engine.miss_limiter.admit(engine.now_ms()) {}
    let stale = Record { flags: FlowFlags(FlowFlags::STALE), ..record(FLOW, FlowState::Established, 0) };
    engine.upsert(&[stale]);
    engine.set_stale(&[stale.key], true);
    assert_eq!(decide(&engine, ACK).outcome, Outcome::Asked);
    assert_eq!(
        decide(&engine, "ip4 10.9.0.1>192.0.2.1 tcp 40001>80 A").outcome,
        Outcome::Recovered,
        "negative control"
    );
}

#[test]
fn backend_index_is_freed_only_when_unreferenced() {
    let engine = engine(TableLimits::default());
    let mut plan = World::default().plan();
    plan.backends[1] = PlanBackend::VACANT;
    engine.upsert(&[record(FLOW, FlowState::Established, 0)]);
    assert_eq!(engine.referenced_backends(), [backends()[1]].into());
    assert!(matches!(engine.install(plan.clone()), Err(InstallError::Inconsistent(_))));
    engine.remove(&key(FLOW), 0, Duration::ZERO);
    engine.install(plan).expect("no entry refers to the backend");
    assert_eq!(engine.upsert(&[record(FLOW, FlowState::Established, 0)]), [Upserted::UnknownBackend]);
}
