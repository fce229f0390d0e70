//! Decides which documented limit explains a connection that broke in a chaos run.
//!
//! The decision uses only recorded facts: the connection's times, the sender of its reset, the faults in force, and the members'
//! verdicts on the backends' health. Every limit needs two faults that overlap, except the one that the manual states for a partition.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::ops::Range;
use std::time::{Duration, Instant};

use phalanx_flow::Method;
use serde::{Serialize, Serializer};

use crate::action::LabAction;
use crate::chaos::is_backend_change;
use crate::resets::Sender;
use crate::services::ServiceUpdate;

mod timeline;

use timeline::Fault;
pub(crate) use timeline::{Observation, Timeline};

/// The time after its handshake in which the backup may lack a connection's record, without the link's delay.
const YOUNG: Duration = Duration::from_millis(100);
/// A handshake this long has repeated its SYN. The initial retransmission timeout is 1 s (RFC 6298 §2.1).
const REPEATED_SYN: Duration = Duration::from_millis(900);
/// The time in which all members apply a change of the backends. The longest takes three checks, a second apart.
const BACKENDS_CONVERGE: Duration = Duration::from_secs(4);
/// The time after a partition in which both sides may take connections.
pub(crate) const MERGE: Duration = Duration::from_secs(1);
/// The time after a partition in which the returning member may decide alone. Its host may first wait a second before it
/// repeats an ARP request for a peer.
const ALONE: Duration = Duration::from_secs(2);

/// A limit of the promise that no connection breaks, as the manual states it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Limit {
    /// A member was lost before it had replicated the connection, and the others hash to another backend.
    YoungConnection,
    /// A SYN-ACK was lost as its backend's health changed, so two backends answered.
    TwoBackendsAnswer,
    /// With source NAT, a backend refused the SYN while the connection's owner changed.
    RefusalDuringHandover,
    /// The connection opened before the two sides of a partition had merged, and the other side sent it to another server.
    PartitionMerge,
    /// The member that ends the tunnel to the connection's server restarted again before the client had retransmitted.
    TunnelEndRestarts,
}

impl Limit {
    /// All limits, in the order in which they are tried.
    pub const ALL: [Self; 5] = [
        Self::RefusalDuringHandover,
        Self::YoungConnection,
        Self::TwoBackendsAnswer,
        Self::PartitionMerge,
        Self::TunnelEndRestarts,
    ];

    /// The limit's name in reports.
    pub const fn name(self) -> &'static str {
        match self {
            Self::YoungConnection => "young_connection",
            Self::TwoBackendsAnswer => "two_backends_answer",
            Self::RefusalDuringHandover => "refusal_during_handover",
            Self::PartitionMerge => "partition_merge",
            Self::TunnelEndRestarts => "tunnel_end_restarts",
        }
    }

    /// The section of the manual that states the limit, relative to `docs/`.
    pub const fn section(self) -> &'static str {
        match self {
            Self::YoungConnection => "reference/limits.md#young-connections",
            Self::TwoBackendsAnswer => "reference/failed-backends.md#new-connections",
            Self::RefusalDuringHandover => "reference/nat.md#what-is-not-retried",
            Self::PartitionMerge => "reference/limits.md#what-can-break-connections",
            Self::TunnelEndRestarts => "reference/floating-ip.md#failures",
        }
    }
}

impl Serialize for Limit {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.name())
    }
}

/// A broken connection, as its client saw it.
#[derive(Clone, Debug)]
pub(crate) struct Connection {
    /// From the first SYN until the connect succeeded or failed.
    pub(crate) handshake: Range<Instant>,
    pub(crate) stage: Stage,
    /// The number of its backend, or of the member that runs its server, once the client has received data.
    pub(crate) server: Option<u32>,
    /// The hosts that have sent the reset which ended it.
    pub(crate) reset_by: BTreeSet<Sender>,
    /// The start of the wait that failed.
    pub(crate) waited_from: Instant,
    pub(crate) broke_at: Instant,
    /// The socket's error, or `None` if the data was wrong.
    pub(crate) error: Option<ErrorKind>,
}

