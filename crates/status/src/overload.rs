//! Warns while replication lags behind the traffic.

use std::time::{Duration, Instant};

use crate::{Code, Problems, Reporter, Severity, condition};

/// Replication counts as behind for this long after the last backlog, so that a member at its limit does not flap.
const BEHIND_FOR: Duration = Duration::from_secs(1);

/// Turns samples of the replication backlog into one problem.
#[derive(Debug)]
pub struct OverloadMonitor {
    reporter: Reporter,
    behind_at: Option<Instant>,
    /// The number of peers at the last sample.
    peers: usize,
}

impl OverloadMonitor {
    /// Creates a monitor that has seen no backlog.
    pub fn new(problems: &Problems) -> Self {
        Self { reporter: problems.reporter(), behind_at: None, peers: 0 }
    }

    /// Returns whether replication is or just was behind. A silent peer is another cause than overload, and has its own
    /// problem. A peer's loss or return causes a backlog too, so the monitor restarts its timer when `peers` changes.
    pub fn update(&mut self, now: Instant, is_behind: bool, peers: usize, is_peer_silent: bool) -> bool {
        let has_other_cause = std::mem::replace(&mut self.peers, peers) != peers || is_peer_silent;
        if is_behind {
            self.behind_at = Some(now);
        }
        let is_behind = self.behind_at.is_some_and(|at| now < at + BEHIND_FOR);
        let detail = "replication is behind, so the newest connections have no backup: connections open faster than the \
                      members can replicate them; if this lasts, add members or CPUs";
        let overload =
            || condition!(Code::ReplicationBehind, Severity::Warning, "replication is behind", detail);
        self.reporter.report(now, (is_behind && !has_other_cause).then(overload));
        is_behind
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns, for samples half a second apart, whether replication counts as behind and whether that is reported. A
    /// sample has a backlog unless it is `.`, and `-` lacks a peer.
    fn run(samples: &str, is_peer_silent: bool) -> (String, String) {
        let problems = Problems::default();
        let now = Instant::now();
        let mut overload = OverloadMonitor::new(&problems);
        let mark = |is_set| if is_set { 'x' } else { '.' };
        let step = |(index, sample)| {
            let peers = if sample == '-' { 1 } else { 2 };
            let is_behind =
                overload.update(now + BEHIND_FOR * index / 2, sample != '.', peers, is_peer_silent);
            (mark(is_behind), mark(!problems.of(Severity::Warning).is_empty()))
        };
        (0..).zip(samples.chars()).map(step).unzip()
    }

    #[test]
    fn only_a_lasting_backlog_with_responsive_peers_is_overload() {
        assert_eq!(run(".xxx.xxxx...", false), (".xxxxxxxxx..".to_owned(), ".......xxx..".to_owned()));
        assert_eq!(run(".xxx.xxxx...", true), (".xxxxxxxxx..".to_owned(), "............".to_owned()));
        assert_eq!(run(".xxx........", false).1, "............");
    }

    #[test]
    fn backlogs_before_and_after_a_partition_do_not_add_up() {
        assert_eq!(run(".xxx--xxx...", false), (".xxxxxxxxx..".to_owned(), "............".to_owned()));
        assert_eq!(run(".x----------", false).1, ".........xxx");
    }
}
