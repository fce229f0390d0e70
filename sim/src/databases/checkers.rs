//! Compares what the members do with the truth.
//!
//! | checker | invariant |
//! |---|---|
//! | `one-writer` | No two servers have connections, except while resets are under way or both sides of a partition serve. No client reaches a replica or stays on a superseded primary, and no write returns to a server that must stay back. |
//! | `unharmed` | A server that works in its role, and that some member reaches, is not drained, and loses its connections only to a rightful successor, or to a replica that claims its role. So does one that stalls. |
//! | `no-hang` | No connection stays on a replica, or on a server that has failed for over a minute. |
//! | `serves` | While the members are undisturbed and a server may take the writes, clients reach one. |
//! | `stays` | No member steps aside unless its own path is at fault. |
//! | `recovers` | Once the faults have ended, the service returns by itself. Only a server that was really replaced stays drained. |

use std::collections::BTreeSet;
use std::time::Duration;

use phalanx_config::OnRecovery;
use phalanx_control::overrides::{Cause, Override, OverrideSubject, Version};
use phalanx_decisions::backends::FailoverProblem;
use phalanx_flow::MemberId;

use super::clients::{Attempt, Connection};
use super::scenario::{Change, Database, Filter, Scenario, Scope};
use super::{Planted, World};
use crate::checks::Violation;
use crate::member::index_of;

/// The time that the members have, beyond their checks, to exchange votes and to build their tables.
const SLACK: Duration = Duration::from_secs(3);

/// The members have noticed a peer's failure or return within this time, and have stopped waiting for its votes.
const MEMBERSHIP_TIME: Duration = Duration::from_secs(7);

/// A server without a successor keeps its connections for this long.
const ABANDONED_AFTER: Duration = Duration::from_secs(60);

/// The result of one run.
#[derive(Debug, Default)]
pub struct Report {
    /// The first violation of each invariant.
    pub violations: Vec<Violation>,
    /// A member has drained or reset a working server that only the other side of a partition reached.
    pub has_served_both_sides: bool,
    /// A server has taken connections after another had replaced it.
    pub has_two_writers: bool,
    /// A member has reported a second writer.
    pub has_reported_writers: bool,
    /// A member has reported that a peer blocks its failover.
    pub has_reported_block: bool,
    /// The servers that are drained at the end.
    pub drained: BTreeSet<usize>,
    /// The attempts of clients outside the members' machines to connect.
    pub attempts: u64,
    /// Those that have reached a server which takes writes.
    pub served: u64,
    /// When the last of the others was made.
    pub last_failure_at: Duration,
    /// The connections that members have reset.
    pub resets: u64,
    /// What has happened, if that was asked for.
    pub log: Vec<(Duration, String)>,
}

pub(super) struct Checkers {
    report: Report,
    servers: Vec<ServerHistory>,
    /// What each member's checks could have shown of each server.
    outages: Vec<Vec<Outage>>,
    members: Vec<MemberHistory>,
    /// The automatic drains that any member has set.
    drains: BTreeSet<Version>,
    /// Since when several servers have had connections.
    overlaps_since: Option<Duration>,
    /// When a member last failed or returned, or the members' messages were last lost.
    disturbed_at: Duration,
    /// When a router or a link between sites was last down.
    partitioned_at: Option<Duration>,
    /// When an operator last allowed the writes to move back.
    vouched_at: Option<Duration>,
    /// Since when no client has got a connection although it should have.
    unserved_since: Option<Duration>,
    /// A second writer that no member has reported yet.
    unreported: Option<Violation>,
    /// When a member last reported a second writer.
    reported_at: Option<Duration>,
}

