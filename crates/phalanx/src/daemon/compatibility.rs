//! Reports what prevents members from forming one cluster: incompatible peers, a join that does not end, and wrong
//! clocks.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant, SystemTime};

use phalanx_flow::MemberId;
use phalanx_membership::Directory;
use phalanx_membership::{Incompatibility, JoinWait, MemberState, Membership, Warning, start_time};

use super::clock_steps::{Step, WallClock};
use phalanx_status::{Code, Condition, Problems, Reporter, Severity, Subject, condition, named};

/// A sample is discarded if the monotonic clock and the wall clock were read further apart than this.
const MAX_SAMPLE_GAP: Duration = Duration::from_millis(50);

/// A peer that has just started or formed the cluster shows that by a sign first, and by its gossip within this time.
const GOSSIP_FOLLOWS_SIGN: Duration = Duration::from_secs(1);

/// Reports incompatible peers, a long join and wrong clocks.
pub(super) struct CompatibilityMonitor {
    local: MemberId,
    problems: Problems,
    join_reporter: Reporter,
    /// Since when a sign of a running cluster keeps this member out.
    sign_since: Option<Instant>,
    peer_reporter: Reporter,
    /// The last member that was seen at each gossip address.
    members: HashMap<SocketAddr, MemberId>,
    clock: WallClock,
}

impl CompatibilityMonitor {
    pub(super) fn new(local: MemberId, problems: Problems) -> Self {
        let clock = WallClock::new(Instant::now(), SystemTime::now());
        Self {
            local,
            join_reporter: problems.reporter(),
            sign_since: None,
            peer_reporter: problems.reporter(),
            problems,
            members: HashMap::new(),
            clock,
        }
    }

    /// Returns the clock step since the previous call, if there was one.
    pub(super) fn detect_clock_step(&mut self) -> Option<Step> {
        let (at, wall) = (Instant::now(), SystemTime::now());
        // The thread may have been preempted between the two reads.
        if at.elapsed() >= MAX_SAMPLE_GAP { None } else { self.clock.detect_step(at, wall) }
    }

    /// Reports why this member is still joining. Call it on every tick, because the problem keeps the member not ready.
    pub(super) fn update_join(&mut self, membership: &Membership, now: Instant) {
        let wait = membership.join_wait(now);
        self.sign_since = matches!(wait, Some(JoinWait::Cluster(_))).then(|| self.sign_since.unwrap_or(now));
        let has_sign_lasted = self.sign_since.is_some_and(|since| now >= since + GOSSIP_FOLLOWS_SIGN);
        self.join_reporter.report(now, wait.map(|wait| join_condition(&wait, has_sign_lasted)));
    }

    /// Reports the incompatible peers and the wrong clocks.
    pub(super) fn update(&mut self, membership: &Membership, directory: Option<&Directory>, now: Instant) {
        self.members.extend(membership.view().members.iter().map(|member| (member.address, member.id)));
        let joins = membership.state() == MemberState::Joining;
        let mut conditions = Vec::new();
        for peer in membership.incompatible_peers(now) {
            // A joining member cannot join while its settings differ.
            let cannot_join = joins && matches!(peer.why, Incompatibility::Differs(_));
            let severity = if cannot_join { Severity::NotReady } else { Severity::Warning };
            let code =
                if peer.why == Incompatibility::Silent { Code::SeedSilent } else { Code::PeerIncompatible };
            let subject =
                Subject { member: self.members.get(&peer.address).map(|id| id.0), ..Subject::default() };
            // A failed member is one problem, also if it is a seed. So is a present one whose gossip port is blocked.
            let is_present = membership.view().members.iter().any(|member| member.address == peer.address);
            if code == Code::SeedSilent && (is_present || self.problems.has(Code::MemberDown, &subject)) {
                continue;
            }
            conditions.push(condition!((code, subject), severity, "cannot form a cluster with peer", peer.to_string(), address = %peer.address));
        }
        conditions.extend(
            directory.into_iter().flat_map(|directory| self.of_other_sites(membership, directory, now)),
        );
        for warning in membership.differing() {
            let Warning::SharedDiffers { id, field } = &warning else { continue };
            let about = (Code::SettingsDiffer, Subject::member(id.0));
            conditions.push(condition!(about, Severity::Warning, "cluster-wide setting differs between members", warning.describe(named), member = %id, field = field.name()));
        }
        for member in membership.view().members.iter().filter(|member| member.id != self.local) {
            if let Some(detail) =
                start_time(member.boot).and_then(|at| self.clock.warning_about(named(member.id), at))
            {
                let about = (Code::ClockWrong, Subject::member(member.id.0));
                conditions.push(condition!(about, Severity::Warning, "clocks differ between members", detail, member = %member.id));
            }
        }
        if let Some(detail) = self.clock.warning() {
            conditions.push(condition!(
                Code::ClockWrong,
                Severity::Warning,
                "system clock was wrong at startup",
                detail
            ));
        }
        self.peer_reporter.report(now, conditions);
    }

    /// Describes the peers that the directory cannot admit. None of them keeps this member from serving its site.
    fn of_other_sites(&mut self, site: &Membership, directory: &Directory, now: Instant) -> Vec<Condition> {
        self.members.extend(directory.remote().iter().map(|member| (member.address, member.id)));
        let mut conditions = Vec::new();
        for peer in directory.incompatible_peers(now, site) {
            let (code, advice) = match peer.why {
                // A seed that was a member has left, or is reported as lost.
                Incompatibility::Silent | Incompatibility::OneWay
                    if self.members.contains_key(&peer.address) =>
                {
                    continue;
                }
                Incompatibility::Silent => (
                    Code::SeedSilent,
                    "; it is in member.remote_seeds, so it also needs owner_site = \"local\"",
                ),
                _ => (Code::PeerIncompatible, ""),
            };
            let detail = format!("{peer}{advice}; this does not affect the site's own clients");
            conditions.push(condition!(code, Severity::Warning, "cannot form a cluster with peer", detail, address = %peer.address));
        }
        conditions
    }
}

