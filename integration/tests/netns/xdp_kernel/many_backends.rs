//! Forwarding plans with thousands of distinct backends.

use std::sync::Arc;

use phalanx_flow::{BackendId, BackendIndex, BackendList, Method, RankedBackend, flow_hash};
use phalanx_forwarder::{MAX_XDP_BACKENDS, Plan, PlanBackend, PlanService, Slots, TrafficKey};

use super::*;

const SERVICES: u16 = 1_000;
const BACKENDS_PER_SERVICE: u32 = 10;
const FIRST_BACKEND: u32 = 0x0a40_0000;

fn backend(index: u32) -> BackendId {
    BackendId::new(Ipv4Addr::from(FIRST_BACKEND + index).into(), Method::IpIp, 0)
}

fn slots(indexes: Range<u32>) -> Arc<Slots> {
    let ranked: Vec<_> = indexes.map(|index| RankedBackend { id: backend(index), weight: 1 }).collect();
    let index_of = |id: &BackendId| {
        let [.., a, b, c, d] = id.address;
        BackendIndex(u32::from_be_bytes([a, b, c, d]) - FIRST_BACKEND)
    };
    Arc::new(Slots::new(BackendList::new([3, 7], &ranked), index_of))
}

/// A plan with this many backends, and one service for each of `slots`, from port 80 up.
fn plan(backends: u32, slots: &[Arc<Slots>]) -> Plan {
    let backends = (0..backends).map(|index| PlanBackend { id: backend(index), source: ip(OUR_ADDRESS) });
    Plan { backends: backends.collect(), ..slot_table::plan(slots, None) }
}

fn install(site: &VethForwarder, plan: &Plan) {
    site.forwarder.install(plan.clone()).expect("a plan");
    let mut next_hops = World::default().next_hops(site.interface);
    next_hops.backends.resize(plan.backends.len(), next_hops.backends[0]);
    site.forwarder.set_next_hops(next_hops);
}

/// Opens a connection that `service` hashes to the backend `index`, and asserts that its packets go there and are counted.
fn assert_forwards(site: &VethForwarder, plan: &Plan, service: &PlanService, index: u32) {
    let phalanx_forwarder::ServiceKey { address, port, protocol } = service.key();
    let is_wanted = |client: &(IpAddr, u16)| {
        let key = FlowKey::new(protocol, *client, (address, port)).expect("a key");
        service.slots.get(flow_hash(plan.seed, &key) as u16).0 == index && site.forwarder.get(&key).is_none()
    };
    let (client, source) = (0..10_000).map(client).find(is_wanted).expect("a client");
    let route = TrafficKey { address, port, protocol, backend: backend(index) };
    let before = site.forwarder.traffic().get(&route);
    // The last packet is decided by the microflow cache.
    for flags in ["S", "A", "A", "A"] {
        let packet = frame(&format!("ip4 {client}>{address} tcp {source}>{port} {flags}"));
        let run = || site.forwarder.test_run(site.interface, &packet).expect("run");
        let (action, sent) = site.netns.enter(run).expect("enter");
        assert_eq!((action, &sent[30..34]), (XDP_TX, &(FIRST_BACKEND + index).to_be_bytes()[..]), "{flags}");
    }
    let counted = site.forwarder.traffic().get(&route) - before;
    assert_eq!((counted.connections, counted.packets), (1, 4));
}

#[test]
fn thousand_services_forward_to_ten_thousand_backends() {
    const BACKENDS: u32 = SERVICES as u32 * BACKENDS_PER_SERVICE;
    let keep = open_directory();
    let file_system = Pins::mount(keep.path()).expect("a BPF file system");
    let limits = TableLimits { flows: 1024, half_open: 1024, cached: 1024 };
    let mut site = start_pinned(limits, Some(file_system.of(1)));
    let firsts = (0..BACKENDS).step_by(BACKENDS_PER_SERVICE as usize);
    let mut all: Vec<_> = firsts.map(|first| slots(first..first + BACKENDS_PER_SERVICE)).collect();
    let last = all.len() - 1;
    let first_plan = plan(BACKENDS, &all);
    install(&site, &first_plan);
    assert_forwards(&site, &first_plan, &first_plan.services[0], 0);
    assert_forwards(&site, &first_plan, &first_plan.services[last], BACKENDS - 1);

    all[last] = slots(BACKENDS - BACKENDS_PER_SERVICE + 1..BACKENDS + 1);
    let changed = plan(BACKENDS + 1, &all);
    let written = site.forwarder.unprepared_blocks();
    install(&site, &changed);
    assert_eq!(site.forwarder.unprepared_blocks() - written, 1);
    assert_forwards(&site, &changed, &changed.services[last], BACKENDS);

    site.forwarder.leave_attached();
    site.forwarder = forwarder(&site.netns, limits, Some(file_system.of(1)));
    assert!(site.forwarder.adopted().is_some_and(|adopted| adopted.backends.contains(&backend(BACKENDS))));
    assert_forwards(&site, &changed, &changed.services[last], BACKENDS);
}

#[test]
fn most_backends_are_accepted_and_one_more_is_refused() {
    const MOST: u32 = MAX_XDP_BACKENDS as u32;
    let site = start(TableLimits { flows: 1024, half_open: 1024, cached: 1024 });
    // The last backends take over the indexes of the first plan's, so the highest index is among these.
    let indexes = MOST - 2 * BACKENDS_PER_SERVICE..MOST;
    let all = [slots(indexes.clone())];
    let largest = plan(MOST, &all);
    install(&site, &largest);
    let error = site.forwarder.install(plan(MOST + 1, &all)).expect_err("too many backends");
    assert!(error.to_string().contains("limit of 32767"), "{error}");
    for index in indexes {
        assert_forwards(&site, &largest, &largest.services[0], index);
    }
}
