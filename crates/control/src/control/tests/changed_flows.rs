//! Tests that a member lists every change of its main flow table.

use super::*;

/// The state of each flow in the main flow table, and whether it is dormant.
type States = BTreeMap<FlowKey, (FlowState, bool)>;

fn states(cluster: &Cluster, id: u32) -> States {
    let mut states = States::new();
    cluster.forwarder(id).visit(&RowSet::All, &mut |record| {
        if record.state != FlowState::HalfOpen {
            states.insert(record.key, (record.state, record.is_dormant()));
        }
    });
    states
}

/// Runs `step`, and returns the number of records that it has changed on all members. Each must be in its member's list.
fn listed_changes(cluster: &mut Cluster, step: impl FnOnce(&mut Cluster)) -> usize {
    let ids = [1, 2, 3];
    let before = ids.map(|id| states(cluster, id));
    for id in ids {
        cluster.members[&id].0.changed_flows().restart(usize::MAX);
    }
    step(cluster);
    let mut count = 0;
    for (id, before) in ids.into_iter().zip(before) {
        let listed = cluster.members[&id].0.changed_flows().restart(0).expect("a complete list");
        let after = states(cluster, id);
        for key in (0..FLOWS).map(key).filter(|key| before.get(key) != after.get(key)) {
            assert!(
                listed.contains(&key),
                "member {id}: {:?} became {:?}",
                before.get(&key),
                after.get(&key)
            );
            count += 1;
        }
    }
    count
}

#[test]
fn every_change_in_the_life_of_a_connection_is_listed_on_both_holders() {
    let idle = Duration::from_secs(30);
    let settings = ServiceSettings { idle, dormant: Duration::from_secs(3_600), ..service().settings };
    let mut cluster = Cluster::of_three(&[Service { settings, ..service() }]);
    // The segments that each flow sends, and the time that then passes.
    for (segments, time) in [
        (&["S", "A"][..], TICK),
        (&[][..], 2 * idle),
        (&["A"][..], TICK),
        (&["FA"][..], TICK),
        (&[][..], 2 * LINGER),
    ] {
        let changes = listed_changes(&mut cluster, |cluster| {
            for n in 0..FLOWS {
                for flags in segments {
                    cluster.send(cluster.holders(n)[0], n, flags);
                }
            }
            cluster.pass(time);
        });
        assert_eq!(changes, 2 * usize::from(FLOWS), "{segments:?} and {time:?}");
    }
}