/// The condition of a member that waits to join. It is a problem at once, unless a normal start has such a wait too.
fn join_condition(wait: &JoinWait, has_sign_lasted: bool) -> Condition {
    let (code, detail) = (Code::MemberCannotJoin, || wait.describe(named));
    let apart = |is_served: bool| {
        let apart = condition!(code, Severity::NotReady, "cannot reach the running cluster", detail());
        if is_served { apart.while_clients_are_served() } else { apart }
    };
    let joining = || condition!(code, Severity::NotReady, "member is still joining", detail());
    match wait {
        JoinWait::Cluster(sign) if has_sign_lasted => apart(sign.shows_active_member()).at_once(),
        JoinWait::Cluster(sign) => apart(sign.shows_active_member()),
        JoinWait::OldMember { is_served, .. } => apart(*is_served).at_once(),
        // This member has found no active peer, so nobody serves the clients.
        JoinWait::Successor(_) => joining().at_once(),
        _ => joining(),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use phalanx_membership::{Config, KeyRing};

    use super::*;

    fn member(id: u32, key: u8, seeds: &[u32], now: Instant) -> Membership {
        let address = |id: u32| ([10, 0, 0, id as u8], 7946).into();
        let keys = KeyRing::new(vec![[key; 32]]).unwrap();
        let seeds = seeds.iter().map(|seed| address(*seed)).collect();
        Membership::new(Config { seeds, ..Config::new(MemberId(id), address(id), keys) }, 1, now).unwrap()
    }

    /// Runs two members for `seconds`, and returns the time at the end. `arrives` decides for each datagram.
    fn gossip(
        both: &mut [Membership; 2],
        mut now: Instant,
        seconds: u32,
        mut arrives: impl FnMut(&[Membership; 2], Instant) -> bool,
    ) -> Instant {
        for _ in 0..seconds * 100 {
            now += Duration::from_millis(10);
            for at in 0..2 {
                let from = both[at].identity().address;
                if both[at].poll_timeout().is_some_and(|due| due <= now) {
                    both[at].handle_timeout(now);
                }
                while let Some(transmit) = both[at].poll_transmit() {
                    if arrives(both, now) {
                        both[1 - at].handle_datagram(now, from, &transmit.payload);
                    }
                }
            }
        }
        now
    }

    /// Returns member 1's warnings after `seconds` of gossip with member 2, which uses `key`.
    fn warnings(key: u8, seconds: u32) -> Vec<String> {
        let start = Instant::now();
        let mut both = [member(1, 1, &[2], start), member(2, key, &[], start)];
        let problems = Problems::default();
        let mut watch = CompatibilityMonitor::new(MemberId(1), problems.clone());
        let now = gossip(&mut both, start, seconds, |_, _| true);
        watch.update(&both[0], None, now);
        assert_eq!(problems.of(Severity::NotReady), [""; 0]);
        problems.of(Severity::Warning)
    }

    #[test]
    fn wait_for_a_successor_is_a_problem_as_soon_as_no_seed_has_answered() {
        let start = Instant::now();
        let keys = KeyRing::new(vec![[1; 32]]).unwrap();
        let config = Config {
            successors: (vec![MemberId(2)], Duration::from_secs(30)),
            ..Config::new(MemberId(1), ([10, 0, 0, 1], 7946).into(), keys)
        };
        let membership = Membership::new(config, 1, start).unwrap();
        let problems = Problems::default();
        let mut watch = CompatibilityMonitor::new(MemberId(1), problems.clone());
        let counts = [0, 1, 2].map(|second| {
            watch.update_join(&membership, start + Duration::from_secs(second));
            problems.of(Severity::NotReady).len()
        });
        assert_eq!(counts, [0, 0, 1]);
    }

    /// Starts member 2, and member 1 after `delay`. Returns the problems that member 2 has at any time in 5 s.
    fn problems_of_joiner(key: u8, delay: Duration) -> BTreeSet<String> {
        let start = Instant::now();
        let mut both = [member(1, 1, &[2], start + delay), member(2, key, &[1], start)];
        let problems = Problems::default();
        let mut watch = CompatibilityMonitor::new(MemberId(2), problems.clone());
        let (mut seen, mut formed_at) = (BTreeSet::new(), None);
        gossip(&mut both, start, 5, |both, now| {
            watch.update_join(&both[1], now);
            seen.extend(problems.of(Severity::NotReady));
            // The founder's first announcement is lost, so its reply to a hello may come first.
            let is_lost = both[0].state() == MemberState::Active && *formed_at.get_or_insert(now) == now;
            now >= start + delay && !is_lost
        });
        seen
    }

    #[test]
    fn members_that_start_together_report_nothing_unless_one_stays_out() {
        for delay in (0..1000).step_by(10).map(Duration::from_millis) {
            assert_eq!(problems_of_joiner(1, delay), BTreeSet::new(), "{delay:?}");
            assert_eq!(problems_of_joiner(2, delay).len(), 1, "{delay:?}");
        }
    }

    #[test]
    fn only_a_member_with_a_different_key_causes_a_warning() {
        let sentences = warnings(2, 5);
        assert_eq!(sentences.len(), 1, "{sentences:?}");
        assert!(sentences[0].contains("10.0.0.2:7946") && sentences[0].contains("key"), "{sentences:?}");
        assert_eq!(warnings(1, 15), [""; 0]);
    }
}
