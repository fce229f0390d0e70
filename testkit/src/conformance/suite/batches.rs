//! The operations by which the daemon changes and reads many flows at once.

use std::collections::HashSet;
use std::time::Duration;

use phalanx_flow::{FlowFlags, FlowKey, FlowState, Record};
use phalanx_forwarder::engine::TableLimits;
use phalanx_forwarder::{ScanCursor, Upserted};

use super::{ACK, FLOW, SYN, Start, World, begin, ip, key, one, record};

fn flow(port: u16) -> FlowKey {
    FlowKey::new(6, (ip("10.9.0.2"), port), (ip("192.0.2.1"), 80)).expect("a key")
}

pub(super) fn updates(start: &mut Start<'_>) {
    let mut harness = begin(start, &World::default());
    let forwarder = harness.forwarder();
    let established = Record { update: 1, ..record(flow(1), 1, FlowState::Established) };
    let closing = Record { update: 2, state: FlowState::Closing, idle_ms: 60_000, ..established };
    assert_eq!(forwarder.upsert(&[established]), [Upserted::Applied]);
    forwarder.protect(&[(flow(1), 100, 1)]);
    forwarder.set_stale(&[flow(1)], true);
    assert_eq!(forwarder.upsert(&[closing, established]), [Upserted::Applied, Upserted::Stale]);
    let stored = forwarder.get(&flow(1)).expect("the flow is stored");
    assert_eq!((stored.state, stored.update, stored.flags), (FlowState::Closing, 2, FlowFlags(0)));
    assert!(stored.idle_ms < 30_000, "an update never makes a flow idler");
    assert_eq!(forwarder.counters().flows, 1);

    // The packet path adds a flow. Then a SYN that reuses the closed flow's tuple replaces it by a half-open one.
    one(&mut *harness, SYN);
    one(&mut *harness, ACK);
    assert_eq!(harness.forwarder().counters().flows, 2);
    one(&mut *harness, "ip4 10.9.0.2>192.0.2.1 tcp 1>80 S");
    let forwarder = harness.forwarder();
    assert_eq!(forwarder.counters().flows, 1);
    let half_open = forwarder.half_open();
    assert_eq!(half_open.iter().map(|record| record.key).collect::<Vec<_>>(), [flow(1)]);
    forwarder.upsert(&[Record { state: FlowState::Established, update: 1, ..half_open[0] }]);
    assert_eq!((forwarder.counters().flows, forwarder.half_open().len()), (2, 0));
    assert!(forwarder.remove(&key(FLOW), 0, Duration::ZERO));
    assert_eq!(forwarder.counters().flows, 1);
}

pub(super) fn removal_by_version(start: &mut Start<'_>) {
    let harness = begin(start, &World::default());
    let forwarder = harness.forwarder();
    let closed = |port| Record { update: 2, idle_ms: 10_000, ..record(flow(port), 1, FlowState::Closing) };
    forwarder.upsert(&[1, 2, 3, 4].map(closed));
    let (short, long) = (Duration::from_secs(5), Duration::from_secs(50));
    let removals = [
        ((flow(1), 100, 2), short),
        ((flow(2), 100, 2), long),
        ((flow(3), 100, 1), short),
        ((flow(4), 99, 2), short),
        ((flow(5), 100, 2), short),
    ];
    assert_eq!(forwarder.remove_versions(&removals), [true, false, false, false, false]);
    assert_eq!([1, 2, 3, 4].map(|port| forwarder.get(&flow(port)).is_some()), [false, true, true, true]);
}

pub(super) fn slices_and_excess(start: &mut Start<'_>) {
    let harness = start(World::default().plan(), TableLimits { flows: 20_000, half_open: 64, cached: 64 });
    let forwarder = harness.forwarder();
    let records: Vec<Record> =
        (1..=20_000).map(|port| record(flow(port), 1, FlowState::Established)).collect();
    forwarder.upsert(&records[..10_000]);
    assert_eq!(forwarder.excess(), 0);
    let (mut seen, mut next) = (HashSet::new(), Some(ScanCursor::default()));
    while let Some(cursor) = next {
        let before = seen.len();
        next = forwarder.visit_slice(cursor, &mut |record| _ = seen.insert(record.key));
        assert!(seen.len() - before <= 5_000, "a slice is bounded");
    }
    assert_eq!(seen.len(), 10_000);
    forwarder.upsert(&records[10_000..]);
    assert!(forwarder.excess() > 0);
}

/// The search for room must reach the records that fill the table, whichever address family they have.
pub(super) fn fullest_table(start: &mut Start<'_>) {
    let ipv6 = |port| FlowKey::new(6, (ip("2001:db8:9::2"), port), (ip("2001:db8::1"), 80)).expect("a key");
    for (many, few) in [(ipv6 as fn(u16) -> FlowKey, flow as fn(u16) -> FlowKey), (flow, ipv6)] {
        let harness =
            start(World::default().plan(), TableLimits { flows: 20_000, half_open: 64, cached: 64 });
        let forwarder = harness.forwarder();
        let keys = (1..=10_000).map(many).chain((1..=10).map(few));
        forwarder.upsert(&keys.map(|key| record(key, 1, FlowState::Established)).collect::<Vec<_>>());
        let mut seen = HashSet::new();
        let mut next = Some(ScanCursor::default());
        while let Some(cursor) = next {
            next = forwarder.visit_fullest(cursor, &mut |record| _ = seen.insert(record.key));
        }
        assert!((1..=10_000).map(many).all(|key| seen.contains(&key)));
    }
}