#[derive(Clone, Default)]
struct ServerHistory {
    /// Since when it has worked in its role, and some member has reached it.
    sound_since: Option<Duration>,
    /// When it last took writes.
    wrote_at: Duration,
    /// When it was last sound.
    sound_at: Option<Duration>,
    /// When it last passed the checks of all members that run.
    passed_at: Duration,
    /// When it last responded without taking writes.
    replica_at: Option<Duration>,
    /// Since when it has done so.
    replica_since: Option<Duration>,
    /// When it last had done so for long enough that the checks of all members have shown it.
    known_replica_at: Option<Duration>,
    /// Since when all members have run and reached it, while it was a replica.
    shown_replica_since: Option<Duration>,
    /// Since when it has taken writes beside the elected primary, although that was a replica more recently.
    superseded_since: Option<Duration>,
    /// When a replica was last promoted beside it, rightly or not.
    overtaken_at: Option<Duration>,
    /// When it last refused a role check, as a primary does whose Patroni has died.
    refused_at: Option<Duration>,
    /// When a member last had it drained, for any reason.
    out_at: Option<Duration>,
    /// When it first took a connection, unless the writes may have moved back since.
    first_used_at: Option<Duration>,
    /// Since when a member has had it drained.
    drained_since: Option<Duration>,
    /// Why its latest drain was needless, if it was.
    needless_drain: Option<String>,
}

/// The latest time in which a server would have failed a member's checks.
#[derive(Clone, Copy, Default)]
struct Outage {
    lasts: bool,
    /// For how long no other server would have passed either.
    shared_for: Duration,
    /// For how long another one would have passed.
    outlived_for: Duration,
}

#[derive(Clone, Copy, Default)]
struct MemberHistory {
    /// When its path to a server was last worse than a peer's.
    own_fault_at: Option<Duration>,
    /// When a cut between sites last kept it from a server that worked for another member.
    partitioned_at: Option<Duration>,
    /// When its checks last did not get to a server, although it was not cut off itself.
    blind_at: Option<Duration>,
    sampled_at: Duration,
}

impl Checkers {
    pub(super) fn new(scenario: &Scenario) -> Self {
        let servers = scenario.server_hosts.len();
        Self {
            report: Report::default(),
            servers: vec![ServerHistory::default(); servers],
            outages: vec![vec![Outage::default(); servers]; scenario.members()],
            members: vec![MemberHistory::default(); scenario.members()],
            drains: BTreeSet::new(),
            overlaps_since: None,
            disturbed_at: Duration::ZERO,
            partitioned_at: None,
            vouched_at: None,
            unserved_since: None,
            unreported: None,
            reported_at: None,
        }
    }

    pub(super) fn drained_since(&self, server: usize) -> Option<Duration> {
        self.servers[server].drained_since
    }
}

