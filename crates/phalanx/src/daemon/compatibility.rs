//! Reports what prevents members from forming one cluster: incompatible peers and wrong clocks.

use std::collections::BTreeSet;
use std::time::{Duration, Instant, SystemTime};

use phalanx_flow::MemberId;
use phalanx_membership::{Incompatibility, MemberState, Membership};

use super::clock::{Step, WallClock};
use phalanx_status::{Notices, Severity};

/// A sample is discarded if the monotonic clock and the wall clock were read further apart than this.
const MAX_SAMPLE_GAP: Duration = Duration::from_millis(50);

/// Keeps the notices about incompatible peers and wrong clocks in step with the membership.
pub(super) struct CompatibilityMonitor {
    local: MemberId,
    notices: Notices,
    /// The topics of the active notices.
    active_topics: BTreeSet<String>,
    clock: WallClock,
}

impl CompatibilityMonitor {
    pub(super) fn new(local: MemberId, notices: Notices) -> Self {
        let clock = WallClock::new(Instant::now(), SystemTime::now());
        Self { local, notices, active_topics: BTreeSet::new(), clock }
    }

    /// Returns the clock step since the previous call, if there was one.
    pub(super) fn detect_clock_step(&mut self) -> Option<Step> {
        let (at, wall) = (Instant::now(), SystemTime::now());
        // The thread may have been preempted between the two reads.
        if at.elapsed() >= MAX_SAMPLE_GAP { None } else { self.clock.detect_step(at, wall) }
    }

    /// Sets a notice for each current problem, and clears those that no longer apply.
    pub(super) fn update(&mut self, membership: &Membership, now: Instant) {
        let joins = membership.state() == MemberState::Joining;
        let mut current = Vec::new();
        for peer in membership.incompatible_peers(now) {
            // A joining member cannot join while its settings differ.
            let cannot_join = joins && matches!(peer.why, Incompatibility::Differs(_));
            let severity = if cannot_join { Severity::NotReady } else { Severity::Warning };
            current.push((format!("gossip with {}", peer.address), severity, peer.to_string()));
        }
        for differing in membership.differing() {
            let message = differing.to_string();
            current.push((message.clone(), Severity::Warning, message));
        }
        for member in membership.view().members.iter().filter(|member| member.id != self.local) {
            if let Some(message) = self.clock.warning_about(member.id, member.boot) {
                current.push((format!("clock of member {}", member.id), Severity::Warning, message));
            }
        }
        if let Some(message) = self.clock.warning() {
            current.push(("clock".to_owned(), Severity::Warning, message));
        }
        let topics: BTreeSet<String> = current.iter().map(|(topic, ..)| topic.clone()).collect();
        for ended in self.active_topics.difference(&topics) {
            self.notices.clear(ended);
        }
        for (topic, severity, message) in &current {
            self.notices.set(topic, *severity, message);
        }
        self.active_topics = topics;
    }
}

#[cfg(test)]
mod tests {
    use phalanx_membership::{Config, KeyRing};

    use super::*;

    fn member(id: u32, key: u8, seeds: &[u32], now: Instant) -> Membership {
        let address = |id: u32| ([10, 0, 0, id as u8], 7946).into();
        let keys = KeyRing::new(vec![[key; 32]]).unwrap();
        let seeds = seeds.iter().map(|seed| address(*seed)).collect();
        Membership::new(Config { seeds, ..Config::new(MemberId(id), address(id), keys) }, 1, now).unwrap()
    }

    /// Returns member 1's warnings after `seconds` of gossip with member 2, which uses `key`.
    fn warnings(key: u8, seconds: u32) -> Vec<String> {
        let mut now = Instant::now();
        let mut both = [member(1, 1, &[2], now), member(2, key, &[], now)];
        let notices = Notices::default();
        let mut watch = CompatibilityMonitor::new(MemberId(1), notices.clone());
        for _ in 0..seconds * 100 {
            now += Duration::from_millis(10);
            for at in 0..2 {
                let from = both[at].identity().address;
                if both[at].poll_timeout().is_some_and(|due| due <= now) {
                    both[at].handle_timeout(now);
                }
                while let Some(transmit) = both[at].poll_transmit() {
                    both[1 - at].handle_datagram(now, from, &transmit.payload);
                }
            }
        }
        watch.update(&both[0], now);
        assert_eq!(notices.of(Severity::NotReady), [""; 0]);
        notices.of(Severity::Warning)
    }

    #[test]
    fn only_a_member_with_a_different_key_causes_a_warning() {
        let sentences = warnings(2, 5);
        assert_eq!(sentences.len(), 1, "{sentences:?}");
        assert!(sentences[0].contains("10.0.0.2:7946") && sentences[0].contains("key"), "{sentences:?}");
        assert_eq!(warnings(1, 15), [""; 0]);
    }
}
