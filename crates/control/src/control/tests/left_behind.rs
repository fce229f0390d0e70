//! When a backend that flows name and no configuration does counts as gone.

use phalanx_flow::key::UDP;

use super::*;
use crate::control::left_behind::{AFTER_CHANGE, LOST_LIST};

#[test]
fn the_list_of_a_member_that_is_lost_counts_for_a_while() {
    for (list, counts_for) in [(Digest(7), LOST_LIST), (Metadata::default().backends, AFTER_CHANGE)] {
        let mut site = Site::new(&[1, 2]);
        site.see(&[1, 2], &[], 1, None);
        let (control, _) = site.members.get_mut(&1).expect("there");
        control.set_services(&[Service { protocol: UDP, ..service() }]);
        let mut view = View::clone(control.view());
        view.members[1].metadata = Arc::new(Metadata { weight: 100, backends: list, ..Metadata::default() });
        site.show(view);
        let backend = BackendId::new([10, 0, 1, 2].into(), Method::IpIp, 0);
        let flow = Record { key: FlowKey { protocol: UDP, ..key(0) }, backend, ..record(0) };
        let (control, _) = site.members.get_mut(&1).expect("there");
        phalanx_replication::Flows::upsert(&mut control.with_flows(site.now).1, &[flow]);
        site.members.remove(&2);
        site.cut.push((1, 2));
        site.see(&[1], &[], 2, None);
        let gone = |site: &Site| site.members[&1].0.planner().plan().services[0].failed.len();
        site.pass(counts_for - TICK);
        assert_eq!(gone(&site), 0, "{list:?}");
        site.pass(2 * TICK);
        assert_eq!(gone(&site), 1, "{list:?}");
    }
}
