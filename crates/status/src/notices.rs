//! The member's current problems, as messages for the operator. Any driver can set and clear them.
//!
//! A notice is logged once when it is set and once when it is cleared. While it is set, `/v1/members` lists it as a
//! warning. A notice that the member cannot serve also makes `/healthz` return 503.

use std::collections::BTreeMap;
use std::sync::Arc;

use arc_swap::ArcSwap;
use phalanx_admin::ChangeLevel;

use super::change_history::History;

/// The severity of a notice, which is a current problem reported to the operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Severity {
    /// The member works, but the operator should fix something.
    Warning,
    /// The member cannot serve, so routers must use another one.
    NotReady,
}

/// Sets a notice, and logs it unless it was already set with the same detail.
///
/// The arguments are those of [`Notices::set`], followed by further `tracing` fields. The summary is the log message, and
/// the detail becomes the field `detail`.
#[macro_export]
macro_rules! notice {
    ($notices:expr, $topic:expr, $severity:expr, $summary:expr, $detail:expr $(, $($fields:tt)+)?) => {{
        let (severity, summary): ($crate::Severity, &'static str) = ($severity, $summary);
        let detail: &str = $detail;
        if $notices.set($topic, severity, summary, detail) {
            match severity {
                $crate::Severity::Warning => ::tracing::warn!($($($fields)+,)? detail, "{summary}"),
                $crate::Severity::NotReady => ::tracing::error!($($($fields)+,)? ready = false, detail, "{summary}"),
            }
        }
    }};
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Notice {
    severity: Severity,
    summary: &'static str,
    detail: String,
}

/// The member's current problems, as messages for the operator. All tasks share them, and reads are lock-free.
#[derive(Clone, Debug, Default)]
pub struct Notices {
    active: Arc<ArcSwap<BTreeMap<String, Notice>>>,
    history: History,
}

impl Notices {
    /// Sets the notice for `topic` (such as `"interface eth0"`), and returns true if that is a change. Use [`notice!`],
    /// which also logs it.
    ///
    /// `summary` names the kind of problem in a few fixed words. `detail` is the sentence that the admin API shows: it
    /// gives the cause and the remedy.
    #[must_use = "a changed notice must be logged"]
    pub fn set(&self, topic: &str, severity: Severity, summary: &'static str, detail: &str) -> bool {
        let notice = Notice { severity, summary, detail: detail.to_owned() };
        if self.active.load().get(topic) == Some(&notice) {
            return false;
        }
        self.active.rcu(|notices| {
            let mut notices = BTreeMap::clone(notices);
            notices.insert(topic.to_owned(), notice.clone());
            notices
        });
        let level = if severity == Severity::Warning { ChangeLevel::Warning } else { ChangeLevel::Error };
        self.history.add(level, detail);
        true
    }

    /// Clears the notice for `topic`, if there is one, and logs "problem resolved".
    pub fn clear(&self, topic: &str) {
        if let Some(Notice { summary, .. }) = self.remove(topic) {
            tracing::info!(problem = summary, subject = topic, "problem resolved");
            self.history.add(ChangeLevel::Info, &format!("resolved: {summary} ({topic})"));
        }
    }

    /// Clears the notice for `topic`, and adds `text` to the history. Returns true if there was a notice, in which case
    /// the caller logs its own event.
    #[must_use = "a resolved notice must be logged"]
    pub fn resolve(&self, topic: &str, text: &str) -> bool {
        let was_set = self.remove(topic).is_some();
        if was_set {
            self.history.add(ChangeLevel::Info, text);
        }
        was_set
    }

    fn remove(&self, topic: &str) -> Option<Notice> {
        if !self.active.load().contains_key(topic) {
            return None;
        }
        let before = self.active.rcu(|notices| {
            let mut notices = BTreeMap::clone(notices);
            notices.remove(topic);
            notices
        });
        before.get(topic).cloned()
    }

    /// The history of notices and other changes.
    pub const fn history(&self) -> &History {
        &self.history
    }

    /// Returns the active messages of one severity, ordered by topic.
    pub fn of(&self, severity: Severity) -> Vec<String> {
        let all = self.active.load();
        all.values()
            .filter(|notice| notice.severity == severity)
            .map(|notice| notice.detail.clone())
            .collect()
    }

    /// Returns true if a notice other than `topic` makes the member not ready.
    pub fn is_unready_except(&self, topic: &str) -> bool {
        self.active.load().iter().any(|(own, notice)| notice.severity == Severity::NotReady && own != topic)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn macro_sets_a_notice() {
        let (notices, name) = (Notices::default(), "eth0");
        let detail = format!("interface {name} is down: check its cable");
        notice!(notices, "interface eth0", Severity::NotReady, "interface down", &detail, interface = name);
        assert_eq!(notices.of(Severity::NotReady), [detail]);
    }

    #[test]
    fn topic_has_one_message_until_it_is_cleared() {
        let notices = Notices::default();
        assert!(notices.set("interface eth0", Severity::NotReady, "interface missing", "eth0 is gone"));
        assert!(notices.set("interface eth1", Severity::Warning, "LRO is on", "eth1 merges packets"));
        let set_down =
            || notices.clone().set("interface eth0", Severity::NotReady, "interface down", "eth0 is down");
        assert!(set_down() && !set_down(), "only a change is logged");
        assert_eq!(notices.of(Severity::NotReady), ["eth0 is down"]);
        assert_eq!(notices.of(Severity::Warning), ["eth1 merges packets"]);
        assert!(notices.is_unready_except("interface eth1") && !notices.is_unready_except("interface eth0"));
        assert!(
            notices.resolve("interface eth0", "eth0 is back") && !notices.resolve("interface eth0", "again")
        );
        notices.clear("unknown topic");
        assert_eq!(notices.of(Severity::NotReady), [""; 0]);
    }
}
