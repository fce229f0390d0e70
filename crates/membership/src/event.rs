//! The outputs of a [`crate::Membership`].

use std::{fmt, net::SocketAddr, time::Duration};

use phalanx_flow::{MemberId, member::Liveness};

use crate::{
    config::SharedField, digest::Digest, echoes::TIMEOUT as ECHO_TIMEOUT, item::MemberState,
    wire::JoinRefusal,
};

/// An encrypted datagram to send.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transmit {
    /// The destination.
    pub to: SocketAddr,
    /// At most [`crate::wire::MAX_DATAGRAM_BYTES`] bytes.
    pub payload: Vec<u8>,
}

/// An event for the caller. The view already reflects the change that an event reports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// A member has entered or re-entered the view, in any state.
    MemberUp(MemberId),
    /// A member has left the view, or has restarted with a new boot number.
    MemberDown {
        /// The member.
        id: MemberId,
        /// The cause.
        reason: DownReason,
    },
    /// The liveness that the forwarder should assume for a member has changed.
    Liveness {
        /// The member.
        id: MemberId,
        /// `Alive` or `Suspect`.
        liveness: Liveness,
    },
    /// A member's address, state, or metadata other than counters has changed.
    MemberChanged(MemberId),
    /// The set of ranked members or their weights has changed. The value is the new [`crate::View::digest`].
    ViewChanged(Digest),
    /// [`crate::View::pending`] has changed. The caller must call [`crate::Membership::report_done`] once this member
    /// has finished its transfers for the pending view.
    PendingChanged(Option<Digest>),
    /// This member's state has changed.
    StateChanged(MemberState),
    /// The peers have been notified that this member left. No further output follows.
    Left,
    /// A peer has refused to let this member join. [`JoinRefusal::message`] explains the cause to the operator.
    Refused {
        /// The refusing member.
        by: MemberId,
        /// The cause.
        reason: JoinRefusal,
    },
    /// A warning for the operator.
    Warning(Warning),
    /// A full state exchange is due. The caller sends [`crate::Membership::push_pull_request`] to the peer on a stream.
    PushPull {
        /// The peer.
        with: MemberId,
        /// Its transfer (QUIC) address.
        address: SocketAddr,
    },
    /// No probe has been acknowledged for half of the lease, so peers may suspect this member and act in its place. The
    /// event is not repeated until another probe is acknowledged.
    ProbesUnanswered,
    /// The process was paused for longer than its lease. The caller must discard the packets that queued up meanwhile.
    Stalled {
        /// The length of the pause.
        late: Duration,
    },
}

/// The reason why a member is down.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum DownReason {
    /// The member did not refute a suspicion in time.
    Confirmed,
    /// The member left gracefully.
    Left,
    /// The member restarted with a new boot number, and has lost its flow table.
    Restarted,
}

/// A warning for the operator. It displays as one sentence.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Warning {
    /// The member's backend lists differ from ours, so new connections may go to different backends.
    BackendsDiffer(MemberId),
    /// A member has other services on a VIP, or none.
    ServicesDiffer {
        /// The member.
        id: MemberId,
        /// The first VIP that differs.
        vip: std::net::IpAddr,
    },
    /// A member differs in a setting that must be equal, as happens during a rolling configuration change.
    SharedDiffers {
        /// The member.
        id: MemberId,
        /// The setting.
        field: SharedField,
    },
    /// A member's round-trip time is repeatedly above half of the probe timeout.
    SlowPath {
        /// The member.
        id: MemberId,
        /// The latest round-trip time.
        round_trip: Duration,
        /// The probe timeout.
        probe_timeout: Duration,
        /// The profile in use.
        profile: String,
    },
    /// Gossip reaches the member, but hand-off echoes do not return.
    EchoFails(MemberId),
    /// Hand-off echoes fail, and the round-trip time to the member explains that.
    TooDistant(MemberId),
    /// The member did not report ready in time, and a planned change went ahead without it.
    NotReady(MemberId),
    /// This member suspects at least half of its peers, and assumes that its own link is at fault.
    LocalFaultAssumed,
}

