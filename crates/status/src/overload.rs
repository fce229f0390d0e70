//! Warns while replication lags behind the traffic.

use std::time::{Duration, Instant};

use crate::hold_down::HoldDown;
use crate::{Code, Notices, Severity, notice};

/// The warning stays for this long after the last backlog, so that a member at its limit does not flap.
const BEHIND_FOR: Duration = Duration::from_secs(1);

/// A shorter backlog is not reported. Each failover and each join causes one.
const REPORT_AFTER: Duration = Duration::from_secs(3);

const TOPIC: &str = "replication backlog";

/// Turns samples of the replication backlog into one notice.
#[derive(Debug, Default)]
pub struct OverloadMonitor {
    behind: HoldDown,
    /// Since when replication has been behind although all peers respond.
    overloaded_since: Option<Instant>,
}

impl OverloadMonitor {
    /// Sets or clears the notice, and returns whether replication is or just was behind. A silent peer is another cause
    /// than overload, and has its own notice.
    pub fn update(&mut self, now: Instant, is_behind: bool, is_peer_silent: bool, notices: &Notices) -> bool {
        if is_behind {
            self.behind.restart(now, BEHIND_FOR);
        } else {
            self.behind.expire(now);
        }
        if !self.behind.is_running() || is_peer_silent {
            self.overloaded_since = None;
            notices.clear(TOPIC);
        } else if now - *self.overloaded_since.get_or_insert(now) >= REPORT_AFTER {
            let detail = "replication is behind, so the newest connections have no backup: connections open faster than the \
                          members can replicate them; if this lasts, add members or CPUs";
            notice!(
                notices,
                TOPIC,
                Code::ReplicationBehind,
                Severity::Warning,
                "replication is behind",
                detail
            );
        }
        self.behind.is_running()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns, for samples half a second apart, whether replication counts as behind and whether that is reported.
    fn run(samples: &str, is_peer_silent: bool) -> (String, String) {
        let (notices, now, mut overload) = (Notices::default(), Instant::now(), OverloadMonitor::default());
        let mark = |is_set| if is_set { 'x' } else { '.' };
        let step = |(index, sample)| {
            let is_behind =
                overload.update(now + BEHIND_FOR * index / 2, sample == 'x', is_peer_silent, &notices);
            (mark(is_behind), mark(!notices.of(Severity::Warning).is_empty()))
        };
        (0..).zip(samples.chars()).map(step).unzip()
    }

    #[test]
    fn only_a_lasting_backlog_with_responsive_peers_is_overload() {
        assert_eq!(run(".xxx.xxxx...", false), (".xxxxxxxxx..".to_owned(), ".......xxx..".to_owned()));
        assert_eq!(run(".xxx.xxxx...", true), (".xxxxxxxxx..".to_owned(), "............".to_owned()));
        assert_eq!(run(".xxx........", false).1, "............");
    }
}
