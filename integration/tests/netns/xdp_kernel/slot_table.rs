//! Tests that slot table blocks are prepared ahead of their forwarding plan, and that the program then reads them.

use std::sync::Arc;

use phalanx_flow::{BackendIndex, BackendList, RankedBackend, flow_hash};
use phalanx_forwarder::{Draft, Plan, PlanService, ServiceSettings, SlotSet, Slots};

use super::*;

/// The number of connections that sample a service's hash slots.
const SAMPLE: u32 = 200;

/// The hash slots of service `number` with the first `count` backends.
pub(super) fn slots(number: u64, count: usize) -> Arc<Slots> {
    let all = backends();
    let ranked: Vec<_> = all[..count].iter().map(|id| RankedBackend { id: *id, weight: 1 }).collect();
    let index_of = |id: &_| BackendIndex(all.iter().position(|one| one == id).expect("a backend") as u32);
    Arc::new(Slots::new(BackendList::new([number, 7], &ranked), index_of))
}

/// A plan with one service for each of `slots`, from port 80 up. With `before`, the slots that differ are remapped.
pub(super) fn plan(slots: &[Arc<Slots>], before: Option<&[Arc<Slots>]>) -> Plan {
    let plan = World::default().plan();
    let service = |(index, slots): (usize, &Arc<Slots>)| PlanService {
        settings: ServiceSettings { port: 80 + index as u16, ..plan.services[0].settings.clone() },
        slots: Arc::clone(slots),
        remapped: before.map(|before| Arc::new(SlotSet::differing([&before[index], slots].map(Arc::clone)))),
        ..plan.services[0].clone()
    };
    Plan { services: slots.iter().enumerate().map(service).collect(), ..plan }
}

/// Opens new connections to the first service, and asserts that each gets its backend among the first `count`. Returns
/// those that raised an event, as a SYN in a remapped slot does.
pub(super) fn assert_picks(site: &VethForwarder, round: u32, count: usize) -> HashSet<FlowKey> {
    let numbers = round * SAMPLE..(round + 1) * SAMPLE;
    site.open(numbers.clone());
    for key in numbers.map(key) {
        let expected = backends()[pick(&key, count).0 as usize];
        assert_eq!(site.forwarder.get(&key).map(|record| record.backend), Some(expected), "round {round}");
    }
    events(&site.forwarder).iter().map(|event| event.record.key).collect()
}

/// A flow's backend, computed for its hash slot alone.
fn pick(key: &FlowKey, count: usize) -> BackendIndex {
    slots(0, count).get(flow_hash(phalanx_flow::FlowSeed([1, 2]), key) as u16)
}

#[test]
fn prepared_plans_are_installed_without_writing_a_block() {
    // More than fit in the table of the start, so it has to grow.
    const SERVICES: u64 = 30;
    let keep = open_directory();
    let file_system = Pins::mount(keep.path()).expect("a BPF file system");
    let limits = TableLimits { flows: 4096, half_open: 65_536, cached: 1024 };
    let site = start_pinned(limits, Some(file_system.of(1)));
    site.forwarder.set_next_hops(World::default().next_hops(site.interface));
    let with = |count| (0..SERVICES).map(|number| slots(number, count)).collect::<Vec<_>>();
    let prepare = |plan: &Plan| site.forwarder.prepare(&Draft { plan: plan.clone(), standby: Vec::new() });
    let written_by = |plan: Plan| {
        let before = site.forwarder.unprepared_blocks();
        site.forwarder.install(plan).expect("a plan");
        site.forwarder.unprepared_blocks() - before
    };

    let three = with(3);
    prepare(&plan(&three, None));
    assert_picks(&site, 0, 1);
    assert_eq!(written_by(plan(&three, None)), 0);
    assert_picks(&site, 1, 3);

    let two = with(2);
    prepare(&plan(&two, Some(&three)));
    assert_eq!(written_by(plan(&three, None)), 0, "a view change meanwhile");
    assert_picks(&site, 2, 3);
    assert_eq!(written_by(plan(&two, Some(&three))), 0);
    let moved: HashSet<_> =
        (3 * SAMPLE..4 * SAMPLE).map(key).filter(|key| pick(key, 2) != pick(key, 3)).collect();
    assert!(!moved.is_empty() && assert_picks(&site, 3, 2) == moved, "only remapped slots raise events");

    let mut failover = plan(&two, Some(&three));
    for (service, earlier) in failover.services.iter_mut().zip(&three) {
        service.earlier = Some(Arc::clone(earlier));
    }
    assert_eq!(written_by(failover), 0, "the earlier blocks are still there");
    assert_eq!(written_by(plan(&two, None)), 0, "the end of the remapping was prepared too");
    assert!(assert_picks(&site, 4, 2).is_empty());

    assert_eq!(written_by(plan(&with(3), None)), SERVICES, "negative control: not prepared");
    assert_picks(&site, 5, 3);
}

#[test]
fn new_service_replicates_every_syn_with_a_single_block() {
    let site = start_pinned(TableLimits { flows: 4096, half_open: 65_536, cached: 1024 }, None);
    site.forwarder.set_next_hops(World::default().next_hops(site.interface));
    let (before, three) = (site.forwarder.unprepared_blocks(), [slots(0, 3)]);
    site.forwarder.install(plan(&three, Some(&[slots(0, 0)]))).expect("a plan");
    assert_eq!(assert_picks(&site, 0, 3).len(), SAMPLE as usize);
    site.forwarder.install(plan(&three, None)).expect("a plan");
    assert!(assert_picks(&site, 1, 3).is_empty(), "the remapping has ended");
    assert_eq!(site.forwarder.unprepared_blocks() - before, 1);
}