/// How far a connection got before it broke.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    Connecting,
    /// The handshake has completed, but the client has received no data.
    Connected,
    /// The client has received data.
    Served,
}

/// The settings that decide which limits apply to a connection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Service {
    pub(crate) port: u16,
    pub(crate) method: Method,
    pub(crate) is_on_members: bool,
    /// The longest one-way delay between an owner and its backup.
    pub(crate) link_delay: Duration,
    /// The longest partition that the members' profile tolerates.
    pub(crate) tolerated_partition: Duration,
}

/// Returns the limit that explains a broken connection, or `None` if Phalanx has broken its promise.
pub(crate) fn explain(connection: &Connection, service: Service, timeline: &Timeline) -> Option<Limit> {
    // No limit excuses wrong data.
    let error = connection.error?;
    let case = Case { connection, error, service, timeline };
    Limit::ALL.into_iter().find(|limit| match limit {
        Limit::YoungConnection => case.is_young_connection(),
        Limit::TwoBackendsAnswer => case.is_answered_by_two_backends(),
        Limit::RefusalDuringHandover => case.is_refused_during_handover(),
        Limit::PartitionMerge => case.is_opened_before_merge(),
        Limit::TunnelEndRestarts => case.is_stalled_by_restarts(),
    })
}

struct Case<'a> {
    connection: &'a Connection,
    error: ErrorKind,
    service: Service,
    timeline: &'a Timeline,
}

impl Case<'_> {
    fn is_young_connection(&self) -> bool {
        let Connection { handshake, broke_at, .. } = self.connection;
        let disagreed = |loss: &Fault| {
            lost_member(loss.action)
                .is_some_and(|member| self.disagreed(member, &(loss.applied.start..loss.applied.start)))
        };
        let backends_changed = self.backends_changed(&(handshake.start..*broke_at));
        self.reached_wrong_server()
            && self.losses_while_young().any(|loss| backends_changed || disagreed(loss))
    }

    fn is_answered_by_two_backends(&self) -> bool {
        let handshake = &self.connection.handshake;
        let failed_while_lossy = self.backends_changed(handshake) && self.has_fault(handshake, loses_packets);
        let was_cut_from_backends = self.has_fault(handshake, cuts_sites)
            && self.timeline.was_observed(Observation::RemoteBackends, handshake);
        self.connection.stage == Stage::Connected
            && self.repeated_its_syn()
            && self.timeline.was_observed(Observation::VerdictChange { port: self.service.port }, handshake)
            && (failed_while_lossy || was_cut_from_backends)
    }

    fn is_refused_during_handover(&self) -> bool {
        let refused = self.connection.broke_at..self.connection.broke_at;
        self.service.method == Method::Snat
            && self.error == ErrorKind::ConnectionRefused
            && self.connection.reset_by.iter().any(|sender| matches!(sender, Sender::Backend(_)))
            && self.timeline.was_observed(Observation::Refusal, &refused)
            && self.has_fault(&refused, changes_owners)
    }

    fn is_opened_before_merge(&self) -> bool {
        let Connection { handshake, broke_at, .. } = self.connection;
        let broke_as_it_healed = |fault: &Fault| {
            let LabAction::Partition(_, length) = fault.action else { return false };
            let healed = fault.applied.start + length..fault.applied.end + length;
            length > self.service.tolerated_partition
                && overlap(&(fault.applied.start..healed.end + MERGE), handshake)
                && (healed.start..healed.end + ALONE).contains(broke_at)
        };
        self.reached_wrong_server() && self.timeline.faults().any(broke_as_it_healed)
    }

    fn is_stalled_by_restarts(&self) -> bool {
        let waited = self.connection.waited_from..self.connection.broke_at;
        let restarts = self.timeline.faults().filter(|fault| {
            matches!(fault.action, LabAction::Restart(_) | LabAction::RestartWith(..))
                && lost_member(fault.action) == self.connection.server
                && fault.is_in_force(&waited)
        });
        self.service.is_on_members
            && self.service.method == Method::Gue
            && self.error == ErrorKind::TimedOut
            && restarts.count() >= 2
    }

    /// A server resets a connection that it does not know. With source NAT, members never guess a server.
    fn reached_wrong_server(&self) -> bool {
        let is_other_server = |sender: &Sender| match *sender {
            Sender::Backend(number) => Some(number) != self.connection.server,
            Sender::Member(id) => self.service.is_on_members && Some(id) != self.connection.server,
            Sender::Unseen => false,
        };
        self.connection.stage != Stage::Connecting
            && self.service.method != Method::Snat
            && self.connection.reset_by.iter().any(is_other_server)
    }

    fn repeated_its_syn(&self) -> bool {
        self.connection.handshake.end - self.connection.handshake.start >= REPEATED_SYN
    }

    /// Returns the losses of members from the first SYN until the backup must have had the connection's record.
    fn losses_while_young(&self) -> impl Iterator<Item = &Fault> {
        let handshake = &self.connection.handshake;
        let young = handshake.start..handshake.end + YOUNG + self.service.link_delay;
        self.timeline
            .faults()
            .filter(move |fault| loses_members(fault.action) && overlap(&fault.applied, &young))
    }

    /// Returns true if the members were applying the lab's change of the backends at some moment of `time`. Verdicts that
    /// merely follow from a member's fault do not count, because they are no second fault.
    fn backends_changed(&self, time: &Range<Instant>) -> bool {
        let mut changes = self.timeline.faults().filter(|fault| changes_backends(fault.action));
        changes.any(|change| overlap(&(change.applied.start..change.applied.end + BACKENDS_CONVERGE), time))
    }

    fn disagreed(&self, member: u32, time: &Range<Instant>) -> bool {
        self.timeline.was_observed(Observation::Disagreement { member, port: self.service.port }, time)
    }

    fn has_fault(&self, time: &Range<Instant>, is_of_kind: fn(LabAction) -> bool) -> bool {
        self.timeline.faults().any(|fault| is_of_kind(fault.action) && fault.is_in_force(time))
    }
}

