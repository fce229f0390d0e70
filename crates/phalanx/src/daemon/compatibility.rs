//! Reports what prevents members from forming one cluster: incompatible peers, a join that does not end, and wrong
//! clocks.

use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;
use std::time::{Duration, Instant, SystemTime};

use phalanx_flow::MemberId;
use phalanx_membership::{Incompatibility, JoinWait, MemberState, Membership, Warning, start_time};

use super::clock_steps::{Step, WallClock};
use phalanx_status::{Code, Notices, Severity, Subject, notice};

/// A sample is discarded if the monotonic clock and the wall clock were read further apart than this.
const MAX_SAMPLE_GAP: Duration = Duration::from_millis(50);

/// A join normally ends within this time. After it, the member reports what it waits for.
const USUAL_JOIN: Duration = Duration::from_secs(10);

const JOIN_TOPIC: &str = "join";

/// Keeps the notices about incompatible peers and wrong clocks in step with the membership.
pub(super) struct CompatibilityMonitor {
    local: MemberId,
    notices: Notices,
    /// The topics of the active operator warnings about incompatible peers and wrong clocks.
    active_topics: BTreeSet<String>,
    /// The last member that was seen at each gossip address.
    members: HashMap<SocketAddr, MemberId>,
    clock: WallClock,
    started: Instant,
}

impl CompatibilityMonitor {
    pub(super) fn new(local: MemberId, notices: Notices) -> Self {
        let clock = WallClock::new(Instant::now(), SystemTime::now());
        Self {
            local,
            notices,
            active_topics: BTreeSet::new(),
            members: HashMap::new(),
            clock,
            started: Instant::now(),
        }
    }

    /// Returns the clock step since the previous call, if there was one.
    pub(super) fn detect_clock_step(&mut self) -> Option<Step> {
        let (at, wall) = (Instant::now(), SystemTime::now());
        // The thread may have been preempted between the two reads.
        if at.elapsed() >= MAX_SAMPLE_GAP { None } else { self.clock.detect_step(at, wall) }
    }

    /// Reports why this member is still joining. Call it on every tick, because the notice keeps the member not ready.
    pub(super) fn update_join(&self, membership: &Membership, now: Instant) {
        let notices = &self.notices;
        match membership.join_wait(now) {
            Some(wait @ JoinWait::Cluster(_)) => {
                notice!(
                    notices,
                    JOIN_TOPIC,
                    Code::MemberCannotJoin,
                    Severity::NotReady,
                    "cannot reach the running cluster",
                    &wait.to_string()
                );
            }
            Some(wait) if now >= self.started + USUAL_JOIN => {
                notice!(
                    notices,
                    JOIN_TOPIC,
                    Code::MemberCannotJoin,
                    Severity::NotReady,
                    "member is still joining",
                    &wait.to_string()
                );
            }
            _ => notices.clear(JOIN_TOPIC),
        }
    }

    /// Sets a notice for each current problem, and clears those that no longer apply.
    pub(super) fn update(&mut self, membership: &Membership, now: Instant) {
        self.members.extend(membership.view().members.iter().map(|member| (member.address, member.id)));
        let joins = membership.state() == MemberState::Joining;
        let (notices, mut topics) = (&self.notices, BTreeSet::new());
        for peer in membership.incompatible_peers(now) {
            // A joining member cannot join while its settings differ.
            let cannot_join = joins && matches!(peer.why, Incompatibility::Differs(_));
            let severity = if cannot_join { Severity::NotReady } else { Severity::Warning };
            let (topic, detail) = (format!("gossip with {}", peer.address), peer.to_string());
            let code =
                if peer.why == Incompatibility::Silent { Code::SeedSilent } else { Code::PeerIncompatible };
            let about = (
                code,
                Subject { member: self.members.get(&peer.address).map(|id| id.0), ..Subject::default() },
            );
            notice!(notices, &topic, about, severity, "cannot form a cluster with peer", &detail, address = %peer.address);
            topics.insert(topic);
        }
        for warning in membership.differing() {
            let Warning::SharedDiffers { id, field } = &warning else { continue };
            let (topic, detail) = (format!("{} of member {id}", field.name()), warning.to_string());
            let summary = "cluster-wide setting differs between members";
            notice!(notices, &topic, (Code::SettingsDiffer, Subject::member(id.0)), Severity::Warning, summary, &detail, member = %id, field = field.name());
            topics.insert(topic);
        }
        for member in membership.view().members.iter().filter(|member| member.id != self.local) {
            if let Some(detail) =
                start_time(member.boot).and_then(|at| self.clock.warning_about(member.id, at))
            {
                let (topic, summary) =
                    (format!("clock of member {}", member.id), "clocks differ between members");
                notice!(notices, &topic, (Code::ClockWrong, Subject::member(member.id.0)), Severity::Warning, summary, &detail, member = %member.id);
                topics.insert(topic);
            }
        }
        if let Some(detail) = self.clock.warning() {
            let topic = "local clock";
            notice!(
                notices,
                topic,
                Code::ClockWrong,
                Severity::Warning,
                "system clock was wrong at startup",
                &detail
            );
            topics.insert(topic.to_owned());
        }
        for ended in self.active_topics.difference(&topics) {
            notices.clear(ended);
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
