//! Paces and repeats probes, within a fixed time.

use std::thread::sleep;
use std::time::{Duration, Instant};

/// The most targets of one check. One round of them takes 0.7 s.
pub(crate) const MAX_TARGETS: usize = 2048;

/// A target is probed this often until it has replied, so that one lost packet does not fail a test.
const ROUNDS: usize = 3;

/// This many targets are probed at once, with this pause. That does not overrun the queues of switches and sockets.
const BURST: usize = 32;
const PAUSE: Duration = Duration::from_millis(10);

/// The time to wait for replies after each round. It covers a round trip between continents.
const REPLY_TIME: Duration = Duration::from_millis(400);

/// No burst starts after this time, which only a host that is short of CPU time reaches.
const TIME_LIMIT: Duration = Duration::from_millis(4500);

/// The most packets read from a socket at once, so that a flood cannot hold a check.
pub(crate) const PACKETS_AT_ONCE: usize = 1024;

/// The remedy for a target that was not probed.
pub(crate) const NOT_PROBED: &str = "run `phalanx doctor` again, or test it by hand; a member probes up to 2,048 targets in each check, within 5 s";

/// One check's probes of its targets, which are numbered from 0.
pub(crate) trait Probes {
    /// Sends a target's probes. `round` counts from 0.
    fn send(&mut self, target: usize, round: usize);
    /// Reads the replies that have arrived.
    fn receive(&mut self);
    /// Returns true if further probes could not change the target's result.
    fn is_settled(&self, target: usize) -> bool;
    /// Returns true if a settled target may still get replies that matter.
    fn awaits_rivals(&self) -> bool {
        false
    }
}

/// Probes the targets. Returns whether each is settled or had all its rounds: silence means nothing otherwise.
pub(crate) fn run(probes: &mut impl Probes, targets: usize) -> Vec<bool> {
    let (started, mut rounds) = (Instant::now(), vec![0; targets]);
    for round in 0..ROUNDS {
        let open: Vec<usize> = (0..targets.min(MAX_TARGETS)).filter(|at| !probes.is_settled(*at)).collect();
        if open.is_empty() || started.elapsed() > TIME_LIMIT {
            break;
        }
        for burst in open.chunks(BURST).take_while(|_| started.elapsed() < TIME_LIMIT) {
            for &target in burst {
                probes.send(target, round);
                rounds[target] += 1;
            }
            sleep(PAUSE);
            probes.receive();
        }
        let sent = Instant::now();
        while sent.elapsed() < REPLY_TIME
            && (probes.awaits_rivals() || !open.iter().all(|target| probes.is_settled(*target)))
        {
            sleep(PAUSE);
            probes.receive();
        }
    }
    (0..targets).map(|target| rounds[target] == ROUNDS || probes.is_settled(target)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Counts the probes. Only target 0 is silent.
    struct Counter(Vec<usize>);

    impl Probes for Counter {
        fn send(&mut self, target: usize, _: usize) {
            self.0[target] += 1;
        }

        fn receive(&mut self) {}

        fn is_settled(&self, target: usize) -> bool {
            target > 0 && self.0[target] > 0
        }
    }

    #[test]
    fn only_silent_targets_are_repeated_and_excess_ones_have_no_result() {
        let mut counter = Counter(vec![0; MAX_TARGETS + 1]);
        let has_result = run(&mut counter, MAX_TARGETS + 1);
        assert_eq!((counter.0[0], counter.0[1], counter.0[MAX_TARGETS]), (ROUNDS, 1, 0));
        assert_eq!((has_result[0], has_result[1], has_result[MAX_TARGETS]), (true, true, false));
    }
}
