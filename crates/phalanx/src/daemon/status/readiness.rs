//! Determines whether the member is ready, and whether it is safe to lose.
//!
//! Nothing here waits for a lock, a file or another thread, because routers treat a member that does not answer as dead.

use std::net::IpAddr;
use std::time::Duration;

use phalanx_admin::Health;
use phalanx_flow::MemberId;
use phalanx_flow::member::Liveness;
use phalanx_membership::{MemberState, View};

use super::members::state_name;
use super::{Source, Status};
use crate::daemon::notices::Severity;
use crate::messages::counted;

/// A forwarder without a heartbeat for this long counts as dead. Its threads wake ten times per second.
const FORWARDER_DEAD: Duration = Duration::from_millis(500);

/// The member's state, as reported to the supervisor.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::daemon) struct Condition {
    /// The reasons why the member is not ready, as `/healthz` gives them. Empty if it is ready.
    pub(in crate::daemon) obstacles: Vec<String>,
    /// Whether no connection would break if the member died now.
    pub(in crate::daemon) safe_to_lose: bool,
    /// The member is handing over its flows, and will then exit.
    pub(in crate::daemon) leaving: bool,
    /// The loops that have not run for [`STALL_TIMEOUT`].
    pub(in crate::daemon) stalled: Vec<&'static str>,
}

/// A loop that is idle for this long has stalled. Each normally runs several times per second.
const STALL_TIMEOUT: Duration = Duration::from_secs(2);

/// The control task publishes its status several times per second, but a large reload can block it for seconds. After
/// this long it counts as stopped, and with it replication and backend table updates.
const CONTROL_DEAD: Duration = Duration::from_secs(30);

impl Source {
    pub(super) fn evaluate_health(&self) -> Health {
        let status = self.shared.status.load();
        let mut reasons = self.obstacles(&status);
        let ready = reasons.is_empty();
        let loss_risks = loss_risks(&status, self.local);
        let safe_to_lose = self.state(&status) == Some(MemberState::Active) && loss_risks.is_empty();
        reasons.extend(loss_risks);
        Health { ready, safe_to_lose, reasons, notes: notes(&status) }
    }

    /// Returns the member's state for the supervisor and for VIP advertisement.
    pub(in crate::daemon) fn condition(&self) -> Condition {
        let status = self.shared.status.load();
        let loops = [
            ("the forwarder", self.forwarder.idle_for()),
            ("the membership", self.shared.lease.idle_for()),
            ("the control task", status.at.elapsed()),
        ];
        Condition {
            obstacles: self.obstacles(&status),
            safe_to_lose: loss_risks(&status, self.local).is_empty(),
            leaving: self.state(&status) == Some(MemberState::Leaving),
            stalled: loops.iter().filter(|(_, idle)| *idle > STALL_TIMEOUT).map(|(name, _)| *name).collect(),
        }
    }

    fn state(&self, status: &Status) -> Option<MemberState> {
        status.view.get(self.local).map(|member| member.state)
    }

    /// Lists the reasons why routers must not send packets to this member.
    fn obstacles(&self, status: &Status) -> Vec<String> {
        let mut reasons = Vec::new();
        let state = self.state(status);
        let active = state == Some(MemberState::Active);
        if !active {
            let awaited = if state == Some(MemberState::Joining) {
                awaited(&status.view, self.local)
            } else {
                String::new()
            };
            let state = state.map_or("unknown", state_name);
            reasons.push(format!("this member is {state}, not active{awaited}"));
        }
        if self.forwarder.idle_for() > FORWARDER_DEAD {
            reasons.push("the forwarder stands still".to_owned());
        }
        // Until `confirm_after` has passed, the member cannot tell whether it is partitioned or the last one alive.
        if active && self.shared.lease.missing_for() > self.confirm_after {
            reasons.push(
                "this member has no lease, because no other member answers it: check its links to them"
                    .to_owned(),
            );
        }
        if status.at.elapsed() > CONTROL_DEAD {
            reasons.push("the control task stands still: restart this member".to_owned());
        }
        reasons.extend(self.shared.notices.of(Severity::NotReady));
        reasons
    }
}

/// Describes the members that a joining member waits for. The text is empty until the others know of the join.
fn awaited(view: &View, local: MemberId) -> String {
    let Some(name) = view.pending else { return String::new() };
    let others = view.members.iter().filter(|member| member.id != local && !member.is_ready_for(name));
    let others: Vec<String> = others.map(|member| member.id.to_string()).collect();
    if others.is_empty() {
        String::new()
    } else {
        format!(": it waits for what {} sends it", others.join(", "))
    }
}

/// Lists the reasons why connections could break if the member died now.
fn loss_risks(status: &Status, local: MemberId) -> Vec<String> {
    let mut reasons = Vec::new();
    let owners = status.table.table.members();
    if owners.iter().all(|owner| owner.id == local) {
        reasons.push("there is no other member to be the backup".to_owned());
    }
    if status.lacks_backups {
        let flows = counted(
            status.unprotected as usize,
            "flow is not acknowledged by its backup yet",
            "flows are not acknowledged by their backup yet",
        );
        reasons.push(flows);
    }
    let waiting: usize = status.transfers.iter().map(|transfer| transfer.total - transfer.acked).sum();
    if waiting > 0 {
        let records = counted(waiting, "record of transfer tables is", "records of transfer tables are");
        reasons.push(format!("{records} on their way"));
    }
    if status.view.pending.is_some() {
        reasons.push("a change of members is planned and not yet in force".to_owned());
    }
    if let Some(suspect) = status.view.members.iter().find(|member| member.liveness != Liveness::Alive) {
        reasons.push(format!("member {} is suspected: it may be the backup", suspect.id));
    }
    reasons
}

/// Lists facts that may interest the operator but put no connection at risk. A host that is switched off has no
/// connections.
fn notes(status: &Status) -> Vec<String> {
    let mut notes = Vec::new();
    if !status.unresolved.is_empty() {
        let who: Vec<String> = status.unresolved.iter().map(IpAddr::to_string).collect();
        notes.push(format!("no next hop for {}: switched off, or without a route", who.join(", ")));
    }
    notes
}
