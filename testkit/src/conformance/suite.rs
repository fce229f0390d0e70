//! The cases of the conformance suite.

use std::time::{Duration, Instant};

use phalanx_flow::decide::Outcome;
use phalanx_flow::member::Liveness;
use phalanx_flow::packet::{Link, Packet, parse};
use phalanx_flow::{
    BackendId, FlowEvent, FlowEventKind, FlowFlags, FlowKey, FlowState, MemberSlot, Method, Record,
};
use phalanx_forwarder::engine::TableLimits;
use phalanx_forwarder::{Drop, Forwarder, InstallError, Plan, RowSet, SendError, Upserted};

use super::frames::{self, frame};
use super::world::{World, backends, ip, key};
use super::{Emitted, Harness, Start};

mod balance;
mod batches;
mod cache_fill;
mod nat;
mod oversize_datagrams;
mod reply_check;
mod service_options;
mod syn_flood;
mod traffic_counters;
mod unknown_flows;
mod wake_ups;
mod young_flows;

type Test = fn(&mut Start<'_>);

/// The name and function of every case.
pub(super) const ALL: &[(&str, Test)] = &[
    ("a new plan takes effect with the next packet", plans_swap),
    ("an inconsistent plan is refused, and the previous one stays in force", inconsistent_plans),
    ("records are applied, refused as stale, and refused when the table is full", upserts),
    ("a new flow never evicts an established one", full_table),
    ("a flow is owned only under a lease", lease),
    ("a visit returns exactly the flows of the requested rows", visits),
    ("events report new, established, closing and expired flows", events),
    ("an event wakes the daemon once, and only if it waits for that kind", wake_ups::by_kind),
    ("a holder that is not the owner reports flows it forwards", touches),
    ("a stale record is not used before the holders are asked", stale_records),
    ("the creation time is set once, and an acknowledgement covers one version", stamps),
    ("a flow is not removed if it is active or has another creation time", removal),
    ("a later update replaces its record, and the number of flows is kept", batches::updates),
    ("a batch removes only flows that still have the given version", batches::removal_by_version),
    ("slices cover the table, and a nearly full table reports its excess", batches::slices_and_excess),
    ("the search for room visits the fuller address family", batches::fullest_table),
    ("the cache forwards flows, yields to the flow table, and can be flushed", cache),
    ("a replicated end takes effect with the flow's next packet", replicated_ends),
    (
        "a cache fill is accepted only with its token, and not after the tuple is reused",
        cache_fill::accepts_matching_fill,
    ),
    ("a holder fills the cache of a member that keeps handing a flow off", cache_fill::holder_sends_fill),
    ("a packet is handed to the acting owner, which forwards it to a backend", hand_off),
    ("a hand-off with a wrong cookie is dropped, one with the old cookie is accepted", cookies),
    ("an unknown datagram goes to a suspected member while the suspicion is new", unknown_flows::datagrams),
    ("the second backup is asked instead of a suspected holder", unknown_flows::second_backup),
    ("creation times follow a peer's clock that is ahead", unknown_flows::creation_times),
    ("SYNs take the picks once each, and then the hashed backend", balance::picks),
    ("a picked SYN carries its record to the backup", balance::carried_syn),
    ("a pinned hash slot has its own backend", balance::pins),
    ("an evicted connection is reset, and an evicted UDP flow moves", balance::evicted_flows),
    ("SYNs go unrecorded only above the flood rate", syn_flood::only_above_the_rate),
    (
        "a connection whose SYN was not recorded is recorded at its ACK",
        syn_flood::ack_recovers_the_connection,
    ),
    ("a SYN that meets a record is recorded during a flood", syn_flood::reused_tuples_are_recorded),
    (
        "a SYN that hashing could not recover is recorded during a flood",
        syn_flood::unrecoverable_syns_are_recorded,
    ),
    ("a young flow is reported only at its handshake", young_flows::only_the_handshake_is_reported),
    ("a young flow is released only if it has the given version", young_flows::release_covers_one_version),
    ("a late packet releases a young flow that has ended", young_flows::late_packets_release_an_ended_flow),
    ("a flow that hashing could not recover is not young", young_flows::unrecoverable_flows_are_not_young),
    ("a SYN flood evicts no open young flow", young_flows::flood_evicts_only_ended_flows),
    ("a stateless service hashes each datagram where it enters", service_options::stateless),
    ("a datagram that is too big for its tunnel arrives, and its sender is told", oversize_datagrams::arrive),
    ("QUIC's probes of the path MTU do not arrive in fragments", oversize_datagrams::probes_are_dropped),
    ("a packet at the hop limit is not handed off again", hops),
    ("an echo request is answered, and an echo reply reaches the daemon", echoes),
    ("a probe takes the same path as client traffic", probes),
    ("every packet is counted once", counting),
    ("forwarded traffic is counted by service and backend", traffic_counters::by_service_and_backend),
    ("a choice is counted although the other holder forwards its SYN", traffic_counters::choices),
    ("with affinity, the client's prefix alone selects the backend", service_options::affinity),
    ("a SYN flood goes unrecorded with affinity too", service_options::affinity_in_a_syn_flood),
    ("a range takes its ports, and a service for all ports takes the rest", service_options::port_ranges),
    ("packets from other sources than the allowed ones are dropped", service_options::allowed_sources),
    ("packets from denied and blocked sources are dropped", service_options::denied_sources),
    ("a NAT request gets the backend's address and port", nat::requests),
    ("a NAT reply gets the VIP and port on a member without a record", nat::replies),
    ("other packets of a NAT backend are not translated", nat::other_traffic),
    (
        "packets to direct clients are not translated, unlike those to a member's client subnet",
        nat::exemptions,
    ),
    ("a shared VIP's packets without a service are left to the host", nat::shared_vips),
    ("fragments are translated in both directions and in any order", nat::fragments),
    ("ICMP errors have their quote translated in both directions", nat::icmp_errors),
    ("errors about a NAT packet quote it untranslated", nat::mtu_and_ttl),
    ("hand-offs and resets of NAT flows use the VIP", nat::hand_offs_and_resets),
    ("a gateway answers pings, and a NAT backend takes no probe of the VIP", nat::gateways_and_probes),
    ("with source NAT, only a reply that fits its client passes", reply_check::replies),
    ("a reply that moves the block passes the other holder", reply_check::steps),
    (
        "a peer's later block replaces a record's, and the daemon can make it unknown",
        reply_check::peers_blocks,
    ),
    ("a client's RST far from the block ends no record, unless it answers a probe", reply_check::resets),
];

const FLOW: &str = "tcp 10.9.0.1 40000 192.0.2.1 80";
const SYN: &str = "ip4 10.9.0.1>192.0.2.1 tcp 40000>80 S";
const ACK: &str = "ip4 10.9.0.1>192.0.2.1 tcp 40000>80 A len=10";
const FIN: &str = "ip4 10.9.0.1>192.0.2.1 tcp 40000>80 FA";

const LIMITS: TableLimits = TableLimits { flows: 4096, half_open: 4096, cached: 4096 };

fn begin(start: &mut Start<'_>, world: &World) -> Box<dyn Harness> {
    begin_with(start, world, world.plan())
}

/// Starts a forwarder with a variation of the world's forwarding plan.
fn begin_with(start: &mut Start<'_>, world: &World, plan: Plan) -> Box<dyn Harness> {
    let harness = start(plan, LIMITS);
    harness.forwarder().set_next_hops(world.next_hops(harness.interface()));
    harness.forwarder().renew_lease(Duration::from_secs(60));
    harness
}

fn record(flow: FlowKey, backend: usize, state: FlowState) -> Record {
    Record {
        key: flow,
        backend: backends()[backend],
        created_at: 100,
        update: 0,
        state,
        flags: FlowFlags(0),
        idle_ms: 0,
        block: 0,
    }
}

/// Sends one frame, expects exactly one in return, and parses it.
#[track_caller]
fn one(harness: &mut dyn Harness, line: &str) -> (Vec<u8>, Packet) {
    let emitted = harness.exchange(&[frame(line)], 1);
    let [Emitted::Frame(bytes)] = &emitted[..] else { panic!("{line}: {emitted:?}") };
    let packet = parse(&bytes[..], Link::Ethernet).expect("a packet");
    (bytes.clone(), packet)
}

#[track_caller]
fn destination(harness: &mut dyn Harness, line: &str) -> std::net::IpAddr {
    one(harness, line).1.key.destination_address()
}

#[track_caller]
fn assert_no_output(harness: &mut dyn Harness, line: &str) {
    assert_eq!(harness.exchange(&[frame(line)], 0), [], "{line}");
}

fn take_events(forwarder: &dyn Forwarder) -> Vec<FlowEvent> {
    let mut events = Vec::new();
    while forwarder.poll_events(&mut events, 2) {}
    events
}

fn plans_swap(start: &mut Start<'_>) {
    let world = World { backend: 1, ..World::default() };
    let mut harness = begin(start, &world);
    assert_eq!(destination(&mut *harness, SYN), ip("10.0.1.2"));
    harness.forwarder().install(World { backend: 2, ..world.clone() }.plan()).expect("a plan");
    // A known flow keeps its backend. A new flow uses the new forwarding plan.
    assert_eq!(destination(&mut *harness, ACK), ip("10.0.1.2"));
    assert_eq!(destination(&mut *harness, "ip4 10.9.0.1>192.0.2.1 tcp 40001>80 S"), ip("10.0.1.3"));
    // A packet for a removed service is dropped.
    let mut without = world.plan();
    without.services.retain(|service| service.port != 80);
    harness.forwarder().install(without).expect("a plan");
    assert_no_output(&mut *harness, ACK);
    assert_eq!(harness.forwarder().counters().dropped(Drop::NoService), 1);
    harness.forwarder().install(world.plan()).expect("a plan");
    assert_eq!(destination(&mut *harness, ACK), ip("10.0.1.2"));
}

fn inconsistent_plans(start: &mut Start<'_>) {
    let world = World { backend: 1, ..World::default() };
    let mut harness = begin(start, &world);
    assert_eq!(destination(&mut *harness, SYN), ip("10.0.1.2"));
    let mut wrong = world.plan();
    wrong.local = MemberSlot(9);
    let mut short = world.plan();
    short.rows = short.rows[..5].into();
    let mut fewer = world.plan();
    fewer.backends.truncate(2);
    let mut seed = world.plan();
    seed.seed.0[0] ^= 1;
    for plan in [wrong, short, fewer, seed] {
        let refused = harness.forwarder().install(plan);
        assert!(matches!(refused, Err(InstallError::Inconsistent(_))), "{refused:?}");
        assert_eq!(destination(&mut *harness, ACK), ip("10.0.1.2"));
    }
}

fn upserts(start: &mut Start<'_>) {
    let mut harness = begin(start, &World::default());
    let forwarder = harness.forwarder();
    let first = record(key(FLOW), 1, FlowState::Established);
    let unknown = Record { backend: BackendId::new(ip("10.0.9.9"), Method::IpIp, 0), ..first };
    let later = Record { update: 1, state: FlowState::Closing, ..first };
    assert_eq!(
        forwarder.upsert(&[first, first, unknown, later, first]),
        [Upserted::Applied, Upserted::Stale, Upserted::UnknownBackend, Upserted::Applied, Upserted::Stale]
    );
    assert_eq!(forwarder.get(&key(FLOW)).map(|record| record.state), Some(FlowState::Closing));
    // A later connection of the tuple replaces an earlier one, and a record created by a SYN wins over a guess.
    let again = Record { created_at: 200, backend: backends()[2], ..first };
    let once_more = Record { created_at: 250, backend: backends()[3], ..first };
    let recovered = Record { flags: FlowFlags(FlowFlags::RECOVERED), created_at: 300, ..first };
    assert_eq!(
        forwarder.upsert(&[again, once_more, again, recovered]),
        [Upserted::Applied, Upserted::Applied, Upserted::Stale, Upserted::Stale]
    );
    assert_eq!(destination(&mut *harness, ACK), ip("fd00:1::4"));
}

fn full_table(start: &mut Start<'_>) {
    let world = World { backend: 1, ..World::default() };
    let mut harness = start(world.plan(), TableLimits { flows: 64, half_open: 64, cached: 64 });
    let forwarder = harness.forwarder();
    forwarder.set_next_hops(world.next_hops(harness.interface()));
    forwarder.renew_lease(Duration::from_secs(60));
    let flow = |port: u16| FlowKey::new(6, (ip("10.9.0.2"), port), (ip("192.0.2.1"), 80)).expect("a key");
    let records: Vec<Record> = (1..=1000).map(|n| record(flow(n), 2, FlowState::Established)).collect();
    let results = forwarder.upsert(&records);
    let applied = results.iter().filter(|result| **result == Upserted::Applied).count();
    // Each shard of the flow table may hold a little more than its share of the limit.
    assert!((32..=128).contains(&applied), "{applied} of 1000 in a table of 64");
    assert!(results.iter().all(|result| matches!(result, Upserted::Applied | Upserted::Full)));
    for (record, result) in records.iter().zip(&results) {
        assert_eq!(forwarder.get(&record.key).is_some(), *result == Upserted::Applied);
    }
    let before = forwarder.counters().flows;
    // New flows go to the hashed backend and evict nothing.
    for port in 50000..50200 {
        let lines = ["S", "A len=1"].map(|flags| format!("ip4 10.9.0.3>192.0.2.1 tcp {port}>80 {flags}"));
        for line in &lines {
            assert_eq!(destination(&mut *harness, line), ip("10.0.1.2"));
        }
    }
    let forwarder = harness.forwarder();
    for (record, result) in records.iter().zip(&results) {
        assert_eq!(forwarder.get(&record.key).is_some(), *result == Upserted::Applied);
    }
    assert!(forwarder.counters().flows >= before);
    assert!(forwarder.counters().table_full > 0);
}

fn lease(start: &mut Start<'_>) {
    let mut harness = begin(start, &World { backend: 1, ..World::default() });
    harness.forwarder().upsert(&[record(key(FLOW), 2, FlowState::Established)]);
    harness.forwarder().renew_lease(Duration::ZERO);
    // Without a lease the member hands everything off, as if it suspected itself. At the hop limit it uses its own
    // record.
    assert_eq!(destination(&mut *harness, ACK), ip("10.0.0.2"));
    let back = format!("{HANDED} hops=4 {{{ACK}}}");
    assert_eq!(destination(&mut *harness, &back), ip("10.0.1.3"));
    let new = "ip4 10.9.0.1>192.0.2.1 tcp 40002>80 S";
    assert_eq!(destination(&mut *harness, new), ip("10.0.0.2"));
    assert_eq!(harness.forwarder().get(&key("tcp 10.9.0.1 40002 192.0.2.1 80")), None);
    harness.forwarder().renew_lease(Duration::from_millis(50));
    std::thread::sleep(Duration::from_millis(120));
    assert_eq!(destination(&mut *harness, new), ip("10.0.0.2"));
    harness.forwarder().renew_lease(Duration::from_secs(60));
    assert_eq!(destination(&mut *harness, new), ip("10.0.1.2"));
    assert!(harness.forwarder().get(&key("tcp 10.9.0.1 40002 192.0.2.1 80")).is_some());
}

fn visits(start: &mut Start<'_>) {
    let world = World::default();
    let harness = begin(start, &world);
    let plan = world.plan();
    let flow = |port: u16| FlowKey::new(6, (ip("10.9.0.2"), port), (ip("192.0.2.1"), 80)).expect("a key");
    let row = |key: &FlowKey| plan.row_function.row_of(key, phalanx_flow::flow_hash(plan.seed, key), 0);
    let states = [FlowState::HalfOpen, FlowState::Established, FlowState::Closing];
    let records: Vec<Record> = (1..=90).map(|n| record(flow(n), 2, states[usize::from(n) % 3])).collect();
    assert!(harness.forwarder().upsert(&records).iter().all(|result| *result == Upserted::Applied));
    let visited = |rows: &RowSet| {
        let mut found = Vec::new();
        harness.forwarder().visit(rows, &mut |record| found.push(record.key));
        found.sort();
        found
    };
    let mut all: Vec<FlowKey> = records.iter().map(|record| record.key).collect();
    all.sort();
    assert_eq!(visited(&RowSet::All), all);
    let some: Vec<FlowKey> = all.iter().take(10).copied().collect();
    assert_eq!(visited(&RowSet::from_rows(some.iter().map(row))).len(), some.len());
    assert_eq!(visited(&RowSet::from_rows([])), []);
    let empty = (0..).find(|number| all.iter().all(|key| row(key) != *number)).expect("a row");
    assert_eq!(visited(&RowSet::from_rows([empty])), []);
}

fn events(start: &mut Start<'_>) {
    let mut world = World { backend: 1, ..World::default() };
    let mut harness = begin(start, &world);
    let kinds = |harness: &dyn Harness| -> Vec<(FlowEventKind, FlowState, bool)> {
        let events = take_events(harness.forwarder());
        events.iter().map(|event| (event.kind, event.record.state, event.urgent)).collect()
    };
    one(&mut *harness, SYN);
    assert_eq!(kinds(&*harness), [], "a half-open flow is not reported");
    one(&mut *harness, ACK);
    assert_eq!(kinds(&*harness), [(FlowEventKind::Changed, FlowState::Established, false)]);
    one(&mut *harness, ACK);
    assert_eq!(kinds(&*harness), []);
    one(&mut *harness, FIN);
    assert_eq!(kinds(&*harness), [(FlowEventKind::Changed, FlowState::Closing, false)]);
    // Data after a FIN makes the flow established again.
    one(&mut *harness, ACK);
    assert_eq!(kinds(&*harness), [(FlowEventKind::Changed, FlowState::Established, false)]);
    one(&mut *harness, "ip4 10.9.0.1>192.0.2.1 tcp 40000>80 R");
    assert_eq!(kinds(&*harness), [(FlowEventKind::Changed, FlowState::Reset, false)]);
    world.remapped = true;
    harness.forwarder().install(world.plan()).expect("a plan");
    one(&mut *harness, "ip4 10.9.0.1>192.0.2.1 tcp 40003>80 S");
    assert_eq!(kinds(&*harness), [(FlowEventKind::New, FlowState::HalfOpen, true)]);
    // After the reset linger time (1 s) the flow is reported as expired, but stays until the daemon removes it.
    let until = Instant::now() + Duration::from_secs(10);
    loop {
        let events = take_events(harness.forwarder());
        if events.iter().any(|event| event.kind == FlowEventKind::Expired && event.record.key == key(FLOW)) {
            break;
        }
        assert!(Instant::now() < until, "the reset flow never expired");
        std::thread::sleep(Duration::from_millis(50));
    }
    assert!(harness.forwarder().get(&key(FLOW)).is_some());
}

fn touches(start: &mut Start<'_>) {
    let mut harness = begin(start, &World { row: vec![2, 1, 3], ..World::default() });
    let seen = |idle_ms| Record { idle_ms, ..record(key(FLOW), 1, FlowState::Established) };
    harness.forwarder().upsert(&[seen(1_000)]);
    one(&mut *harness, ACK);
    assert_eq!(take_events(harness.forwarder()), []);
    // A record with a longer idle time does not make the entry older.
    harness.forwarder().upsert(&[Record { update: 1, ..seen(16_000) }]);
    assert!(harness.forwarder().get(&key(FLOW)).is_some_and(|record| record.idle_ms < 1_000));
    // This flow has been idle for more than a quarter of the idle timeout (60 s).
    let other = key("tcp 10.9.0.1 40009 192.0.2.1 80");
    harness.forwarder().upsert(&[Record { key: other, ..seen(16_000) }]);
    one(&mut *harness, "ip4 10.9.0.1>192.0.2.1 tcp 40009>80 A len=1");
    let events = take_events(harness.forwarder());
    assert_eq!(events.iter().map(|event| event.kind).collect::<Vec<_>>(), [FlowEventKind::Touched]);
    let idle = key("tcp 10.9.0.1 40010 192.0.2.1 80");
    harness.forwarder().upsert(&[Record { key: idle, ..seen(16_000) }]);
    harness.forwarder().touch(&[(idle, 5_000)]);
    let idle_ms = |key| harness.forwarder().get(key).map_or(0, |record: Record| record.idle_ms);
    assert!((5_000..8_000).contains(&idle_ms(&idle)), "{}", idle_ms(&idle));
    harness.forwarder().touch(&[(idle, 50_000)]);
    assert!(idle_ms(&idle) < 8_000);
}

fn stamps(start: &mut Start<'_>) {
    let mut harness = begin(start, &World { backend: 1, ..World::default() });
    one(&mut *harness, SYN);
    let flow = key(FLOW);
    let forwarder = harness.forwarder();
    let created_at = forwarder.get(&flow).map_or(0, |record| record.created_at);
    assert!(!forwarder.stamp(&flow, 8), "the SYN has already set the creation time");
    assert_eq!(forwarder.get(&flow).map(|record| record.created_at), Some(created_at));
    let protected = |forwarder: &dyn Forwarder| {
        forwarder.get(&flow).is_some_and(|record| record.flags.has(FlowFlags::PROTECTED))
    };
    forwarder.protect(&[(flow, created_at - 1, 0)]);
    forwarder.protect(&[(flow, created_at, 1)]);
    assert!(!protected(forwarder));
    forwarder.protect(&[(flow, created_at, 0)]);
    assert!(protected(forwarder));
    // The ACK establishes the flow, which is an update that the backup has not acknowledged.
    one(&mut *harness, ACK);
    let forwarder = harness.forwarder();
    assert_eq!(forwarder.get(&flow).map(|record| (record.created_at, record.update)), Some((created_at, 1)));
    assert!(!protected(forwarder));
}

fn stale_records(start: &mut Start<'_>) {
    let world = World { row: vec![2, 1, 3], ..World::default() };
    let mut harness = begin(start, &world);
    let flow = key(FLOW);
    harness.forwarder().upsert(&[record(flow, 1, FlowState::Established)]);
    harness.forwarder().set_stale(&[flow], true);
    let is_stale = |forwarder: &dyn Forwarder| {
        forwarder.get(&flow).is_some_and(|record| record.flags.has(FlowFlags::STALE))
    };
    assert!(is_stale(harness.forwarder()));
    // The packet is handed to the owner together with the stale record.
    let (bytes, outer) = one(&mut *harness, ACK);
    assert_eq!(outer.key.destination_address(), ip("10.0.0.2"));
    let (header, _) = phalanx_flow::encap::parse_hand_off(
        &bytes[..],
        usize::from(outer.payload_offset()),
        [frames::COOKIE; 2],
    )
    .expect("a hand-off");
    assert_eq!(header.meta >> 32, u64::from(backends()[1].short_name()));
    assert_eq!((header.known(), header.bypassed().map(|member| member.0)), (true, Some(1)));
    // An older version may have been on its way while this member handed a FIN off, so it leaves the flag.
    let older = Record { created_at: 50, ..record(flow, 1, FlowState::Established) };
    assert_eq!(harness.forwarder().upsert(&[older]), [Upserted::Stale]);
    assert!(is_stale(harness.forwarder()));
    // A member that sends the same version again confirms the record, which clears the flag.
    assert_eq!(harness.forwarder().upsert(&[record(flow, 1, FlowState::Established)]), [Upserted::Stale]);
    assert!(!is_stale(harness.forwarder()));
    assert_eq!(destination(&mut *harness, ACK), ip("10.0.1.2"));
    // At the hop limit the member forwards by its stale record.
    harness.forwarder().set_stale(&[flow], true);
    let last = format!("{HANDED} hops=4 {{{ACK}}}");
    assert_eq!(destination(&mut *harness, &last), ip("10.0.1.2"));
}

fn removal(start: &mut Start<'_>) {
    let harness = begin(start, &World::default());
    let forwarder = harness.forwarder();
    let flow = key(FLOW);
    forwarder.upsert(&[Record { idle_ms: 5_000, ..record(flow, 1, FlowState::Closing) }]);
    assert!(!forwarder.remove(&flow, 99, Duration::ZERO));
    assert!(!forwarder.remove(&flow, 100, Duration::from_secs(30)));
    assert!(forwarder.get(&flow).is_some());
    assert!(forwarder.remove(&flow, 100, Duration::from_secs(4)));
    assert_eq!(forwarder.get(&flow), None);
    assert!(!forwarder.remove(&flow, 100, Duration::ZERO));
}

fn cache(start: &mut Start<'_>) {
    let mut harness = begin(start, &World { row: vec![2, 3, 4], ..World::default() });
    let flow = key(FLOW);
    assert_eq!(destination(&mut *harness, ACK), ip("10.0.0.2"));
    harness.forwarder().upsert_cache(&[record(flow, 1, FlowState::Established)]);
    assert_eq!(harness.forwarder().counters().cached, 1);
    assert_eq!(harness.forwarder().get(&flow), None);
    assert_eq!(destination(&mut *harness, ACK), ip("10.0.1.2"));
    assert_eq!(harness.forwarder().counters().outcome(Outcome::CacheHit), 1);
    // A record of the tuple's next connection takes effect with the next packet.
    harness
        .forwarder()
        .upsert_cache(&[Record { created_at: 200, ..record(flow, 2, FlowState::Established) }]);
    assert_eq!(destination(&mut *harness, ACK), ip("10.0.1.3"));
    // The flow table takes precedence, and an upsert removes the flow from the flow cache.
    harness.forwarder().upsert(&[record(flow, 2, FlowState::Established)]);
    assert_eq!(harness.forwarder().counters().cached, 0);
    assert!(harness.forwarder().remove(&flow, 0, Duration::ZERO));
    harness.forwarder().upsert_cache(&[record(flow, 1, FlowState::Established)]);
    harness.forwarder().remove_cache(&[flow]);
    assert_eq!(destination(&mut *harness, ACK), ip("10.0.0.2"));
    harness.forwarder().upsert_cache(&[record(flow, 1, FlowState::Established)]);
    let flushed = harness.forwarder().flush_cache();
    assert_eq!(flushed.iter().map(|record| record.key).collect::<Vec<_>>(), [flow]);
    assert_eq!(harness.forwarder().counters().cached, 0);
    assert_eq!(destination(&mut *harness, ACK), ip("10.0.0.2"));
    // A SYN removes its tuple from the flow cache.
    harness.forwarder().upsert_cache(&[record(flow, 1, FlowState::Established)]);
    assert_eq!(destination(&mut *harness, SYN), ip("10.0.0.2"));
    assert_eq!(harness.forwarder().counters().cached, 0);
}

fn replicated_ends(start: &mut Start<'_>) {
    for (is_cached, row) in [(true, vec![2, 3, 4]), (false, vec![2, 1, 3])] {
        let mut harness = begin(start, &World { row, ..World::default() });
        for (update, state, next) in
            [(1, FlowState::Established, "10.0.1.2"), (2, FlowState::Closing, "10.0.0.2")]
        {
            let replicated = [Record { update, ..record(key(FLOW), 1, state) }];
            if is_cached {
                harness.forwarder().upsert_cache(&replicated);
            } else {
                harness.forwarder().upsert(&replicated);
            }
            assert_eq!(destination(&mut *harness, ACK), ip(next), "{state:?}, cached: {is_cached}");
        }
    }
}

fn hand_off(start: &mut Start<'_>) {
    let world = World { row: vec![2, 1, 3], backend: 1, ..World::default() };
    let mut harness = begin(start, &world);
    let (bytes, outer) = one(&mut *harness, SYN);
    assert_eq!(outer.key.destination_address(), ip("10.0.0.2"));
    let cookies = [frames::COOKIE; 2];
    let (header, inner) =
        phalanx_flow::encap::parse_hand_off(&bytes[..], usize::from(outer.payload_offset()), cookies)
            .expect("a hand-off");
    assert_eq!((header.hops, header.bypassed(), header.meta >> 32), (1, None, 0));
    assert_eq!(bytes[inner..], frames::ip_packet(SYN), "the inner packet is unchanged");
    // While the owner is suspected its backup acts for it: first this member, then member 3.
    let suspected = World { liveness: vec![(2, Liveness::Suspect)], ..world };
    harness.forwarder().install(suspected.plan()).expect("a plan");
    assert_eq!(destination(&mut *harness, SYN), ip("10.0.1.2"));
    let both = World { row: vec![2, 3, 1], ..suspected };
    harness.forwarder().install(both.plan()).expect("a plan");
    assert_eq!(destination(&mut *harness, "ip4 10.9.0.1>192.0.2.1 tcp 40005>80 S"), ip("10.0.0.3"));
}

const HANDED: &str = "ip4 10.0.0.2>10.0.0.1 handoff 6081";
const INNER: &str = "{ip4 10.9.0.1>192.0.2.1 tcp 40000>80 S}";

fn cookies(start: &mut Start<'_>) {
    let mut harness = begin(start, &World { backend: 1, ..World::default() });
    assert_eq!(destination(&mut *harness, &format!("{HANDED} {INNER}")), ip("10.0.1.2"));
    assert_no_output(&mut *harness, &format!("{HANDED} cookie=5 {INNER}"));
    let old = frames::COOKIE + 1;
    assert_eq!(destination(&mut *harness, &format!("{HANDED} cookie={old} {INNER}")), ip("10.0.1.2"));
    let counters = harness.forwarder().counters();
    assert_eq!((counters.handoffs_in, counters.dropped(Drop::BadCookie)), (2, 1));
}

fn hops(start: &mut Start<'_>) {
    let mut harness = begin(start, &World { row: vec![2, 3, 1], backend: 1, ..World::default() });
    for (hops, to) in [(1, "10.0.0.2"), (3, "10.0.0.2"), (4, "10.0.1.2"), (255, "10.0.1.2")] {
        let line = format!("{HANDED} hops={hops} {INNER}");
        assert_eq!(destination(&mut *harness, &line), ip(to), "{hops} hops");
    }
}

fn echoes(start: &mut Start<'_>) {
    let mut harness = begin(start, &World::default());
    let (bytes, packet) = one(&mut *harness, "ip4 10.0.0.2>10.0.0.1 handoff 6081 echo=0x1234567890");
    assert_eq!(packet.key.destination_address(), ip("10.0.0.2"));
    let offset = usize::from(packet.payload_offset());
    let (header, inner) =
        phalanx_flow::encap::parse_hand_off(&bytes[..], offset, [frames::COOKIE; 2]).expect("an echo");
    assert!(header.flags.has(phalanx_flow::encap::HandOffFlags::ECHO_REPLY));
    assert_eq!(bytes[inner..], 0x12_3456_7890_u64.to_be_bytes());
    let mut tokens = Vec::new();
    harness.forwarder().poll_echoes(&mut tokens);
    assert_eq!(tokens, [0_u64; 0]);
    assert_no_output(&mut *harness, "ip4 10.0.0.2>10.0.0.1 handoff 6081 reply=77");
    assert_no_output(&mut *harness, "ip4 10.0.0.2>10.0.0.1 handoff 6081 cookie=1 reply=78");
    harness.forwarder().poll_echoes(&mut tokens);
    assert_eq!(tokens, [77]);
    harness.forwarder().send_echo(MemberSlot(1), 0xabc).expect("sent");
    let emitted = harness.exchange(&[], 1);
    let [Emitted::Frame(bytes)] = &emitted[..] else { panic!("{emitted:?}") };
    assert!(bytes.ends_with(&0xabc_u64.to_be_bytes()));
    let unknown = harness.forwarder().send_echo(MemberSlot(99), 1);
    assert!(matches!(unknown, Err(SendError::Unknown)), "{unknown:?}");
}

fn probes(start: &mut Start<'_>) {
    let world = World::default();
    let mut harness = begin(start, &world);
    let packet = frames::ip_packet("ip4 10.0.0.1>192.0.2.1 tcp 50000>80 S");
    harness.forwarder().send_probe(&backends()[1], &packet).expect("sent");
    let emitted = harness.exchange(&[], 1);
    let [Emitted::Frame(bytes)] = &emitted[..] else { panic!("{emitted:?}") };
    let outer = parse(&bytes[..], Link::Ethernet).expect("a packet");
    assert_eq!(outer.key.destination_address(), ip("10.0.1.2"));
    assert_eq!(bytes.len(), 14 + 20 + packet.len());
    let unknown = BackendId::new(ip("10.0.9.9"), Method::IpIp, 0);
    let refused = harness.forwarder().send_probe(&unknown, &packet);
    assert!(matches!(refused, Err(SendError::Unknown)), "{refused:?}");
    harness.forwarder().set_next_hops(World { resolved: false, ..world }.next_hops(harness.interface()));
    let refused = harness.forwarder().send_probe(&backends()[1], &packet);
    assert!(matches!(refused, Err(SendError::NoNextHop)), "{refused:?}");
}

fn counting(start: &mut Start<'_>) {
    let mut harness = begin(start, &World { backend: 1, ..World::default() });
    let lines =
        [SYN, ACK, ACK, FIN, "ip4 10.9.0.1>192.0.2.1 tcp 1>82 S", "ip4 10.9.0.1>192.0.2.1 icmp 8 0 len=8"];
    let sent: Vec<Vec<u8>> = lines.iter().map(|line| frame(line)).collect();
    assert_eq!(harness.exchange(&sent, 5).len(), 5);
    let counters = harness.forwarder().counters();
    assert_eq!(counters.outcomes.iter().sum::<u64>(), lines.len() as u64);
    assert_eq!(counters.outcome(Outcome::New), 1);
    assert_eq!(counters.outcome(Outcome::Hit), 3);
    assert_eq!(counters.outcome(Outcome::Echo), 1);
    assert_eq!((counters.outcome(Outcome::Dropped), counters.dropped(Drop::NoService)), (1, 1));
    assert_eq!((counters.flows, counters.half_open), (1, 0));
}
