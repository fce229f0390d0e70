//! Reports the packets that a member loses because it cannot take them from the kernel in time.

use std::time::Instant;

use phalanx_forwarder::ForwarderKind;

use crate::{Code, Problems, Reporter, Severity, condition};

/// Watches the forwarder's count of `ring_full` drops.
#[derive(Debug)]
pub struct PacketLossMonitor {
    reporter: Reporter,
    /// The count at the last update. An adopted BPF program has counted before the first one.
    lost: Option<u64>,
}

impl PacketLossMonitor {
    /// Creates a monitor that has no count yet.
    pub fn new(problems: &Problems) -> Self {
        Self { reporter: problems.reporter(), lost: None }
    }

    /// `lost` is the forwarder's total.
    pub fn update(&mut self, now: Instant, lost: u64, kind: ForwarderKind) {
        let has_grown = self.lost.replace(lost).is_some_and(|before| lost > before);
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
        let loss = || condition!(Code::PacketsLost, Severity::Warning, "member loses packets", detail);
        self.reporter.report(now, has_grown.then(loss));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_repeated_loss_is_a_problem() {
        for (counts, expected) in
            [([9, 9, 9, 9, 9], false), ([0, 5, 9, 9, 9], false), ([0, 1, 1, 1, 2], true)]
        {
            let problems = Problems::default();
            let mut monitor = PacketLossMonitor::new(&problems);
            let start = Instant::now();
            for (second, lost) in (0..).zip(counts) {
                monitor.update(start + std::time::Duration::from_secs(second), lost, ForwarderKind::Xdp);
            }
            assert_eq!(!problems.of(Severity::Warning).is_empty(), expected, "{counts:?}");
        }
    }
}
