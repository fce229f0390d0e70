//! Tests that unknown flows use the backends from when a missing member was last reachable.

use phalanx_flow::backend_slots::RankedBackend;

use super::*;

impl Cluster {
    /// Sets the service's usable backends on every member.
    fn use_backends(&mut self, backends: &[u8]) {
        let id = |&last: &u8| BackendId::new([10, 0, 1, last].into(), Method::L2, 0);
        let ranked: Vec<RankedBackend> =
            backends.iter().map(|last| RankedBackend { id: id(last), weight: 100 }).collect();
        for (control, _) in self.members.values_mut() {
            control.set_usable(self.now, std::slice::from_ref(&ranked));
        }
        self.deliver();
    }

    /// Whether member 1 hashes unknown flows with an earlier slot table.
    fn uses_earlier_slots(&self) -> bool {
        self.members[&1].0.planner().plan().services[0].earlier.is_some()
    }
}

fn cluster() -> Cluster {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    cluster.see(&[1, 2, 3], &[], 1, None);
    cluster.use_backends(&[1, 2]);
    cluster.pass(LINGER + 4 * TICK);
    cluster
}

#[test]
fn backend_changes_do_not_remap_the_flows_of_a_missing_member() {
    let mut cluster = cluster();
    cluster.use_backends(&[2, 3]);
    assert!(!cluster.uses_earlier_slots(), "negative control: no member is missing");
    cluster.pass(Duration::from_secs(20));
    cluster.suspect(3, true);
    assert!(!cluster.uses_earlier_slots(), "nothing has changed since it was last reachable");
    cluster.use_backends(&[1, 3]);
    assert!(cluster.uses_earlier_slots());
    // The missing member is confirmed down, and the others take over its rows.
    cluster.see(&[1, 2], &[], 2, None);
    assert!(cluster.uses_earlier_slots());
    cluster.pass(Duration::from_secs(9));
    assert!(cluster.uses_earlier_slots());
    cluster.pass(Duration::from_secs(2));
    assert!(!cluster.uses_earlier_slots());
}

#[test]
fn member_lost_without_a_suspicion_counts_as_missing() {
    let mut cluster = cluster();
    cluster.use_backends(&[2, 3]);
    cluster.see(&[1, 2], &[], 2, None);
    assert!(cluster.uses_earlier_slots());
}

#[test]
fn each_suspicion_is_new_for_half_a_second() {
    let mut cluster = cluster();
    let is_new = |cluster: &Cluster| cluster.forwarder(1).engine().plan().plan.has_new_suspect;
    assert!(!is_new(&cluster));
    for _ in 0..2 {
        cluster.suspect(3, true);
        assert!(is_new(&cluster));
        cluster.pass(TICK);
        cluster.suspect(3, true);
        assert!(!is_new(&cluster));
        cluster.suspect(3, false);
    }
}
