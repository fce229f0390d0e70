//! The history of recent changes, which `/v1/changes` serves.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::SystemTime;

use phalanx_admin::{Change, ChangeLevel};

/// The number of changes kept: a few for every member and backend of a large site, in some tens of kilobytes.
const KEPT: usize = 200;

/// The latest changes that this member saw. Clones share the same list.
#[derive(Clone, Debug, Default)]
pub struct History(Arc<Mutex<VecDeque<Change>>>);

impl History {
    /// Records a change with the current time.
    pub fn add(&self, level: ChangeLevel, text: &str) {
        let at = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let mut changes = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let number = changes.back().map_or(1, |last| last.number + 1);
        if changes.len() == KEPT {
            changes.pop_front();
        }
        changes.push_back(Change { number, at_ms: at.as_millis() as u64, level, text: text.to_owned() });
    }

    /// The recent changes that the history still holds, oldest first.
    pub fn latest(&self) -> Vec<Change> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).iter().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_keeps_the_latest_changes_and_their_numbers() {
        let history = History::default();
        assert_eq!(history.latest(), []);
        for number in 1..=KEPT + 3 {
            history.clone().add(ChangeLevel::Info, &format!("change {number}"));
        }
        let kept = history.latest();
        assert_eq!(kept.len(), KEPT);
        assert_eq!((kept[0].number, kept[0].text.as_str()), (4, "change 4"));
        assert_eq!(kept[KEPT - 1].number, KEPT as u64 + 3);
        assert!(kept.is_sorted_by_key(|change| change.number) && kept[0].at_ms > 0);
    }
}
