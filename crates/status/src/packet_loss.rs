//! Reports the packets that a member loses because it cannot take them from the kernel in time, or cannot translate them.

use std::time::Instant;

use phalanx_forwarder::{Counters, Drop, ForwarderKind};

use crate::{Code, Problems, Reporter, Severity, condition};

/// Watches the forwarder's counts of `ring_full` and `fragmented_reply` drops.
#[derive(Debug)]
pub struct PacketLossMonitor {
    reporter: Reporter,
    /// The counts at the last update. An adopted BPF program has counted before the first one.
    lost: Option<u64>,
    fragmented: Option<u64>,
}

impl PacketLossMonitor {
    /// Creates a monitor that has no count yet.
    pub fn new(problems: &Problems) -> Self {
        Self { reporter: problems.reporter(), lost: None, fragmented: None }
    }

    /// Reports each count that has grown since the last update.
    pub fn update(&mut self, now: Instant, counters: &Counters, kind: ForwarderKind) {
        let mut conditions = Vec::new();
        let detail = match kind {
            ForwarderKind::Tc | ForwarderKind::Xdp => {
                "this member loses packets on the BPF program's slow path, because more take it than the daemon can \
                 handle; it has those that exceed an MTU or lack a next hop; remove that cause"
            }
            ForwarderKind::Rawsock => {
                "this member loses packets, because they arrive faster than it forwards them; raise forwarder.threads, \
                 add a member, or set forwarder.kind = \"auto\""
            }
        };
        if has_grown(&mut self.lost, counters.dropped(Drop::RingFull)) {
            conditions.push(condition!(Code::PacketsLost, Severity::Warning, "member loses packets", detail));
        }
        if has_grown(&mut self.fragmented, counters.dropped(Drop::FragmentedReply)) {
            let detail = "this member drops fragmented replies of a backend with source NAT, so downloads hang; set the \
                          service's mss to the smallest MTU on the path to its backends, minus 40, or minus 60 for IPv6";
            conditions.push(condition!(
                Code::RepliesFragmented,
                Severity::Warning,
                "replies are fragmented",
                detail
            ));
        }
        self.reporter.report(now, conditions);
    }
}

/// Stores `count`, and returns true if it exceeds the one before.
fn has_grown(last: &mut Option<u64>, count: u64) -> bool {
    last.replace(count).is_some_and(|before| count > before)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_repeated_loss_is_a_problem() {
        for (reason, advice) in [(Drop::RingFull, "slow path"), (Drop::FragmentedReply, "mss")] {
            for (counts, expected) in
                [([9, 9, 9, 9, 9], false), ([0, 5, 9, 9, 9], false), ([0, 1, 1, 1, 2], true)]
            {
                let problems = Problems::default();
                let mut monitor = PacketLossMonitor::new(&problems);
                let start = Instant::now();
                for (second, count) in (0..).zip(counts) {
                    let mut counters = Counters::default();
                    counters.drops[reason as usize] = count;
                    monitor.update(
                        start + std::time::Duration::from_secs(second),
                        &counters,
                        ForwarderKind::Xdp,
                    );
                }
                let reported = format!("{:?}", problems.of(Severity::Warning));
                assert_eq!(reported.contains(advice), expected, "{reason:?} {counts:?}: {reported}");
            }
        }
    }
}