fn overlap(one: &Range<Instant>, other: &Range<Instant>) -> bool {
    one.start <= other.end && other.start <= one.end
}

/// Returns the member whose records an action puts out of its peers' reach without warning.
const fn lost_member(action: LabAction) -> Option<u32> {
    match action {
        LabAction::Kill(id)
        | LabAction::Crash(id)
        | LabAction::Restart(id)
        | LabAction::RestartWith(_, id, _)
        | LabAction::Pause(id, _)
        | LabAction::Partition(id, _)
        | LabAction::Split(id, _) => Some(id),
        _ => None,
    }
}

const fn loses_members(action: LabAction) -> bool {
    lost_member(action).is_some() || matches!(action, LabAction::CrashSite(_))
}

const fn changes_owners(action: LabAction) -> bool {
    loses_members(action)
        || matches!(
            action,
            LabAction::Join(_)
                | LabAction::Leave(_)
                | LabAction::Drain(_)
                | LabAction::Undrain(_)
                | LabAction::CutClientLink(..)
        )
}

const fn cuts_sites(action: LabAction) -> bool {
    matches!(action, LabAction::CutSite(..) | LabAction::MuteSite(..))
}

const fn loses_packets(action: LabAction) -> bool {
    loses_members(action)
        || cuts_sites(action)
        || matches!(action, LabAction::Loss(..) | LabAction::CutClientLink(..))
}

const fn changes_backends(action: LabAction) -> bool {
    is_backend_change(action) || matches!(action, LabAction::ChangeServices(ServiceUpdate::ChangeBalance))
}

#[cfg(test)]
mod tests;
