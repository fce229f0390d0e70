//! Tests of when a handover ends.

use phalanx_flow::{FlowEvent, FlowEventKind};

use super::*;

#[test]
fn stalled_stream_to_a_holder_extends_the_handover() {
    for cut in [vec![(1, 2)], Vec::new()] {
        let mut cluster = Cluster::new(&[1, 2]);
        cluster.see(&[1, 2], &[], 1, None);
        cluster.pass(LINGER - 2 * TICK);
        cluster.cut = cut;
        let event = FlowEvent::new(FlowEventKind::Changed, record(0));
        cluster.members.get_mut(&1).expect("the member exists").0.handle_flow_event(cluster.now, event);
        cluster.pass(4 * TICK);
        assert_eq!(cluster.members[&1].0.in_handover(), !cluster.cut.is_empty());
        cluster.pass(Duration::from_secs(10));
        assert!(!cluster.members[&1].0.in_handover());
    }
}
