//! Handles the events of the membership and the control core, and reports them to the operator.

use std::time::{Duration, Instant};

use phalanx_admin::ChangeLevel::{self, Info, Warning as Warn};
use phalanx_control::Event as ControlEvent;
use phalanx_flow::MemberId;
use phalanx_flow::member::Liveness;
use phalanx_membership::{DownReason, Event as MemberEvent, MemberState, Warning};
use phalanx_replication::Event as ReplicationEvent;

use super::{ControlDriver, End};
use crate::daemon::membership::Command;
use phalanx_config::counted;
use phalanx_status::Severity;

/// How long a dead member stays listed if it does not return.
const LOST_KEPT: Duration = Duration::from_secs(24 * 3600);

/// The notice topic for a plan that the forwarder refused.
const REFUSED_PLAN: &str = "plan";

/// Returns the notice topic for a member.
fn topic_of(id: MemberId) -> String {
    format!("member {id}")
}

impl ControlDriver {
    pub(super) fn handle_member_event(&mut self, event: MemberEvent) -> Option<End> {
        match event {
            MemberEvent::Refused { by, reason } => return Some(End::Refused(reason.sentence(by))),
            MemberEvent::Left => return Some(End::Left),
            // Most of these clear before an operator could react. `report_view_problems` reports those that persist.
            MemberEvent::Warning(
                Warning::BackendsDiffer(_) | Warning::EchoFails(_) | Warning::DistrustsItself,
            ) => {}
            MemberEvent::Warning(warning) => {
                tracing::warn!("{warning}");
                self.state.warnings.insert(warning.to_string(), Instant::now());
            }
            MemberEvent::MemberUp(id) => {
                let name = self.name_of(id);
                self.state.lost.remove(&id);
                if !self.shared.notices.resolve(&topic_of(id), &format!("{name} is back")) {
                    self.report(Info, &format!("{name} is here"));
                }
            }
            MemberEvent::MemberDown { id, reason } => self.handle_member_down(id, reason),
            MemberEvent::Liveness { id, liveness: Liveness::Suspect } => {
                let name = self.name_of(id);
                self.report(
                    Warn,
                    &format!("{name} does not answer: its backups serve its connections meanwhile"),
                );
            }
            MemberEvent::Liveness { id, liveness: Liveness::Alive } => {
                self.report(Info, &format!("{} answers again", self.name_of(id)));
            }
            MemberEvent::StateChanged(MemberState::Joining) => self.report(Info, "this member joins"),
            MemberEvent::StateChanged(MemberState::Active) => {
                self.report(Info, "this member is active: it takes its share of the connections");
            }
            MemberEvent::StateChanged(MemberState::Leaving) => {
                self.report(Info, "this member is leaving: it owns no connections any more");
            }
            MemberEvent::Unheard => {
                self.report(
                    Warn,
                    "no other member answers this one: it may be cut off, and asks what they know before it serves their connections",
                );
                self.core.handle_isolation(Instant::now());
            }
            other => tracing::debug!(?other, "membership"),
        }
        None
    }

    /// Logs a change and adds it to the history.
    pub(super) fn report(&self, level: ChangeLevel, message: &str) {
        match level {
            Info => tracing::info!("{message}"),
            Warn => tracing::warn!("{message}"),
            ChangeLevel::Error => tracing::error!("{message}"),
        }
        self.shared.notices.history().add(level, message);
    }

    /// Formats a member's ID and address for messages.
    pub(super) fn name_of(&self, id: MemberId) -> String {
        match self.state.addresses.get(&id) {
            Some(address) => format!("member {id} ({address})"),
            None => format!("member {id}"),
        }
    }

    fn handle_member_down(&mut self, id: MemberId, reason: DownReason) {
        let name = self.name_of(id);
        match reason {
            DownReason::Left => self.report(Info, &format!("{name} has left, as it was told to")),
            DownReason::Restarted => {
                self.report(Warn, &format!("{name} has started anew: its backups have its connections"));
            }
            DownReason::Confirmed => {
                self.state.lost.insert(id, Instant::now());
                let message = format!(
                    "{name} is down: its backups have taken over its connections; see whether its machine and its daemon run"
                );
                self.shared.notices.set(&topic_of(id), Severity::Warning, &message);
            }
        }
    }

