//! The channels through which the control task receives its inputs.
//!
//! Peers and clients wait while their channel is full. The other senders must never wait, and their own periods or the
//! control task's requests limit what they send.

use std::net::IpAddr;

use phalanx_control::peer_replies::Replies;
use phalanx_decisions::backends::{HealthChange, ServiceBackend, Vote};
use phalanx_decisions::member::fitness::Serves;
use phalanx_forwarder::NatReply;
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TryRecvError;

use super::driver::apply::Prepared;
use crate::daemon::membership::MembershipEvent;
use crate::daemon::operator_request::Request;
use crate::daemon::peer_rpc::{Opaque, OverridesReply};
use crate::daemon::peers::PeerEvent;

/// The most events from peers that wait. Each has up to 64 kB of frames, and QUIC's flow control holds back the rest.
const MAX_PEER_EVENTS: usize = 1024;

/// The most requests that wait. A client that gives up while the channel is full leaves nothing behind.
const MAX_REQUESTS: usize = 256;

/// The channels the control task listens on.
pub(in crate::daemon) struct Inboxes {
    pub(crate) membership: mpsc::UnboundedReceiver<MembershipEvent>,
    pub(crate) peers: mpsc::Receiver<PeerEvent>,
    pub(crate) health: mpsc::UnboundedReceiver<HealthChange>,
    pub(crate) requests: mpsc::Receiver<Request>,
    pub(crate) finished: mpsc::UnboundedReceiver<Finished>,
}

impl Inboxes {
    /// The lengths of the unbounded channels. Only the receiver of such a channel can read its length.
    pub(super) fn lengths(&self) -> Vec<(&'static str, usize)> {
        vec![
            ("membership", self.membership.len()),
            ("health", self.health.len()),
            ("results", self.finished.len()),
        ]
    }
}

/// The other ends of the [`Inboxes`].
pub(in crate::daemon) struct Senders {
    pub(crate) membership: mpsc::UnboundedSender<MembershipEvent>,
    pub(crate) peers: mpsc::Sender<PeerEvent>,
    pub(crate) health: mpsc::UnboundedSender<HealthChange>,
    pub(crate) requests: mpsc::Sender<Request>,
    pub(crate) finished: mpsc::UnboundedSender<Finished>,
}

/// The result of work that the control task has started in the background.
pub(in crate::daemon) enum Finished {
    DirectoryState(Replies<Opaque>),
    PushPull(Replies<Opaque>),
    Overrides(Replies<OverridesReply>),
    Votes(Replies<Vec<Vote>>),
    Serves(Replies<Serves>),
    Gateways(Replies<Vec<IpAddr>>),
    CheckResults(Replies<Vec<(ServiceBackend, bool)>>),
    NatReplies(Replies<Option<(u32, Vec<NatReply>)>>),
    Rebuild(Box<Prepared>),
}

/// Creates the channels.
pub(in crate::daemon) fn channels() -> (Senders, Inboxes) {
    use mpsc::unbounded_channel as channel;
    let (membership, peers, health, requests, finished) =
        (channel(), mpsc::channel(MAX_PEER_EVENTS), channel(), mpsc::channel(MAX_REQUESTS), channel());
    (
        Senders {
            membership: membership.0,
            peers: peers.0,
            health: health.0,
            requests: requests.0,
            finished: finished.0,
        },
        Inboxes {
            membership: membership.1,
            peers: peers.1,
            health: health.1,
            requests: requests.1,
            finished: finished.1,
        },
    )
}

/// Iterates over `first` and the messages that already wait behind it.
pub(super) fn with_waiting<T>(
    first: T,
    mut try_recv: impl FnMut() -> Result<T, TryRecvError>,
) -> impl Iterator<Item = T> {
    std::iter::once(first).chain(std::iter::from_fn(move || try_recv().ok()))
}
