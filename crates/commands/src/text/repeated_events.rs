//! Leaves out the events that repeat another, so that a backend's failure has one line and its end another.
//! So have a cut between sites and its heal.
//!
//! Members record both under the kinds `backend` and `problem`, because clients of the API select events by kind.
//! `admin-server/page/events.js` has the same rule.

use phalanx_admin::{ChangeLevel, Code, Event, EventKind};

/// A problem and a summary follow the change of health within this time.
const FOLLOWS_WITHIN_MS: u64 = 10_000;

/// Returns the events, which are sorted by time, without the repetitions.
pub(super) fn without_repetitions(events: &[Event]) -> impl Iterator<Item = &Event> {
    let is_repeated = |at: usize| {
        let event = &events[at];
        let Some(own) = detail(event) else { return false };
        let is_near = |other: &&Event| other.at_ms.abs_diff(event.at_ms) <= FOLLOWS_WITHIN_MS;
        let is_related = |other: &&Event| other.subject == event.subject && detail(other).is_some();
        let is_same_change =
            |other: &&Event| (other.level == ChangeLevel::Info) == (event.level == ChangeLevel::Info);
        let earlier =
            events[..at].iter().rev().take_while(is_near).filter(is_related).take_while(is_same_change);
        let later = events[at + 1..].iter().take_while(is_near).filter(is_related).take_while(is_same_change);
        earlier.chain(later).any(|other| detail(other) > Some(own))
    };
    let is_explained = |event: &Event| {
        event.unreachable_site.is_some()
            && events.iter().any(|other| other.subject.site == event.unreachable_site)
    };
    events
        .iter()
        .enumerate()
        .filter(move |(at, event)| !is_repeated(*at) && !is_explained(event))
        .map(|(_, event)| event)
}

/// Ranks the events of a backend's health by how much they say. Returns `None` for all others.
fn detail(event: &Event) -> Option<u8> {
    match event.kind {
        EventKind::Problem if event.code.as_deref() == Some(Code::BackendUnhealthy.name()) => Some(0),
        EventKind::Backend if event.summary.is_none() => Some(1),
        EventKind::Backend => Some(2),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use phalanx_admin::{EventSummary, Subject};

    use super::*;

    /// `f` is a failure and `F` its problem. `h` is a recovery, `H` the problem's end, and `s` the summary. `o` is
    /// another backend's failure, and `.` takes a minute.
    fn events(letters: &str) -> Vec<Event> {
        let mut at_ms = 0;
        let event = |letter: char| {
            at_ms += if letter == '.' { 60_000 } else { 500 };
            let is_problem = letter.is_uppercase();
            Event {
                at_ms,
                kind: if is_problem { EventKind::Problem } else { EventKind::Backend },
                level: if "fFo".contains(letter) { ChangeLevel::Warning } else { ChangeLevel::Info },
                seen_by: vec![1],
                subject: Subject::host([10, 0, 1, if "o.".contains(letter) { 22 } else { 21 }].into()),
                code: is_problem.then(|| "backend_unhealthy".to_owned()),
                severity: None,
                unreachable_site: None,
                text: letter.to_string(),
                summary: (letter == 's').then(EventSummary::default),
            }
        };
        letters.chars().map(event).collect()
    }

    #[test]
    fn each_change_of_health_keeps_one_event() {
        for (recorded, shown) in [
            ("fF.hHs", "f.s"),
            ("FofhHs", "ofs"),
            ("fFhfhHs", "fhfs"),
            ("FH", "FH"),
            ("oF", "oF"),
            ("f.F", "f.F"),
        ] {
            let kept: String = without_repetitions(&events(recorded)).map(|event| &*event.text).collect();
            assert_eq!(kept, shown, "{recorded}");
        }
    }
}
