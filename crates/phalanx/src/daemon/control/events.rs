//! Reports the events of the membership and the control core to the operator.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

use phalanx_admin::ChangeLevel::{self, Info, Warning as Warn};
use phalanx_config::counted;
use phalanx_control::Event as ControlEvent;
use phalanx_decisions::actions::name_lookup;
use phalanx_decisions::member::lost_members::Forgotten;
use phalanx_flow::MemberId;
use phalanx_flow::member::Liveness;
use phalanx_membership::{DownReason, Event as MemberEvent, MemberState, View, Warning};
use phalanx_replication::Event as ReplicationEvent;
use phalanx_status::{
    About, Code, EventKind, Problems, Reporter, Severity, Subject, condition, named, names,
};
use tracing::field::display;

use super::known_members::KnownMembers;
use crate::daemon::state_snapshot::DriverCounters;

/// The minimum interval between log events about one peer's full table, which refuses records in every batch.
const PEER_FULL_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Live peers are back in the view within this time after the routes to them have returned.
const RETURN_TIME: Duration = Duration::from_secs(5);

/// A member that resumes after a pause has noticed its expired lease within this time.
const RESUME_TIME: Duration = Duration::from_secs(1);

/// Returns the fixed log message for a membership warning, and the member that it is about.
pub(super) const fn summarize(warning: &Warning) -> (&'static str, Option<MemberId>) {
    match warning {
        Warning::BackendsDiffer(id) => ("backends differ between members", Some(*id)),
        Warning::ServicesDiffer { id, .. } => ("services differ between members", Some(*id)),
        Warning::SharedDiffers { id, .. } => ("cluster-wide setting differs between members", Some(*id)),
        Warning::SlowPath { id, .. } | Warning::TooDistant(id) => {
            ("high round-trip time to member", Some(*id))
        }
        Warning::EchoFails(id) => ("hand-off path to member is failing", Some(*id)),
        Warning::NotReady(id) => ("membership change proceeded without member", Some(*id)),
        Warning::LocalFaultAssumed => ("half or more of the peers are not responding", None),
    }
}

/// Returns the code and the subject of a membership warning.
pub(super) fn about(warning: &Warning) -> About {
    let code = match warning {
        Warning::BackendsDiffer(_) => Code::BackendsDiffer,
        Warning::ServicesDiffer { .. } => Code::ServicesDiffer,
        Warning::SharedDiffers { .. } => Code::SettingsDiffer,
        Warning::SlowPath { .. } | Warning::TooDistant(_) => Code::PeerSlow,
        Warning::EchoFails(_) => Code::HandOffsBlocked,
        Warning::NotReady(_) => Code::TransferIncomplete,
        Warning::LocalFaultAssumed => Code::MemberIsolated,
    };
    (code, Subject { member: summarize(warning).1.map(|id| id.0), ..Subject::default() }).into()
}

/// Writes events to the log, the history and the counters.
#[derive(Default)]
pub(crate) struct EventLog {
    pub(super) counters: DriverCounters,
    problems: Problems,
    /// Report one-off warnings, the lost members, and a refused forwarding plan.
    warning_reporter: Reporter,
    lost_reporter: Reporter,
    plan_reporter: Reporter,
    /// The members that were lost while this member [had no route to its peers](KnownMembers::lacks_route_to_peers), or
    /// just after.
    lost_without_route: HashSet<MemberId>,
    lacked_route_at: Option<Instant>,
    /// When each peer's refusal of records was last logged.
    peer_full_logged: HashMap<MemberId, Instant>,
}

impl EventLog {
    pub(crate) fn new(problems: Problems) -> Self {
        Self {
            warning_reporter: problems.reporter(),
            lost_reporter: problems.reporter(),
            plan_reporter: problems.reporter(),
            problems,
            ..Self::default()
        }
    }

    /// Counts a refused reload of the file, which the caller has logged.
    pub(super) fn count_refused_reload(&mut self, error: &str) {
        self.counters.reloads_refused += 1;
        self.add_to_history(EventKind::Other, ChangeLevel::Error, &format!("reload refused: {error}"));
    }

