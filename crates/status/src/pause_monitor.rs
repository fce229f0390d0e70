//! Reports the members that did not run for a while: this one by its own clock, and its peers by their gossip.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use phalanx_flow::MemberId;
use phalanx_membership::View;

use crate::problems::LatestPause;
use crate::{Code, Problems, Reporter, Severity, Subject, condition, named};

/// A shorter delay is ordinary scheduling. From this length on, a LAN's members may suspect each other.
const SHORTEST: Duration = Duration::from_millis(150);

/// A single pause of this length is a problem, because members discard the packets that have waited so long.
const LONG: Duration = Duration::from_secs(1);

/// Shorter pauses are a problem if this many occur within [`WINDOW`]. As many suspicions make a link count as lossy.
const REPEATED: usize = 3;
const WINDOW: Duration = Duration::from_secs(60);

/// Turns late wake-ups and the peers' reports into the problem `member_paused`.
#[derive(Debug)]
pub struct PauseMonitor {
    local: MemberId,
    problems: Problems,
    reporter: Reporter,
    /// The end and the length of this member's pauses within [`WINDOW`].
    recent: VecDeque<(Instant, Duration)>,
    /// What each peer last gossiped. An entry outlasts the peer's absence, because a pause may be its cause.
    gossiped: HashMap<MemberId, Option<phalanx_membership::Pause>>,
}

impl PauseMonitor {
    /// Creates the monitor of member `local`.
    pub fn new(local: MemberId, problems: &Problems) -> Self {
        Self {
            local,
            problems: problems.clone(),
            reporter: problems.reporter(),
            recent: VecDeque::new(),
            gossiped: HashMap::new(),
        }
    }

    /// Handles a wake-up that came `late`. If that is a problem, returns the longest recent pause, for the peers.
    pub fn handle_wake_up(&mut self, now: Instant, late: Duration) -> Option<Duration> {
        if late < SHORTEST {
            return None;
        }
        self.recent.retain(|(ended, _)| now < *ended + WINDOW);
        self.recent.push_back((now, late));
        let longest = self.recent.iter().map(|(_, length)| *length).max()?;
        if longest < LONG && self.recent.len() < REPEATED {
            return None;
        }
        // The peers must word the problem alike, so this is the precision of the gossip.
        let longest = Duration::from_millis(longest.as_millis() as u64);
        self.report(now, self.local, longest);
        Some(longest)
    }

    /// Reports the pauses that peers have gossiped since the previous view. What a peer says when it is first seen may be
    /// of any age, and is ignored.
    pub fn handle_view(&mut self, now: Instant, view: &View) {
        for member in &view.members {
            if !member.known || member.id == self.local {
                continue;
            }
            let latest = member.metadata.pause;
            let is_news = self.gossiped.insert(member.id, latest).is_some_and(|before| before != latest);
            if is_news && let Some(pause) = latest {
                self.report(now, member.id, Duration::from_millis(pause.longest_ms.into()));
            }
        }
    }

    fn report(&self, now: Instant, member: MemberId, longest: Duration) {
        let peer = Some(member).filter(|member| *member != self.local);
        self.problems.handle_pause(LatestPause { peer, ended: now, length: longest });
        let detail = format!(
            "member {} was paused, and did not run for up to {:.1} s; likely causes: a snapshot, backup or live migration \
             of its virtual machine; an overloaded host or hypervisor; a CPU limit; swapping",
            named(member),
            longest.as_secs_f64()
        );
        let about = (Code::MemberPaused, Subject::member(member.0));
        let longest_ms = longest.as_millis() as u64;
        let paused = condition!(about, Severity::Warning, "member was paused", detail, %member, longest_ms);
        // The pause is over. Unlike with `report_once`, a longer one continues the same problem.
        self.reporter.report(now, [paused]);
        self.reporter.report(now, []);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use phalanx_membership::Metadata;

    use super::*;
    use crate::failover::tests::view;

    #[test]
    fn one_long_pause_or_repeated_short_ones_are_a_problem() {
        // Each wake-up has its time in seconds, and its delay in milliseconds.
        for (wake_ups, expected) in [
            (&[(0, 149), (1, 149), (2, 149)][..], None),
            (&[(0, 900), (1, 900)], None),
            (&[(0, 200), (30, 200), (60, 200)], None),
            (&[(0, 200), (30, 300), (59, 200)], Some("0.3 s")),
            (&[(0, 1000)], Some("1.0 s")),
            (&[(0, 2000), (10, 8000), (20, 200)], Some("8.0 s")),
        ] {
            let problems = Problems::default();
            let mut monitor = PauseMonitor::new(MemberId(1), &problems);
            let start = Instant::now();
            let mut gossiped = None;
            for (seconds, late) in wake_ups {
                gossiped = monitor
                    .handle_wake_up(start + Duration::from_secs(*seconds), Duration::from_millis(*late));
            }
            let listed = problems.of(Severity::Warning);
            assert_eq!(listed.len(), usize::from(expected.is_some()), "{wake_ups:?}");
            assert_eq!(gossiped.is_some(), expected.is_some(), "{wake_ups:?}");
            assert!(expected.is_none_or(|length| listed[0].contains(length)), "{listed:?}");
        }
    }

    #[test]
    fn only_a_change_of_a_peers_gossip_is_a_new_pause() {
        // Each view has the serial of the peer's pause, '.' for none, or ' ' if it lacks the peer.
        for (views, expected) in
            [("..", false), ("11", false), ("1 1", false), ("1.", false), (".1", true), ("1 2", true)]
        {
            let problems = Problems::default();
            let mut monitor = PauseMonitor::new(MemberId(1), &problems);
            for state in views.chars() {
                let pause = state
                    .to_digit(10)
                    .map(|serial| phalanx_membership::Pause { serial: serial as u8, longest_ms: 3000 });
                let view = view(|peer| {
                    peer.metadata = Arc::new(Metadata { pause, ..Metadata::default() });
                    state != ' '
                });
                monitor.handle_view(Instant::now(), &view);
            }
            assert_eq!(problems.has(Code::MemberPaused, &Subject::member(2)), expected, "{views:?}");
        }
    }
}
