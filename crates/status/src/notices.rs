//! The member's current problems. Any driver can set and clear them.
//!
//! A notice is logged once when it is set and once when it is cleared. While it is set, every member lists it as a
//! problem. A notice that the member cannot serve also makes `/healthz` return 503.

use std::collections::BTreeMap;
use std::sync::Arc;

use arc_swap::ArcSwap;
use phalanx_admin::{ChangeLevel, ClusterProblem, Code, Event, EventKind, Subject};
use phalanx_flow::MemberId;
use phalanx_forwarder::engine::wall_ms;

use crate::history::{History, event};
use crate::problems::problem;

/// What a notice means for its member's readiness.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Severity {
    /// The member works, but the operator should fix something.
    Warning,
    /// The member cannot serve, so routers must use another one.
    NotReady,
}

/// A notice's code and subject. A [`Code`] alone is about this member, and `(code, subject)` about something else.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct About(Code, Subject);

impl From<Code> for About {
    fn from(code: Code) -> Self {
        Self(code, Subject::default())
    }
}

impl From<(Code, Subject)> for About {
    fn from((code, subject): (Code, Subject)) -> Self {
        Self(code, subject)
    }
}

/// Sets a notice, and logs it unless it was already set with the same detail.
///
/// The arguments are those of [`Notices::set`], followed by further `tracing` fields. The summary is the log message, and
/// the detail becomes the field `detail`.
#[macro_export]
macro_rules! notice {
    ($notices:expr, $topic:expr, $about:expr, $severity:expr, $summary:expr, $detail:expr $(, $($fields:tt)+)?) => {{
        let (severity, summary): ($crate::Severity, &'static str) = ($severity, $summary);
        let detail: &str = $detail;
        if let Some(code) = $notices.set($topic, $about, severity, summary, detail) {
            match severity {
                $crate::Severity::Warning => ::tracing::warn!($($($fields)+,)? code, detail, "{summary}"),
                $crate::Severity::NotReady => ::tracing::error!($($($fields)+,)? ready = false, code, detail, "{summary}"),
            }
        }
    }};
}

#[derive(Clone, Debug)]
struct Notice {
    about: About,
    severity: Severity,
    summary: &'static str,
    detail: String,
    since_ms: u64,
}

/// The member's current problems. All tasks share them, and reads are lock-free.
#[derive(Clone, Debug, Default)]
pub struct Notices {
    active: Arc<ArcSwap<BTreeMap<String, Arc<Notice>>>>,
    history: History,
}

impl Notices {
    /// Sets the notice for `topic` (such as `"interface eth0"`), and returns its code if that is a change. Use
    /// [`notice!`], which also logs it.
    ///
    /// `summary` names the kind of problem in a few fixed words. `detail` is the sentence that the admin API shows: it
    /// gives the cause and the remedy. Members that report the same sentence are listed together, so it should not contain
    /// figures that change.
    #[must_use = "a changed notice must be logged"]
    pub fn set(
        &self,
        topic: &str,
        about: impl Into<About>,
        severity: Severity,
        summary: &'static str,
        detail: &str,
    ) -> Option<&'static str> {
        let about: About = about.into();
        let before = self.active.load().get(topic).filter(|before| before.about == about).cloned();
        if before.as_ref().is_some_and(|before| (before.severity, &*before.detail) == (severity, detail)) {
            return None;
        }
        let since_ms = before.map_or_else(wall_ms, |before| before.since_ms);
        let notice = Arc::new(Notice { about, severity, summary, detail: detail.to_owned(), since_ms });
        self.active.rcu(|notices| {
            let mut notices = BTreeMap::clone(notices);
            notices.insert(topic.to_owned(), Arc::clone(&notice));
            notices
        });
        let level = if severity == Severity::Warning { ChangeLevel::Warning } else { ChangeLevel::Error };
        self.record(&notice, level, detail);
        Some(notice.about.0.name())
    }

    /// Clears the notice for `topic`, if there is one, and logs "problem resolved".
    pub fn clear(&self, topic: &str) {
        if let Some(notice) = self.remove(topic) {
            let (summary, code) = (notice.summary, notice.about.0.name());
            tracing::info!(problem = summary, subject = topic, code, "problem resolved");
            self.record(&notice, ChangeLevel::Info, &format!("resolved: {summary} ({topic})"));
        }
    }

    /// Clears the notice for `topic`, and adds `text` to the history. Returns true if there was a notice, in which case
    /// the caller logs its own event.
    #[must_use = "a resolved notice must be logged"]
    pub fn resolve(&self, topic: &str, text: &str) -> bool {
        self.remove(topic).inspect(|notice| self.record(notice, ChangeLevel::Info, text)).is_some()
    }

    fn remove(&self, topic: &str) -> Option<Arc<Notice>> {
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

    fn record(&self, Notice { about: About(code, subject), .. }: &Notice, level: ChangeLevel, text: &str) {
        let (code, subject) = (Some(code.name().to_owned()), subject.clone());
        self.history.record(Event { code, subject, ..event(EventKind::Problem, level, text) });
    }

    /// The history of notices and other events.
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

    /// Returns the notices as the problems of member `local`.
    pub fn problems(&self, local: MemberId) -> Vec<ClusterProblem> {
        let convert = |notice: &Arc<Notice>| {
            let About(code, subject) = notice.about.clone();
            let mut problem = problem(local, code, subject, notice.detail.clone(), notice.since_ms);
            if notice.severity == Severity::NotReady {
                problem.severity = phalanx_admin::ProblemSeverity::Critical;
            }
            problem
        };
        self.active.load().values().map(convert).collect()
    }

    /// Returns true if a notice other than `topic` makes the member not ready.
    pub fn is_unready_except(&self, topic: &str) -> bool {
        self.active.load().iter().any(|(own, notice)| notice.severity == Severity::NotReady && own != topic)
    }
}

#[cfg(test)]
mod tests {
    use phalanx_admin::ProblemSeverity;

    use super::*;

    #[test]
    fn notice_is_a_problem_that_keeps_its_start_while_its_detail_changes() {
        let notices = Notices::default();
        let set = |severity, detail| {
            let about = (Code::InterfaceUnavailable, Subject::interface("eth0"));
            notice!(notices, "interface eth0", about, severity, "interface down", detail, interface = "eth0");
            notices.problems(MemberId(7)).remove(0)
        };
        let first = set(Severity::Warning, "eth0 has no carrier");
        std::thread::sleep(std::time::Duration::from_millis(2));
        let second = set(Severity::NotReady, "eth0 is down");
        assert_eq!((&*first.code, &first.seen_by[..]), ("interface_unavailable", &[7][..]));
        assert_eq!([first.severity, second.severity], [ProblemSeverity::Warning, ProblemSeverity::Critical]);
        assert_eq!((second.since_ms, &*second.detail), (first.since_ms, "eth0 is down"));
    }

    #[test]
    fn topic_has_one_message_until_it_is_cleared() {
        let notices = Notices::default();
        let set = |topic, severity, detail| {
            notices.clone().set(topic, Code::InterfaceUnavailable, severity, "summary", detail).is_some()
        };
        assert!(set("interface eth0", Severity::NotReady, "eth0 is gone"));
        assert!(set("interface eth1", Severity::Warning, "eth1 merges packets"));
        let set_down = || set("interface eth0", Severity::NotReady, "eth0 is down");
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
