//! When the handover window closes.

use phalanx_flow::{FlowEvent, FlowEventKind};

use super::*;

#[test]
fn a_window_stays_open_for_a_while_if_the_stream_to_another_holder_stands_still() {
    for cut in [vec![(1, 2)], Vec::new()] {
        let mut site = Site::new(&[1, 2]);
        site.see(&[1, 2], &[], 1, None);
        site.pass(LINGER - 2 * TICK);
        site.cut = cut;
        let event = FlowEvent::new(FlowEventKind::Changed, record(0));
        site.members.get_mut(&1).expect("there").0.tell(site.now, event);
        site.pass(4 * TICK);
        assert_eq!(site.members[&1].0.window_open(), !site.cut.is_empty());
        site.pass(Duration::from_secs(10));
        assert!(!site.members[&1].0.window_open());
    }
}
