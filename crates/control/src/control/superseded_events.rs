//! Finds the events of a batch that a later one makes needless. A short connection raises up to four within a millisecond,
//! and only its last record has to be replicated and scheduled for removal.

use phalanx_flow::{FlowEvent, FlowEventKind, FlowFlags};
use phalanx_replication::FlowMap;

/// Returns for each event whether a later one has a newer record of the same connection, which is sure to be replicated.
pub(super) fn find_superseded(events: &[FlowEvent]) -> Vec<bool> {
    let mut superseded = vec![false; events.len()];
    let mut latest = FlowMap::with_capacity_and_hasher(events.len(), Default::default());
    for (position, event) in events.iter().enumerate().filter(|(_, event)| is_plain_update(event)) {
        let record = &event.record;
        let Some(previous) = latest.insert(record.key, position) else { continue };
        let earlier = &events[previous].record;
        superseded[previous] = earlier.created_at == record.created_at
            && earlier.update < record.update
            && record.handshake().is_complete();
    }
    superseded
}

/// Whether the event only has its record replicated. Other events start a timer or make the daemon change the record,
/// so they cannot be skipped.
const fn is_plain_update(event: &FlowEvent) -> bool {
    matches!(event.kind, FlowEventKind::New | FlowEventKind::Changed)
        && event.record.created_at != 0
        && !event.record.flags.has(FlowFlags::YOUNG)
        && !event.record.flags.has(FlowFlags::RECOVERED)
}

#[cfg(test)]
mod tests {
    use phalanx_flow::FlowEventKind::{Changed, Moved, New};
    use phalanx_flow::FlowState::{Closing, Established, HalfOpen, Reset};
    use phalanx_flow::{BackendId, FlowKey, FlowState, Method, Record};

    use super::*;

    fn event(kind: FlowEventKind, state: FlowState, update: u32) -> FlowEvent {
        let backend = BackendId::new([10, 0, 1, 1].into(), Method::Snat, 80);
        let flags = FlowFlags::default();
        FlowEvent::new(
            kind,
            Record {
                key: FlowKey::NONE,
                backend,
                created_at: 17,
                update,
                state,
                flags,
                idle_ms: 0,
                block: 0,
            },
        )
    }

    #[test]
    fn only_a_newer_replicated_record_of_the_same_connection_supersedes_an_event() {
        let syn = event(New, HalfOpen, 0);
        let established = event(Changed, Established, 2);
        let closing = event(Changed, Closing, 3);
        let closing_with = |change: fn(&mut Record)| {
            let mut event = closing;
            change(&mut event.record);
            event
        };
        assert_eq!(
            find_superseded(&[syn, established, closing, event(Changed, Reset, 4)]),
            [true, true, true, false]
        );
        for (name, events) in [
            ("out of order", [closing, established]),
            ("an unanswered SYN is reset", [syn, event(Changed, Reset, 1)]),
            ("a move notifies further members", [event(Moved, HalfOpen, 0), established]),
            ("another flow", [established, closing_with(|record| record.key.source_port = [0, 1])]),
            ("the tuple's next connection", [established, closing_with(|record| record.created_at += 16)]),
            (
                "a young flow",
                [established, closing_with(|record| record.flags = FlowFlags(FlowFlags::YOUNG))],
            ),
        ] {
            assert_eq!(find_superseded(&events), [false, false], "{name}");
        }
    }
}