    /// Reports a membership event, which `known_members` has already handled. `was_lost` is true if the event's member
    /// was listed as lost until now.
    pub(super) fn handle_member_event(
        &mut self,
        event: MemberEvent,
        was_lost: bool,
        known_members: &KnownMembers,
    ) {
        match event {
            // Most of these clear before an operator could react. `Monitors::check_view` reports those that persist.
            MemberEvent::Warning(
                Warning::BackendsDiffer(_) | Warning::EchoFails(_) | Warning::LocalFaultAssumed,
            ) => {}
            // `CompatibilityMonitor` reports it for as long as this lasts.
            MemberEvent::Warning(Warning::SharedDiffers { .. }) => {}
            MemberEvent::Warning(warning) => {
                let (summary, member) = summarize(&warning);
                let member = member.map(display);
                let condition =
                    condition!(about(&warning), Severity::Warning, summary, warning.describe(named), member);
                self.warning_reporter.report_once(Instant::now(), condition.with_changing_figures());
            }
            MemberEvent::MemberUp(id) => self.handle_member_up(id, was_lost, known_members),
            MemberEvent::MemberDown { id, reason } => self.handle_member_down(id, reason, known_members),
            MemberEvent::Liveness { id, liveness } => self.report_liveness(id, liveness, known_members),
            MemberEvent::StateChanged(state) => self.report_own_state(state),
            // This member sent no probes while it was paused.
            MemberEvent::ProbesUnanswered
                if self.problems.resumed_at().is_some_and(|at| at.elapsed() < RESUME_TIME) => {}
            MemberEvent::ProbesUnanswered => {
                tracing::warn!("no peer is responding; this member may be partitioned");
                self.add_to_history(
                    EventKind::Member,
                    Warn,
                    "no peer is responding: this member may be partitioned, so it asks its peers before it serves their connections",
                );
            }
            other => tracing::debug!(?other, "membership event"),
        }
    }

    /// Adds an event about this member to the history. The caller logs it.
    pub(super) fn add_to_history(&self, kind: EventKind, level: ChangeLevel, text: &str) {
        self.problems.history().add(kind, level, Subject::default(), text);
    }

    /// Adds a change of the view to the history, unless this host has no route to its peers. Its view then keeps
    /// changing, and says nothing about them.
    fn add_view_change(
        &self,
        known_members: &KnownMembers,
        subject: Subject,
        level: ChangeLevel,
        text: &str,
    ) {
        if !known_members.lacks_route_to_peers() {
            self.problems.history().add(EventKind::Member, level, subject, text);
        }
    }

    /// Adds an event about another member to the history.
    fn add_about(&self, known_members: &KnownMembers, id: MemberId, level: ChangeLevel, text: &str) {
        self.add_view_change(known_members, Subject::member(id.0), level, text);
    }

    /// Returns a member's name as a log field, which is omitted while the name is unknown.
    fn name_field(id: MemberId) -> Option<String> {
        names::all().get(id.0).map(str::to_owned)
    }

    fn handle_member_up(&mut self, id: MemberId, rejoined: bool, known_members: &KnownMembers) {
        let name = known_members.name_of(id);
        self.report_lost(Instant::now(), known_members);
        self.add_about(
            known_members,
            id,
            Info,
            &format!("{name} is up{}", if rejoined { " again" } else { "" }),
        );
        tracing::info!(member = %id, name = Self::name_field(id), address = known_members.address_of(id).map(display), rejoined, "member up");
    }

    /// Reports that a member has left, restarted or failed. A failure also notes whether this host had a route to its
    /// peers, because without one this member may be the one at fault.
    fn handle_member_down(&mut self, id: MemberId, reason: DownReason, known_members: &KnownMembers) {
        let (name, address) = (known_members.name_of(id), known_members.address_of(id).map(display));
        match reason {
            DownReason::Left => {
                self.report_lost(Instant::now(), known_members);
                tracing::info!(member = %id, name = Self::name_field(id), address, ?reason, "member left");
                self.add_about(known_members, id, Info, &format!("{name} left the cluster gracefully"));
            }
            DownReason::Restarted => {
                tracing::warn!(member = %id, name = Self::name_field(id), address, ?reason, "member restarted");
                let is_remote = known_members.remote_sites().contains_key(&id);
                let effect = if is_remote { "" } else { "; its connections failed over to its backups" };
                self.add_about(known_members, id, Warn, &format!("{name} restarted{effect}"));
            }
            DownReason::Confirmed => {
                // A suspicion from the time without routes may still be confirmed after they have returned.
                let is_returning = self.lacked_route_at.is_some_and(|at| at.elapsed() < RETURN_TIME);
                if is_returning || known_members.lacks_route_to_peers() {
                    self.lost_without_route.insert(id);
                } else {
                    self.lost_without_route.remove(&id);
                }
                self.report_lost(Instant::now(), known_members);
            }
        }
    }

