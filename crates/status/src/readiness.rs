//! Determines whether the member is ready, and whether it is safe to lose.
//!
//! Nothing here waits for a lock, a file or another thread, because routers treat a member that does not answer as dead.

use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use phalanx_admin::Code;
use phalanx_flow::MemberId;
use phalanx_forwarder::Forwarder;
use phalanx_membership::{MemberState, View};

use crate::impediments::Impediment;
use crate::lease::Lease;
use crate::named;
use crate::problems::{Problems, Severity};

/// A forwarder without a heartbeat for this long counts as dead. Its threads wake ten times per second.
pub const FORWARDER_DEAD: Duration = Duration::from_millis(500);

/// The member's state, as `/healthz`, the service manager and VIP advertisement see it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReadinessState {
    /// The reasons why the member is not ready, as `/healthz` gives them. Empty if it is ready.
    pub obstacles: Vec<String>,
    /// The reasons why connections could break if the member died now.
    pub loss_risks: Vec<String>,
    /// The member is in the row table, which assigns flows to their owners and backups.
    pub active: bool,
    /// The member is handing over its flows, and will then exit.
    pub leaving: bool,
    /// The loops that have not run for two seconds.
    pub stalled: Vec<&'static str>,
}

/// A loop that is idle for this long has stalled. Each normally runs several times per second.
const STALL_TIMEOUT: Duration = Duration::from_secs(2);

/// The control task publishes its status several times per second, but a large reload can block it for seconds. After
/// this long it counts as stopped, and with it replication and backend table updates.
const CONTROL_DEAD: Duration = Duration::from_secs(30);

/// The facts that the control task last published.
struct Report {
    at: Instant,
    view: Arc<View>,
    loss_risks: Vec<String>,
}

/// The source of the member's [`ReadinessState`]. The control task updates it, and any thread can read it.
pub struct Readiness {
    local: MemberId,
    /// How long the other members take to confirm that a member is dead.
    confirm_after: Duration,
    forwarder: Arc<dyn Forwarder>,
    lease: Arc<Lease>,
    problems: Problems,
    report: ArcSwap<Report>,
}

impl Readiness {
    /// Creates the readiness of a member that has not joined yet.
    pub fn new(
        local: MemberId,
        confirm_after: Duration,
        forwarder: Arc<dyn Forwarder>,
        lease: Arc<Lease>,
        problems: Problems,
    ) -> Self {
        let report = Report { at: Instant::now(), view: Arc::default(), loss_risks: Vec::new() };
        Self { local, confirm_after, forwarder, lease, problems, report: ArcSwap::from_pointee(report) }
    }

    /// Stores the control task's latest facts. The call also serves as that task's heartbeat.
    pub fn update(&self, at: Instant, view: Arc<View>, loss_risks: Vec<String>) {
        self.report.store(Arc::new(Report { at, view, loss_risks }));
    }

    /// Returns the member's current state.
    pub fn current(&self) -> ReadinessState {
        let status = self.report.load();
        let loops = [
            ("the forwarder", self.forwarder.idle_for()),
            ("the membership thread", self.lease.idle_for()),
            ("the control task", status.at.elapsed()),
        ];
        ReadinessState {
            obstacles: self.obstacles(&status),
            loss_risks: status.loss_risks.clone(),
            active: self.state(&status) == Some(MemberState::Active),
            leaving: self.state(&status) == Some(MemberState::Leaving),
            stalled: loops.iter().filter(|(_, idle)| *idle > STALL_TIMEOUT).map(|(name, _)| *name).collect(),
        }
    }

    /// Returns true if the member is ready, or lacks only a path to some backends or clients. Its peers then own the flows, and it can
    /// still hand packets off to them.
    pub fn can_hand_off(&self) -> bool {
        self.state(&self.report.load()) == Some(MemberState::Active)
            && self.faults().is_empty()
            && ![Impediment::Host, Impediment::HandOffs]
                .into_iter()
                .any(|kind| self.problems.impediments().has(kind))
    }

    /// Returns false while the forwarder has stalled.
    pub fn is_forwarding(&self) -> bool {
        self.forwarder.idle_for() <= FORWARDER_DEAD
    }

    /// Lists the reasons not to be ready that no driver can report, because it has stopped or hears nothing.
    pub fn faults(&self) -> Vec<(Code, String)> {
        let status = self.report.load();
        // Until `confirm_after` has passed, the member cannot tell whether it is partitioned or the last one alive.
        let has_no_lease =
            self.state(&status) == Some(MemberState::Active) && self.lease.missing_for() > self.confirm_after;
        let faults = [
            (!self.is_forwarding(), Code::MemberStalled, "the forwarder has stalled"),
            (
                has_no_lease,
                Code::MemberIsolated,
                "this member has no lease because no peer is responding; check its network links to the other members",
            ),
            (
                status.at.elapsed() > CONTROL_DEAD,
                Code::MemberStalled,
                "the control task has stalled; restart this member",
            ),
        ];
        faults
            .into_iter()
            .filter(|(applies, ..)| *applies)
            .map(|(_, code, reason)| (code, reason.to_owned()))
            .collect()
    }

    fn state(&self, status: &Report) -> Option<MemberState> {
        status.view.get(self.local).map(|member| member.state)
    }

    /// Lists the reasons why routers must not send packets to this member.
    fn obstacles(&self, status: &Report) -> Vec<String> {
        let mut reasons = Vec::new();
        let state = self.state(status);
        let active = state == Some(MemberState::Active);
        if state == Some(MemberState::Leaving) {
            reasons.push("this member is leaving".to_owned());
        } else if !active {
            let awaited = if state == Some(MemberState::Joining) {
                awaited(&status.view, self.local)
            } else {
                String::new()
            };
            let state = state.map_or("unknown", state_name);
            reasons.push(format!("this member is {state}, not active{awaited}"));
        }
        reasons.extend(self.faults().into_iter().map(|(_, reason)| reason));
        // The problems only explain why a member is not active.
        reasons.extend(if active {
            self.problems.impediments().reasons()
        } else {
            self.problems.of(Severity::NotReady)
        });
        reasons
    }
}

/// Describes the members that a joining member waits for. The text is empty until the others know of the join.
fn awaited(view: &View, local: MemberId) -> String {
    let Some(name) = view.pending else { return String::new() };
    let others = view.members.iter().filter(|member| member.id != local && !member.is_ready_for(name));
    let others: Vec<String> = others.map(|member| named(member.id)).collect();
    if others.is_empty() {
        String::new()
    } else {
        format!(": waiting for flow transfers from member {}", others.join(", member "))
    }
}

/// The name of a member's state in the admin API.
pub const fn state_name(state: MemberState) -> &'static str {
    match state {
        MemberState::Joining => "joining",
        MemberState::Active => "active",
        MemberState::Leaving => "leaving",
    }
}
