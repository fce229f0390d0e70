//! During a SYN flood the program skips the flow tables for tuples that its filter rules out. It must still find every
//! record, whoever wrote it and whenever.

use super::*;

/// The number of connections in each group.
const GROUP: u32 = 100;

/// Stores records for four groups of connections, each in another way.
fn store(site: &VethForwarder, first: u32) {
    let group = |index: u32| first + index * GROUP..first + (index + 1) * GROUP;
    // The program writes these, for a packet and for the daemon.
    site.forwarder.upsert(&group(0).map(half_open).collect::<Vec<_>>());
    site.process(group(0).map(ack));
    site.forwarder.upsert(&records(group(1)));
    // The daemon writes these itself.
    site.forwarder.upsert(&group(2).map(half_open).collect::<Vec<_>>());
    let newer = |record: Record| Record { update: record.update + 1, ..record };
    site.forwarder.upsert(&records(group(2)).into_iter().map(newer).collect::<Vec<_>>());
    site.forwarder.upsert_cache(&records(group(3)));
}

/// Returns the number of these connections whose SYN is forwarded without a record.
fn unrecorded(site: &VethForwarder, numbers: Range<u32>) -> u64 {
    // The guard may have ended on a slow machine.
    site.open(50_000..50_200);
    let before = site.forwarder.counters().syns_unrecorded;
    site.open(numbers);
    site.forwarder.counters().syns_unrecorded - before
}

fn wait_for_filter(site: &VethForwarder, is_on: bool, meanwhile: impl Fn()) {
    let start = Instant::now();
    while site.forwarder.has_tuple_filter() != is_on {
        assert!(start.elapsed() < Duration::from_secs(20), "the filter's state is not {is_on}");
        meanwhile();
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn syn_in_a_flood_meets_records_from_before_and_after_the_filter_was_built() {
    let site = start(TableLimits { flows: 16_384, half_open: 16_384, cached: 4096 });
    site.forwarder.set_next_hops(World::default().next_hops(site.interface));
    store(&site, 0);
    events(&site.forwarder);
    assert!(!site.forwarder.has_tuple_filter(), "there is no flood");

    site.forwarder.set_syn_flood_rate(1);
    wait_for_filter(&site, true, || {
        site.open(50_000..50_200);
        events(&site.forwarder);
    });
    store(&site, 4 * GROUP);
    for group in 0..8 {
        assert_eq!(unrecorded(&site, group * GROUP..(group + 1) * GROUP), 0, "group {group}");
    }
    assert!(unrecorded(&site, 8 * GROUP..9 * GROUP) > u64::from(GROUP / 2), "control: unknown tuples");
    assert!(site.forwarder.has_tuple_filter());

    site.forwarder.set_syn_flood_rate(0);
    wait_for_filter(&site, false, || ());
}