impl fmt::Display for Warning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.describe(|id| id.to_string()))
    }
}

impl Warning {
    /// Returns the warning about a member whose echoes fail. `round_trip` is measured on another channel.
    pub fn of_lost_echoes(id: MemberId, round_trip: Option<Duration>) -> Self {
        // The margin allows for jitter.
        if round_trip.is_some_and(|time| time >= ECHO_TIMEOUT * 9 / 10) {
            Self::TooDistant(id)
        } else {
            Self::EchoFails(id)
        }
    }

    /// Returns the cause and the remedy. `name` names a member.
    pub fn describe(&self, name: impl Fn(MemberId) -> String) -> String {
        match self {
            Self::BackendsDiffer(id) => {
                format!(
                    "the backends of member {id} differ from this member's; reload both with the same configuration", id = name(*id))
            }
            Self::ServicesDiffer { id, vip } => format!(
                "the services of member {id} on VIP {vip} differ from this member's, and a member drops its share of the connections of a service that it lacks; give both the same [[service]] sections and reload them, or use `phalanx apply`", id = name(*id)),
            Self::SharedDiffers { id, field } => format!(
                "{} of member {id} differs from this member's; finish rolling out the change, because that member could not rejoin with its current value",
                field.name(), id = name(*id)),
            Self::SlowPath { id, round_trip, profile, .. } if profile == "wan" => format!(
                "the round-trip time to member {id} ({round_trip:.0?}) repeatedly exceeds half of the probe timeout of profile \"wan\"; if either host is overloaded, give Phalanx more CPU time; if this latency is normal, set owner_site = \"local\", with which sites share no connections", id = name(*id)),
            Self::TooDistant(id) => format!(
                "the round-trip time to member {id} is too long for hand-off echoes, which must return within {ECHO_TIMEOUT:?}, so it counts as not responding; if this latency is normal, set owner_site = \"local\", with which sites share no connections", id = name(*id)),
            Self::SlowPath { id, round_trip, probe_timeout, profile } => format!(
                "the round-trip time to member {id} ({round_trip:?}) repeatedly exceeds half of the probe timeout ({probe_timeout:?}) of profile {profile:?}; if either host is overloaded, give Phalanx more CPU time; if this latency is normal, set profile = \"wan\" on every member", id = name(*id)),
            Self::EchoFails(id) => format!(
                "gossip reaches member {id} but hand-off echoes get no reply; check its forwarder, and that no firewall drops cluster.handoff_port (UDP port 6081 by default)", id = name(*id)),
            Self::NotReady(id) => format!(
                "member {id} did not report ready for a planned membership change in time, so the change went ahead without it; check its log", id = name(*id)),
            Self::LocalFaultAssumed => {
                "at least half of the peers are not responding, so this member assumes a local fault and ignores its suspicions; check its network links".to_owned()
            }
        }
    }
}

/// Counters since the start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Datagrams received.
    pub received: u64,
    /// Datagrams sent.
    pub sent: u64,
    /// Bytes sent, after encryption.
    pub sent_bytes: u64,
    /// Datagrams dropped because of an unknown protocol, version or key.
    pub foreign: u64,
    /// Datagrams dropped because they failed authentication or decoding.
    pub damaged: u64,
    /// Datagrams dropped as replays.
    pub replayed: u64,
    /// Datagrams dropped because they belong to an earlier session or hello, or are older than the replay window.
    pub stale: u64,
    /// Datagrams dropped because this process sent them itself.
    pub own: u64,
    /// Datagrams dropped because their sender is not allowed to join.
    pub refused: u64,
    /// Datagrams dropped while the local forwarder was down, or after this member left.
    pub not_alive: u64,
    /// Probes with neither a direct nor an indirect acknowledgement.
    pub failed_probes: u64,
    /// Times this member began to suspect a peer.
    pub suspicions: u64,
    /// Times this member saw a peer confirmed down.
    pub confirmations: u64,
    /// Times this member renewed its identity because peers considered it down.
    pub renewals: u64,
    /// Times this process was paused for longer than the probe timeout.
    pub late: u64,
    /// Times this process was paused for longer than the lease.
    pub stalls: u64,
}