impl World<'_> {
    /// Notes the truth, and the problems that the members report. Call it often, and after each change.
    pub(super) fn sample(&mut self) {
        let now = self.now;
        let servers = 0..self.truth.servers.len();
        for server in servers {
            let is_sound = self.witnesses(server).next().is_some();
            let is_drained = (0..self.machines.len()).any(|member| self.drains(member, server));
            let is_out = is_drained || self.is_drained_by_operator(server);
            let mut running = (0..self.machines.len()).filter(|member| self.machines[*member].runs());
            let passes = running.all(|member| self.truth.passes_for(member, server));
            let truth = &self.truth.servers[server];
            let is_replica = truth.runs && !truth.is_frozen && !self.truth.takes_writes(server);
            let is_refused = |member| self.truth.filter(member, server) == Filter::Rejects;
            let refuses = !truth.runs || (0..self.machines.len()).any(is_refused);
            let is_shown = is_replica
                && (0..self.machines.len())
                    .all(|member| self.machines[member].runs() && self.truth.has_check_path(member, server));
            let overtakers: Vec<usize> = self.promoted_beside(server).collect();
            let is_superseded = self.truth.is_false_primary(server)
                && overtakers.iter().any(|other| self.has_seen_promotion(*other, server));
            let history = &mut self.checkers.servers[server];
            history.superseded_since = is_superseded.then(|| history.superseded_since.unwrap_or(now));
            if !overtakers.is_empty() {
                history.overtaken_at = Some(now);
            }
            if refuses && self.scenario.database == Database::Roles {
                history.refused_at = Some(now);
            }
            history.sound_at = if is_sound { Some(now) } else { history.sound_at };
            history.out_at = if is_out { Some(now) } else { history.out_at };
            history.replica_at = if is_replica { Some(now) } else { history.replica_at };
            history.replica_since = is_replica.then(|| history.replica_since.unwrap_or(now));
            history.shown_replica_since = is_shown.then(|| history.shown_replica_since.unwrap_or(now));
            if history
                .shown_replica_since
                .is_some_and(|since| now > since + self.scenario.timers.first_result())
            {
                history.known_replica_at = Some(now);
            }
            if passes {
                history.passed_at = now;
            }
            // With `stay`, the writes move on from a server that fails or is drained.
            if self.scenario.on_recovery == OnRecovery::Stay
                && (is_out || !passes)
                && !self.truth.is_partitioned()
            {
                history.first_used_at = None;
            }
            if self.checkers.vouched_at.is_some_and(|at| now <= at + SLACK) {
                history.first_used_at = None;
            }
            history.sound_since = is_sound.then(|| history.sound_since.unwrap_or(now));
            history.drained_since = is_drained.then(|| history.drained_since.unwrap_or(now));
            if self.truth.takes_writes(server) {
                history.wrote_at = now;
            }
        }
        for member in 0..self.machines.len() {
            self.sample_member(member);
        }
        if self.truth.loss > 0.0 {
            self.checkers.disturbed_at = now;
        }
        if self.truth.is_partitioned() {
            self.checkers.partitioned_at = Some(now);
        }
        self.check_connections();
        let processes = self.machines.iter().filter_map(|machine| machine.process.as_ref());
        let findings: Vec<FailoverProblem> =
            processes.flat_map(|process| process.decisions.verdicts.problems(self.clock())).collect();
        let is_blocked =
            |finding: &FailoverProblem| matches!(finding, FailoverProblem::FailoverBlocked { .. });
        self.checkers.report.has_reported_block |= findings.iter().any(is_blocked);
        if !findings.iter().all(is_blocked) && self.planted != Some(Planted::FindingsIgnored) {
            self.checkers.reported_at = Some(now);
            self.checkers.report.has_reported_writers = true;
            self.checkers.unreported = None;
        }
    }

    pub(super) fn observe_change(&mut self, change: &Change) {
        match *change {
            Change::Power(host, _) | Change::Link(host, _) if host < self.machines.len() => {
                self.checkers.disturbed_at = self.checkers.disturbed_at.max(self.now);
            }
            Change::Pause(_, length) => self.checkers.disturbed_at = self.now + length,
            // With manual recovery, the operator vouches for the data of a server that is undrained by name.
            Change::Undrain(_, Scope::Backend) if self.scenario.on_recovery == OnRecovery::Manual => {
                self.checkers.vouched_at = Some(self.now);
            }
            _ => {}
        }
    }

    /// Checks the open connections.
    fn check_connections(&mut self) {
        let now = self.now;
        // Only a member that reaches a connection's client can reset it.
        let reaches_clients = |site: usize| {
            (0..self.machines.len()).any(|member| {
                self.truth.hosts[member].site == site
                    && self.machines[member].active().is_some()
                    && self.truth.reaches_router(member)
            })
        };
        if !(0..self.scenario.serving_sites).all(reaches_clients) {
            self.checkers.disturbed_at = self.checkers.disturbed_at.max(now);
        }
        let used: BTreeSet<usize> = self
            .connections
            .iter()
            .map(|open| open.server)
            .filter(|server| self.truth.servers[*server].runs)
            .collect();
        self.checkers.overlaps_since = (used.len() > 1).then(|| self.checkers.overlaps_since.unwrap_or(now));
        let calm_since = self.calm_since();
        let has_lasted = |since: Duration, limit| now > since.max(calm_since) + limit;
        // A member resets a failed writer once its own checks have found the successor too.
        let timers = self.scenario.timers;
        let is_one_failing = used.iter().any(|server| !self.has_long_been_sound(*server));
        let limit = if is_one_failing { timers.first_result() + SLACK } else { SLACK };
        if self.checkers.overlaps_since.is_some_and(|since| has_lasted(since, limit)) {
            self.checkers.report.has_two_writers = true;
            let names: Vec<String> = used.iter().map(|server| format!("s{}", server + 1)).collect();
            self.violate("one-writer", format!("{} have connections", names.join(" and ")));
        }
        for server in used {
            let history = &self.checkers.servers[server];
            let limit = timers.detection() + SLACK;
            let is_checked = (0..self.machines.len())
                .all(|member| !self.is_recent(self.checkers.members[member].own_fault_at));
            if is_checked
                && history.replica_since.is_some_and(|since| has_lasted(since, limit))
                && self.is_reached(server)
            {
                self.violate("no-hang", format!("s{}, a replica, keeps its connections", server + 1));
            } else if history.superseded_since.is_some_and(|since| has_lasted(since, limit)) {
                self.violate(
                    "one-writer",
                    format!("s{}, a superseded primary, keeps its connections", server + 1),
                );
            } else if history.sound_at.is_some_and(|at| has_lasted(at, ABANDONED_AFTER + limit)) {
                self.violate(
                    "no-hang",
                    format!("s{} keeps its connections long after its failure", server + 1),
                );
            }
        }
    }

    /// Iterates over the other servers that take writes, and were replicas since this one last was.
    fn promoted_beside(&self, server: usize) -> impl Iterator<Item = usize> {
        let histories = &self.checkers.servers;
        // The members' checks may have missed a short time as a replica.
        let own = histories[server].known_replica_at;
        (0..histories.len()).filter(move |other| {
            let is_later = histories[*other].replica_at.is_some_and(|at| own.is_none_or(|own| at >= own));
            *other != server && is_later && self.truth.takes_writes(*other)
        })
    }

    /// Returns true if the checks of all members must have shown that `promoted` was a replica after `earlier`, and is none now.
    fn has_seen_promotion(&self, promoted: usize, earlier: usize) -> bool {
        let histories = &self.checkers.servers;
        let first_result = self.scenario.timers.first_result();
        let is_later = |at| histories[earlier].replica_at.is_none_or(|own| at > own + first_result);
        histories[promoted].known_replica_at.is_some_and(|at| is_later(at) && at > self.checkers.disturbed_at)
            && histories[promoted].passed_at + super::STEP >= self.now
            && !self.is_recent(histories[promoted].out_at)
    }

    /// Returns the time from which the members could agree and act. It may lie ahead.
    fn calm_since(&self) -> Duration {
        let healed_at = self.checkers.partitioned_at.map(|at| at + self.scenario.timers.detection());
        self.checkers.disturbed_at.max(healed_at.unwrap_or_default()) + MEMBERSHIP_TIME
    }

    fn is_reached(&self, server: usize) -> bool {
        (0..self.machines.len()).any(|member| self.truth.has_check_path(member, server))
    }

    /// Checks that clients are not kept waiting for longer than a failover takes.
    fn check_service(&mut self, attempt: Attempt) {
        let may_stay_drained = self.scenario.on_recovery == OnRecovery::Manual;
        let servers = 0..self.truth.servers.len();
        let is_fit = |server: usize| {
            self.has_long_been_sound(server)
                && self.checkers.servers[server].passed_at + super::STEP >= self.now
                && !self.is_drained_by_operator(server)
                && !(may_stay_drained && self.checkers.drained_since(server).is_some())
        };
        let is_due = !matches!(attempt, Attempt::Connected { .. })
            && self.now > self.calm_since()
            && servers.clone().any(is_fit)
            && !servers.into_iter().any(|server| self.truth.is_false_primary(server));
        self.checkers.unserved_since = is_due.then(|| self.checkers.unserved_since.unwrap_or(self.now));
        // With few clients, the attempts may belong to different faults.
        let is_sampled = self.scenario.connect_rate > 0.1;
        if is_sampled
            && self
                .checkers
                .unserved_since
                .is_some_and(|since| self.now > since + 2 * self.scenario.timers.detection() + SLACK)
        {
            self.violate("serves", "no client is served, although a server works".to_owned());
        }
    }

    fn sample_member(&mut self, member: usize) {
        let now = self.now;
        let elapsed = now - std::mem::replace(&mut self.checkers.members[member].sampled_at, now);
        let runs = self.machines[member].runs();
        let passes = |server: usize| runs && self.truth.passes_for(member, server);
        let servers = 0..self.truth.servers.len();
        let is_any_passing = servers.clone().any(passes);
        for server in servers.clone() {
            let outage = &mut self.checkers.outages[member][server];
            match (passes(server), outage.lasts) {
                (true, _) => outage.lasts = false,
                (false, false) => *outage = Outage { lasts: true, ..Outage::default() },
                (false, true) if is_any_passing => outage.outlived_for += elapsed,
                (false, true) => outage.shared_for += elapsed,
            }
        }
        for server in servers.filter(|server| !self.truth.has_check_path(member, *server)) {
            let has_better_peer =
                (0..self.machines.len()).any(|peer| self.truth.has_check_path(peer, server));
            let has_witness = self.witnesses(server).next().is_some();
            let is_online = self.truth.is_online(member);
            let is_partitioned =
                has_witness && is_online && !self.truth.reaches(member, self.truth.servers[server].host);
            let history = &mut self.checkers.members[member];
            if has_better_peer {
                history.own_fault_at = Some(now);
            }
            if is_partitioned {
                history.partitioned_at = Some(now);
            }
            if is_online && has_witness {
                history.blind_at = Some(now);
            }
        }
    }

    pub(super) fn observe_attempt(&mut self, attempt: Attempt, is_local: bool) {
        if !is_local {
            let report = &mut self.checkers.report;
            report.attempts += 1;
            if matches!(attempt, Attempt::Connected { server, .. } if self.truth.takes_writes(server)) {
                report.served += 1;
            } else {
                report.last_failure_at = self.now;
            }
            self.check_service(attempt);
        }
        match attempt {
            Attempt::Connected { member, server } => self.check_writer(member, server),
            // A member whose own path has failed cannot know better until it has stepped aside.
            Attempt::Refused(member)
                if !is_local && !self.is_recent(self.checkers.members[member].blind_at) =>
            {
                let is_available = |server: &usize| {
                    self.has_long_been_sound(*server)
                        && self.truth.passes_for(member, *server)
                        && !self.is_recent(self.checkers.servers[*server].out_at)
                };
                if let Some(server) = (0..self.truth.servers.len()).find(is_available) {
                    self.violate(
                        "unharmed",
                        format!("m{} refuses a client, although s{} works", member + 1, server + 1),
                    );
                }
            }
            Attempt::Refused(_) | Attempt::Ignored => {}
        }
    }

    fn check_writer(&mut self, member: usize, server: usize) {
        let now = self.now;
        let limit = self.scenario.timers.detection() + SLACK;
        let histories = &mut self.checkers.servers;
        histories[server].first_used_at.get_or_insert(now);
        let has_lasted =
            |history: &ServerHistory, limit| history.first_used_at.is_some_and(|at| now > at + limit);
        let mut others = (0..histories.len()).filter(|other| *other != server);
        let rival = match self.scenario.database {
            Database::Spares if self.scenario.on_recovery == OnRecovery::Auto => None,
            Database::Spares => others.find(|other| *other > server && has_lasted(&histories[*other], SLACK)),
            Database::Roles if !self.truth.takes_writes(server) => {
                if now > histories[server].wrote_at + limit && !self.truth.servers[server].is_frozen {
                    self.violate(
                        "one-writer",
                        format!("m{} still sends clients to s{}, a replica", member + 1, server + 1),
                    );
                }
                return;
            }
            Database::Roles => {
                if self.truth.is_false_primary(server) {
                    self.check_false_primary(member, server);
                }
                None
            }
        };
        let Some(rival) = rival else { return };
        self.checkers.report.has_two_writers = true;
        // Both sides of a partition may serve, but a member must report that afterwards.
        if self.checkers.partitioned_at.is_none() {
            let what = format!(
                "m{} sends a client to s{}, which lacks the writes of s{}",
                member + 1,
                server + 1,
                rival + 1
            );
            self.violate("one-writer", what);
        } else if !self.is_recent(self.checkers.reported_at) {
            let what = format!(
                "m{} sends a client to s{} beside s{}, and no problem says so",
                member + 1,
                server + 1,
                rival + 1
            );
            self.checkers.unreported.get_or_insert(Violation { checker: "one-writer", at: now, what });
        }
    }

    /// A false primary gets no connection from a member for which the elected one has kept passing.
    fn check_false_primary(&mut self, member: usize, server: usize) {
        let history = self.checkers.members[member];
        let has_elected = (0..self.truth.servers.len()).any(|other| {
            other != server
                && self.has_long_been_sound(other)
                && !self.is_recent(self.checkers.servers[other].out_at)
        });
        if has_elected && !self.is_recent(history.own_fault_at) {
            self.violate(
                "one-writer",
                format!("m{} sends a client to s{}, a false primary", member + 1, server + 1),
            );
        }
    }

    pub(super) fn observe_reset(&mut self, member: usize, connection: &Connection) {
        let server = connection.server;
        self.log(|| format!("m{} resets a connection of s{}", member + 1, server + 1));
        self.checkers.report.resets += 1;
        if self.has_successor(server) || self.is_recent(self.checkers.servers[server].overtaken_at) {
            return;
        }
        self.check_stalled_server(member, server);
        // A connection that was opened by a check from before the server's last fault may be reset for that fault.
        let sound_since = self.checkers.servers[server].sound_since;
        if sound_since.zip(connection.checked_at).is_none_or(|(since, checked_at)| checked_at < since) {
            return;
        }
        if self.is_recent(self.checkers.members[member].partitioned_at) {
            self.checkers.report.has_served_both_sides = true;
        } else {
            self.violate(
                "unharmed",
                format!("m{} resets a connection of s{}, which works", member + 1, server + 1),
            );
        }
    }

    /// Returns true if another server has recently had the right to take this one's writes.
    fn has_successor(&self, server: usize) -> bool {
        let histories = &self.checkers.servers;
        let is_out = self.is_recent(histories[server].out_at) || histories[server].sound_since.is_none();
        let is_rightful =
            |other: usize| is_out || self.scenario.database == Database::Spares && other < server;
        (0..histories.len())
            .any(|other| other != server && self.is_recent(histories[other].sound_at) && is_rightful(other))
    }

    /// A server that stalls or is cut off keeps its connections for a minute, unless it has a successor.
    fn check_stalled_server(&mut self, member: usize, server: usize) {
        let history = &self.checkers.servers[server];
        let may_reset = self.scenario.resets_on_failure
            || self.is_recent(history.replica_at)
            || self.is_recent(history.refused_at)
            || self.is_recent(self.checkers.partitioned_at)
            || self.now >= history.passed_at + ABANDONED_AFTER;
        if history.sound_since.is_none() && !may_reset {
            self.violate(
                "unharmed",
                format!("m{} resets a connection of s{}, which has no successor", member + 1, server + 1),
            );
        }
    }

    /// Judges each automatic drain when its author has just set it.
    pub(super) fn observe_overrides(&mut self, member: usize) {
        for server in 0..self.truth.servers.len() {
            let Some(drain) = self.drain_of(member, server).cloned() else { continue };
            if !self.checkers.drains.insert(drain.version) {
                continue;
            }
            let author = index_of(MemberId(drain.version.member));
            self.log(|| format!("m{} drains s{}: {}", author + 1, server + 1, drain.author));
            // A member repeats a drain to make it firm, or to restore it. With `stay`, one also follows an operator's.
            let history = &self.checkers.servers[server];
            if history.drained_since.is_some()
                || self.scenario.on_recovery == OnRecovery::Stay && self.is_recent(history.out_at)
            {
                continue;
            }
            let outage = self.checkers.outages[author][server];
            let timers = self.scenario.timers;
            // After a fault of all servers, the primary has time to follow its spare. A role check needs no such time.
            let was_shared =
                self.scenario.database == Database::Spares && outage.shared_for > timers.first_result();
            let is_replaced = if was_shared {
                outage.outlived_for > timers.interval * timers.fall
            } else {
                !outage.outlived_for.is_zero()
            };
            self.checkers.servers[server].needless_drain = (!is_replaced).then(|| {
                format!(
                    "m{} has drained s{}, which another server outlived for {:.1?}",
                    author + 1,
                    server + 1,
                    outage.outlived_for
                )
            });
            if !self.has_long_been_sound(server) {
                continue;
            }
            if self.is_recent(self.checkers.members[author].partitioned_at) {
                self.checkers.report.has_served_both_sides = true;
            } else {
                self.violate("unharmed", format!("m{} drains s{}, which works", author + 1, server + 1));
            }
        }
    }

    pub(super) fn observe_demotion(&mut self, member: usize, is_demoted: bool) {
        self.log(|| {
            format!("m{} {}", member + 1, if is_demoted { "steps aside" } else { "owns flows again" })
        });
        if is_demoted && !self.is_recent(self.checkers.members[member].own_fault_at) {
            self.violate(
                "stays",
                format!("m{} steps aside, although its paths are as good as its peers'", member + 1),
            );
        }
    }

    /// Checks the state after all faults have ended.
    pub(super) fn finish(mut self) -> Report {
        let servers = 0..self.truth.servers.len();
        self.checkers.report.drained =
            servers.clone().filter(|server| self.checkers.drained_since(*server).is_some()).collect();
        for server in self.checkers.report.drained.clone() {
            if let Some(what) = self.checkers.servers[server].needless_drain.take() {
                self.violate("recovers", what);
            }
        }
        let writer = servers.into_iter().find(|server| {
            self.truth.takes_writes(*server)
                && !self.checkers.report.drained.contains(server)
                && !self.is_drained_by_operator(*server)
        });
        for member in 0..self.machines.len() {
            if self.truth.hosts[member].site >= self.scenario.serving_sites || !self.machines[member].runs() {
                continue;
            }
            let attempt = self.connect(member, false);
            self.observe_attempt(attempt, false);
            if !matches!(attempt, Attempt::Connected { server, .. } if Some(server) == writer) {
                self.violate(
                    "recovers",
                    format!("a client of m{} does not reach the writer: {attempt:?}", member + 1),
                );
            }
            if self.machines[member].process.as_ref().is_some_and(|process| process.decisions.is_demoted()) {
                self.violate("recovers", format!("m{} still owns no flows", member + 1));
            }
        }
        let mut report = self.checkers.report;
        report.violations.extend(self.checkers.unreported);
        report.log = self.log.unwrap_or_default();
        report
    }

    /// Returns true if a member has a server drained.
    pub(super) fn drains(&self, member: usize, server: usize) -> bool {
        self.drain_of(member, server).is_some()
    }

    /// Returns true if any member has an operator's drain of the server.
    pub(super) fn is_drained_by_operator(&self, server: usize) -> bool {
        (0..self.machines.len())
            .any(|member| self.override_of(member, server).is_some_and(|set| set.cause().is_none()))
    }

    fn drain_of(&self, member: usize, server: usize) -> Option<&Override> {
        self.override_of(member, server).filter(|set| set.cause() == Some(Cause::Failure))
    }

    fn override_of(&self, member: usize, server: usize) -> Option<&Override> {
        let machine = &self.machines[member];
        let service = &machine.file.services[0];
        let subject = OverrideSubject::Backend(service.key(), service.backends[server].key());
        machine.process.as_ref()?.decisions.overrides.overrides().get(self.clock(), &subject)
    }

    /// Iterates over the members that check a working server with success, and that clients reach.
    fn witnesses(&self, server: usize) -> impl Iterator<Item = usize> {
        (0..self.machines.len()).filter(move |member| {
            self.truth.hosts[*member].site < self.scenario.serving_sites
                && self.machines[*member].active().is_some()
                && self.truth.is_online(*member)
                && self.truth.passes_for(*member, server)
        })
    }

    /// Returns true if all members have had the time to see that the server is sound.
    fn has_long_been_sound(&self, server: usize) -> bool {
        self.checkers.servers[server].sound_since.is_some_and(|since| !self.is_recent(Some(since)))
    }

    /// Returns true if the members' checks and votes may not have caught up with an event at this time yet.
    fn is_recent(&self, at: Option<Duration>) -> bool {
        at.is_some_and(|at| self.now <= at + self.scenario.timers.detection() + SLACK)
    }

    fn violate(&mut self, checker: &'static str, what: String) {
        self.log(|| format!("!! {checker}: {what}"));
        let violations = &mut self.checkers.report.violations;
        if violations.iter().all(|known| known.checker != checker) {
            violations.push(Violation { checker, at: self.now, what });
        }
    }
}