    /// Forgets members that have been dead for [`LOST_KEPT`]. One that was replaced under a new ID never returns.
    pub(super) fn forget_lost(&mut self, now: Instant) {
        let notices = &self.shared.notices;
        self.state.lost.retain(|id, at| {
            let kept = now.duration_since(*at) < LOST_KEPT;
            if !kept {
                notices.clear(&topic_of(*id));
            }
            kept
        });
    }

    pub(super) fn handle_core(&mut self, event: ControlEvent) {
        match event {
            ControlEvent::Installed(destinations) => {
                self.shared.notices.clear(REFUSED_PLAN);
                self.next_hops.set_destinations(destinations);
                self.store_checkpoint();
            }
            ControlEvent::NotInstalled(error) => {
                // Later plans will be refused too. A notice logs the error only once.
                let message = format!("the forwarder refused a plan, the one before goes on: {error}");
                self.shared.notices.set(REFUSED_PLAN, Severity::Warning, &message);
            }
            ControlEvent::Unranked(error) => tracing::error!("the view cannot be ranked: {error}"),
            ControlEvent::ViewChanged => {
                let view = self.core.view();
                let digest = format!("{:016x}", view.digest.0);
                let message = match view.ranked().count() {
                    0 => "no member owns connections yet".to_owned(),
                    1 => "one member owns all connections".to_owned(),
                    count => format!("{count} members share the connections"),
                };
                tracing::info!(digest, "{message}");
                self.shared.notices.history().add(Info, &message);
            }
            ControlEvent::Slots(slots) => self.membership.command(Command::Slots(slots)),
            ControlEvent::Planned(0) => {}
            ControlEvent::Planned(records) => {
                tracing::debug!(records, "transfers begin");
                let what = counted(records, "record of a connection goes", "records of connections go");
                let message = format!("{what} to the members that are to hold them");
                self.report(Info, &message);
            }
            ControlEvent::RoomMade => self.membership.command(Command::RoomMade),
            ControlEvent::ReadyFor(name) => {
                tracing::debug!(pending = format!("{:016x}", name.0), "ready for a planned change");
                self.membership.command(Command::Done(name));
            }
            ControlEvent::StuckFor(name, peers) => {
                let message = format!(
                    "members {peers:?} do not acknowledge what they are sent for a planned change, which goes on without: \
                     check the path to their transfer port"
                );
                tracing::warn!("{message}");
                self.state.warnings.insert(message, Instant::now());
                self.membership.command(Command::Done(name));
            }
            ControlEvent::Replication(event) => self.handle_replication(event),
            ControlEvent::Refilled(peer, records) => {
                tracing::warn!(%peer, records, "too much waited for a peer; it gets a table instead");
            }
            // A restart adopted a table whose flows were all replicated.
            ControlEvent::Missed(0) => {}
            ControlEvent::Missed(flows) => {
                self.state.counters.found_by_scan += flows as u64;
                tracing::warn!(flows, "flows that nobody may have been told of were found by a scan");
            }
            ControlEvent::Doubting(true) => {
                tracing::warn!(
                    "half of the members or more are lost: asking them for unknown flows, in case we were cut off"
                );
            }
            ControlEvent::Doubting(false) => {
                tracing::info!("packets come and the lost members do not: serving their unknown flows");
            }
            ControlEvent::WindowClosed(dropped) => tracing::debug!(dropped, "handover window closed"),
            ControlEvent::ReadyToLeave => self.membership.command(Command::Leave),
        }
    }

    pub(super) fn handle_replication(&mut self, event: ReplicationEvent) {
        match event {
            ReplicationEvent::AllDone => tracing::debug!("transfers done"),
            ReplicationEvent::TransferDone { to, .. } => {
                self.state.counters.transfers_done += 1;
                tracing::debug!(%to, "transfer done");
            }
            ReplicationEvent::TransferDropped { to, records } => {
                self.state.counters.transfers_given_up += 1;
                tracing::info!(%to, records, "transfer given up: its receiver is gone");
            }
            ReplicationEvent::PeerFull { peer, refused } => {
                // The peer warns about its own full table.
                tracing::debug!(%peer, refused, "a peer's table refuses flows; they stay unprotected");
            }
            // `Refilled` reports an overflow, and the core handles digests itself.
            ReplicationEvent::Overflow { .. }
            | ReplicationEvent::Digests { .. }
            | ReplicationEvent::Time(_)
            | ReplicationEvent::Differing { .. } => {}
        }
    }
}
