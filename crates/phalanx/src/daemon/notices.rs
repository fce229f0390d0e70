//! The member's current problems, as messages for the operator. Any driver can set and clear them.
//!
//! A notice is logged once when it is set and once when it is cleared. While it is set, `/v1/members` lists it as a
//! warning. A notice that the member cannot serve also makes `/healthz` return 503.

use std::collections::BTreeMap;
use std::sync::Arc;

use arc_swap::ArcSwap;
use phalanx_admin::ChangeLevel;

use super::history::History;

/// The severity of a notice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Severity {
    /// The member works, but the operator should fix something.
    Warning,
    /// The member cannot serve, so routers must use another one.
    NotReady,
}

/// The active notices, shared by all drivers. Reads are lock-free.
#[derive(Clone, Debug, Default)]
pub struct Notices {
    active: Arc<ArcSwap<BTreeMap<String, (Severity, String)>>>,
    history: History,
}

impl Notices {
    /// Sets the notice for `topic` (such as `"interface eth0"`), replacing any previous one.
    pub fn set(&self, topic: &str, severity: Severity, message: &str) {
        let notice = (severity, message.to_owned());
        if self.active.load().get(topic) == Some(&notice) {
            return;
        }
        self.active.rcu(|notices| {
            let mut notices = BTreeMap::clone(notices);
            notices.insert(topic.to_owned(), notice.clone());
            notices
        });
        match severity {
            Severity::Warning => tracing::warn!("{message}"),
            Severity::NotReady => tracing::error!("not ready: {message}"),
        }
        let level = if severity == Severity::Warning { ChangeLevel::Warning } else { ChangeLevel::Error };
        self.history.add(level, message);
    }

    /// Clears the notice for `topic`, if there is one.
    pub fn clear(&self, topic: &str) {
        if let Some(message) = self.remove(topic) {
            tracing::info!("no longer so: {message}");
            self.history.add(ChangeLevel::Info, &format!("no longer so: {message}"));
        }
    }

    /// Clears the notice for `topic`, and logs `message` instead of the default text. Returns true if there was a notice.
    pub fn resolve(&self, topic: &str, message: &str) -> bool {
        let was_set = self.remove(topic).is_some();
        if was_set {
            tracing::info!("{message}");
            self.history.add(ChangeLevel::Info, message);
        }
        was_set
    }

    fn remove(&self, topic: &str) -> Option<String> {
        if !self.active.load().contains_key(topic) {
            return None;
        }
        let before = self.active.rcu(|notices| {
            let mut notices = BTreeMap::clone(notices);
            notices.remove(topic);
            notices
        });
        before.get(topic).map(|(_, message)| message.clone())
    }

    /// The history of notices and other changes.
    pub const fn history(&self) -> &History {
        &self.history
    }

    /// Returns the active messages of one severity, ordered by topic.
    pub fn of(&self, severity: Severity) -> Vec<String> {
        let all = self.active.load();
        all.values().filter(|(own, _)| *own == severity).map(|(_, message)| message.clone()).collect()
    }

    /// Returns true if a notice other than `topic` makes the member not ready.
    pub fn is_unready_except(&self, topic: &str) -> bool {
        self.active.load().iter().any(|(own, (severity, _))| *severity == Severity::NotReady && own != topic)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn topic_has_one_message_until_it_is_cleared() {
        let notices = Notices::default();
        notices.set("interface eth0", Severity::NotReady, "eth0 is gone");
        notices.set("interface eth1", Severity::Warning, "eth1 merges packets");
        notices.clone().set("interface eth0", Severity::NotReady, "eth0 is down");
        assert_eq!(notices.of(Severity::NotReady), ["eth0 is down"]);
        assert_eq!(notices.of(Severity::Warning), ["eth1 merges packets"]);
        assert!(notices.is_unready_except("interface eth1") && !notices.is_unready_except("interface eth0"));
        assert!(
            notices.resolve("interface eth0", "eth0 is back") && !notices.resolve("interface eth0", "again")
        );
        notices.clear("nothing was said of this");
        assert_eq!(notices.of(Severity::NotReady), [""; 0]);
    }
}