    /// Reports each lost member as a problem, or this host's lack of routes if that explains the loss.
    ///
    /// Call it once per second, because the routes to the peers may change.
    pub(super) fn report_lost(&mut self, now: Instant, known_members: &KnownMembers) {
        let lacks_route = known_members.lacks_route_to_peers();
        if lacks_route {
            self.lacked_route_at = Some(now);
        }
        let isolation = lacks_route.then(|| {
            let detail = "this host has no route to any other member, so it cannot tell whether they are running; restore its routes";
            condition!(Code::MemberIsolated, Severity::Warning, "no route to any member", detail).raise_after(Duration::from_secs(1))
        });
        let down = |id: MemberId| {
            let name = known_members.name_of(id);
            // Another site cannot tell a failure from a cut. All sites use one sentence, so that it is listed once.
            let detail = match known_members.site_of(id).filter(|_| !known_members.remote_sites().is_empty())
            {
                Some(site) => format!(
                    "{name} at site {site} is down or unreachable; check its host, its daemon and the WAN"
                ),
                None => format!(
                    "{name} is down, and its connections failed over to its backups; check its host and its daemon"
                ),
            };
            let about = (Code::MemberDown, Subject::member(id.0));
            let down = condition!(about, Severity::Warning, "member down", detail, member = %id, name = Self::name_field(id), address = known_members.address_of(id).map(display), reason = %"Confirmed");
            // The member may only seem lost because this host lacked a route. It is reported once it has had time to
            // return.
            if self.lost_without_route.contains(&id) {
                (!lacks_route).then(|| down.raise_after(RETURN_TIME))
            } else {
                Some(down)
            }
        };
        self.lost_reporter.report(now, known_members.lost().filter_map(|(id, ..)| down(id)).chain(isolation));
    }

    /// Reports that a member is suspected, responds again, or is down.
    fn report_liveness(&self, id: MemberId, liveness: Liveness, known_members: &KnownMembers) {
        let (name, address) = (known_members.name_of(id), known_members.address_of(id).map(display));
        match liveness {
            Liveness::Suspect => {
                tracing::warn!(member = %id, name = Self::name_field(id), address, ?liveness, "member not responding; failing over to its backups");
                self.add_about(
                    known_members,
                    id,
                    Warn,
                    &format!("{name} is not responding; its backups are serving its connections"),
                );
            }
            Liveness::Alive => {
                tracing::info!(member = %id, name = Self::name_field(id), address, ?liveness, "member responding again");
                self.add_about(known_members, id, Info, &format!("{name} is responding again"));
            }
            // `handle_member_down` adds the history entry.
            Liveness::Down => {
                tracing::info!(member = %id, name = Self::name_field(id), address, ?liveness, "member marked down")
            }
        }
    }

    fn report_own_state(&self, state: MemberState) {
        let text = match state {
            MemberState::Joining => {
                tracing::info!(?state, "this member is joining");
                "this member is joining the cluster"
            }
            MemberState::Active => {
                tracing::info!(?state, "this member is active");
                "this member is active and owns its share of the connections"
            }
            MemberState::Leaving => {
                tracing::info!(?state, "this member is leaving");
                "this member is leaving and no longer owns connections"
            }
        };
        self.add_to_history(EventKind::Member, Info, text);
    }

    /// Reports that a lost member is no longer listed. Without a `reason`, an operator has asked for that.
    pub(super) fn handle_forgotten(
        &mut self,
        id: MemberId,
        reason: Option<Forgotten>,
        known_members: &KnownMembers,
    ) {
        let why = match reason {
            None => {
                tracing::info!(member = %id, "member forgotten; no longer listed");
                "an operator has run `phalanx forget`".to_owned()
            }
            Some(Forgotten::Expired) => {
                tracing::info!(member = %id, "member down for a day; no longer listed");
                "it has been down for a day".to_owned()
            }
            Some(Forgotten::ReplacedBy(successor)) => {
                tracing::info!(member = %id, %successor, "member replaced; no longer listed");
                format!("{} has replaced it", known_members.name_of(successor))
            }
        };
        self.add_about(
            known_members,
            id,
            Info,
            &format!("{} is no longer listed, because {why}", known_members.name_of(id)),
        );
        self.report_lost(Instant::now(), known_members);
    }

