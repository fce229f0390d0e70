//! What membership and core say: carried out, and told to the operator.

use std::time::{Duration, Instant};

use phalanx_admin::ChangeLevel::{self, Info, Warning as Warn};
use phalanx_control::Event as ControlEvent;
use phalanx_flow::MemberId;
use phalanx_flow::member::Liveness;
use phalanx_membership::{DownReason, Event as MemberEvent, MemberState, Warning};
use phalanx_replication::Event as ReplicationEvent;

use super::{ControlDriver, End};
use crate::daemon::membership::Command;
use crate::daemon::notices::Weight;
use crate::sentences::counted;

/// A dead member is shown for this long, if it does not come back.
const LOST_KEPT: Duration = Duration::from_secs(24 * 3600);

/// What the notice of a plan that is not in force is about.
const REFUSED_PLAN: &str = "plan";

/// What notices about a member are about.
fn topic_of(id: MemberId) -> String {
    format!("member {id}")
}

impl ControlDriver {
    pub(super) fn handle_member_event(&mut self, event: MemberEvent) -> Option<End> {
        match event {
            MemberEvent::Refused { by, reason } => return Some(End::Refused(reason.sentence(by))),
            MemberEvent::Left => return Some(End::Left),
            // The view shows for how long these hold, and most pass before anybody could do something: see `say_what_stands`.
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
                    self.tell(Info, &format!("{name} is here"));
                }
            }
            MemberEvent::MemberDown { id, reason } => self.handle_member_down(id, reason),
            MemberEvent::Liveness { id, liveness: Liveness::Suspect } => {
                let name = self.name_of(id);
                self.tell(
                    Warn,
                    &format!("{name} does not answer: its backups serve its connections meanwhile"),
                );
            }
            MemberEvent::Liveness { id, liveness: Liveness::Alive } => {
                self.tell(Info, &format!("{} answers again", self.name_of(id)));
            }
            MemberEvent::StateChanged(MemberState::Joining) => self.tell(Info, "this member joins"),
            MemberEvent::StateChanged(MemberState::Active) => {
                self.tell(Info, "this member is active: it takes its share of the connections");
            }
            MemberEvent::StateChanged(MemberState::Leaving) => {
                self.tell(Info, "this member is leaving: it owns no connections any more");
            }
            MemberEvent::Unheard => {
                self.tell(
                    Warn,
                    "no other member answers this one: it may be cut off, and asks what they know before it serves their connections",
                );
                self.core.handle_unheard(Instant::now());
            }
            other => tracing::debug!(?other, "membership"),
        }
        None
    }

    /// Says what has changed: in the log, and to who asks for changes later.
    pub(super) fn tell(&self, level: ChangeLevel, sentence: &str) {
        match level {
            Info => tracing::info!("{sentence}"),
            Warn => tracing::warn!("{sentence}"),
            ChangeLevel::Error => tracing::error!("{sentence}"),
        }
        self.shared.notices.history().add(level, sentence);
    }

    /// A member as messages call it.
    pub(super) fn name_of(&self, id: MemberId) -> String {
        match self.state.addresses.get(&id) {
            Some(address) => format!("member {id} ({address})"),
            None => format!("member {id}"),
        }
    }

    fn handle_member_down(&mut self, id: MemberId, reason: DownReason) {
        let name = self.name_of(id);
        match reason {
            DownReason::Left => self.tell(Info, &format!("{name} has left, as it was told to")),
            DownReason::Restarted => {
                self.tell(Warn, &format!("{name} has started anew: its backups have its connections"));
            }
            DownReason::Confirmed => {
                self.state.lost.insert(id, Instant::now());
                let sentence = format!(
                    "{name} is down: its backups have taken over its connections; see whether its machine and its daemon run"
                );
                self.shared.notices.set(&topic_of(id), Weight::Warning, &sentence);
            }
        }
    }

    /// Members that were replaced under another name do not come back: nobody is reminded of them for ever.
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
                self.remember();
            }
            ControlEvent::NotInstalled(error) => {
                // Each plan after it is refused likewise: it is said once.
                let sentence = format!("the forwarder refused a plan, the one before goes on: {error}");
                self.shared.notices.set(REFUSED_PLAN, Weight::Warning, &sentence);
            }
            ControlEvent::Unranked(error) => tracing::error!("the view cannot be ranked: {error}"),
            ControlEvent::ViewChanged => {
                let view = self.core.view();
                let digest = format!("{:016x}", view.digest.0);
                let sentence = match view.ranked().count() {
                    0 => "no member owns connections yet".to_owned(),
                    1 => "one member owns all connections".to_owned(),
                    count => format!("{count} members share the connections"),
                };
                tracing::info!(digest, "{sentence}");
                self.shared.notices.history().add(Info, &sentence);
            }
            ControlEvent::Slots(slots) => self.membership.command(Command::Slots(slots)),
            ControlEvent::Planned(0) => {}
            ControlEvent::Planned(records) => {
                tracing::debug!(records, "transfers begin");
                let what = counted(records, "record of a connection goes", "records of connections go");
                let sentence = format!("{what} to the members that are to hold them");
                self.tell(Info, &sentence);
            }
            ControlEvent::RoomMade => self.membership.command(Command::RoomMade),
            ControlEvent::ReadyFor(name) => {
                tracing::debug!(pending = format!("{:016x}", name.0), "ready for a planned change");
                self.membership.command(Command::Done(name));
            }
            ControlEvent::StuckFor(name, peers) => {
                let sentence = format!(
                    "members {peers:?} do not acknowledge what they are sent for a planned change, which goes on without: \
                     check the path to their transfer port"
                );
                tracing::warn!("{sentence}");
                self.state.warnings.insert(sentence, Instant::now());
                self.membership.command(Command::Done(name));
            }
            ControlEvent::Replication(event) => self.handle_replication(event),
            ControlEvent::Refilled(peer, records) => {
                tracing::warn!(%peer, records, "too much waited for a peer; it gets a table instead");
            }
            // After a restart that adopted a table in which all is protected.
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
                // Its operator hears of it from the peer itself.
                tracing::debug!(%peer, refused, "a peer's table refuses flows; they stay unprotected");
            }
            // `Refilled` says so, and the core answers digests itself.
            ReplicationEvent::Overflow { .. }
            | ReplicationEvent::Digests { .. }
            | ReplicationEvent::Time(_)
            | ReplicationEvent::Differing { .. } => {}
        }
    }
}
