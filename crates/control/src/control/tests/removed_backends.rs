//! Tests of when UDP flows are evicted from a backend that no configuration lists.

use phalanx_flow::key::UDP;

use super::*;
use crate::control::removed_backends::{AFTER_CHANGE, LOST_LIST_LIFETIME};

#[test]
fn backend_list_of_a_lost_member_stays_valid_for_a_while() {
    for (list, counts_for) in [(Digest(7), LOST_LIST_LIFETIME), (Metadata::default().backends, AFTER_CHANGE)]
    {
        let mut cluster = Cluster::new(&[1, 2]);
        cluster.see(&[1, 2], &[], 1, None);
        let (control, _) = cluster.members.get_mut(&1).expect("the member exists");
        control.set_services(&[Service {
            settings: ServiceSettings { protocol: UDP, ..service().settings },
            ..service()
        }]);
        let mut view = View::clone(control.view());
        view.members[1].metadata = Arc::new(Metadata { weight: 100, backends: list, ..Metadata::default() });
        cluster.show(view);
        let backend = BackendId::new([10, 0, 1, 2].into(), Method::IpIp, 0);
        let flow = Record { key: FlowKey { protocol: UDP, ..key(0) }, backend, ..record(0) };
        let (control, _) = cluster.members.get_mut(&1).expect("the member exists");
        phalanx_replication::Flows::upsert(&mut control.with_flows(cluster.now).1, &[flow]);
        cluster.members.remove(&2);
        cluster.cut.push((1, 2));
        cluster.see(&[1], &[], 2, None);
        let gone = |cluster: &Cluster| cluster.members[&1].0.planner().plan().services[0].evicted.len();
        cluster.pass(counts_for - TICK);
        assert_eq!(gone(&cluster), 0, "{list:?}");
        cluster.pass(2 * TICK);
        assert_eq!(gone(&cluster), 1, "{list:?}");
    }
}