    /// Logs and counts an event of the control core, and reports the problems that it shows.
    pub(super) fn handle_core_event(
        &mut self,
        event: &ControlEvent,
        view: &View,
        known_members: &KnownMembers,
    ) {
        match event {
            ControlEvent::Installed(_) => self.plan_reporter.report(Instant::now(), []),
            ControlEvent::NotInstalled(error) => {
                let detail =
                    format!("the forwarder rejected new tables and keeps using the previous ones: {error}");
                let refusal = condition!(
                    Code::TablesRejected,
                    Severity::Warning,
                    "cannot update forwarding tables",
                    detail
                );
                self.plan_reporter.report(Instant::now(), [refusal]);
            }
            ControlEvent::Unranked(error) => {
                tracing::error!(%error, "cannot assign flow owners for the cluster view")
            }
            ControlEvent::ViewChanged => {
                let digest = format!("{:016x}", view.digest.0);
                let owners = view.ranked().count();
                let message = match owners {
                    0 => "no member owns connections yet".to_owned(),
                    1 => "one member owns all connections".to_owned(),
                    count => format!("{count} members share the connections"),
                };
                tracing::info!(
                    members = view.members.len(),
                    members_taking_connections = owners,
                    digest,
                    "cluster view changed"
                );
                self.add_view_change(known_members, Subject::default(), Info, &message);
            }
            ControlEvent::Slots(_)
            | ControlEvent::Preallocated
            | ControlEvent::ReadyToLeave
            | ControlEvent::HandshakesStalled(..)
            | ControlEvent::Planned(0) => {}
            ControlEvent::Planned(records) => {
                tracing::info!(records, "copying flow records to their new owners and backups");
                let records = counted(*records, "flow record", "flow records");
                self.add_view_change(
                    known_members,
                    Subject::default(),
                    Info,
                    &format!("transferring {records} to new owners and backups"),
                );
            }
            ControlEvent::ReadyFor(name) => {
                tracing::info!(
                    pending = format!("{:016x}", name.0),
                    "finished sending the flow records that a planned join or leave needs"
                );
            }
            ControlEvent::StuckFor(_, peers) => {
                let peers = name_lookup::list(&peers.iter().map(named).collect::<Vec<_>>());
                let detail = format!(
                    "a membership change proceeded although these members did not acknowledge their flow transfers: {peers}; \
                     check that their cluster.transfer_port is reachable"
                );
                let timeout = condition!(
                    Code::TransferIncomplete,
                    Severity::Warning,
                    "flow transfer timed out",
                    detail,
                    peers
                );
                self.warning_reporter.report_once(Instant::now(), timeout);
            }
            ControlEvent::Replication(event) => self.handle_replication(event),
            ControlEvent::Resynchronised(peer, records) => {
                tracing::warn!(%peer, records, "replication queue overflowed; resynchronizing peer");
            }
            ControlEvent::Adopted(flows) => self.counters.found_by_scan += *flows as u64,
            ControlEvent::EventsLost(0) => {}
            ControlEvent::EventsLost(flows) => {
                self.counters.found_by_scan += *flows as u64;
                tracing::warn!(flows, "table scan found flows that may not be replicated");
            }
            ControlEvent::PartitionSuspected(true) => {
                tracing::warn!(
                    "half or more of the members are down; handing unknown flows to them in case this member is partitioned"
                );
            }
            ControlEvent::PartitionSuspected(false) => {
                tracing::info!(
                    "traffic is arriving and the lost members have not returned; serving their unknown flows"
                );
            }
            ControlEvent::Discarded(records, phalanx_control::Discard::LongAbsence) => {
                let reason = "this member was absent for so long that its peers may have reused the connections' sources";
                tracing::warn!(records, reason, "records of idle connections discarded");
            }
            ControlEvent::Discarded(records, cause) => {
                let reason = match cause {
                    phalanx_control::Discard::OtherRows => "other members hold their rows",
                    phalanx_control::Discard::LaterBoot => "this member has run without them since",
                    _ => "their connections had ended when this member stopped, paused or was cut off",
                };
                tracing::info!(records, reason, "records discarded");
            }
            ControlEvent::HandoverEnded(dropped) => {
                tracing::info!(dropped, "handover complete; released records now held by other members")
            }
        }
    }

    /// Logs and counts the replicator's transfers, and warns of a peer that refuses records.
    fn handle_replication(&mut self, event: &ReplicationEvent) {
        match event {
            ReplicationEvent::AllDone => tracing::debug!("all flow transfers complete"),
            ReplicationEvent::TransferDone { to, .. } => {
                self.counters.transfers_done += 1;
                tracing::debug!(%to, "flow transfer complete");
            }
            ReplicationEvent::TransferDropped { to, records } => {
                self.counters.transfers_given_up += 1;
                tracing::info!(%to, records, "flow transfer cancelled; receiver is no longer a member");
            }
            ReplicationEvent::PeerFull { peer, refused } => {
                let now = Instant::now();
                let logged = &mut self.peer_full_logged;
                logged.retain(|_, at| now.duration_since(*at) < PEER_FULL_LOG_INTERVAL);
                if let Entry::Vacant(entry) = logged.entry(*peer) {
                    entry.insert(now);
                    tracing::warn!(%peer, refused, "peer refused flow records; those flows have no backup");
                }
            }
            // `Resynchronised` already reports a replication overflow, and `phalanx_control` handles digests itself.
            ReplicationEvent::Overflow { .. }
            | ReplicationEvent::Digests { .. }
            | ReplicationEvent::Pins(_)
            | ReplicationEvent::Time(_)
            | ReplicationEvent::Differing { .. } => {}
        }
    }
}
