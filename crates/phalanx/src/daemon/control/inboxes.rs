//! The channels through which the control task receives its inputs.

use phalanx_control::peer_replies::Replies;
use phalanx_control::reset_agreement::{ServiceBackend, Vote};
use phalanx_control::self_demotion::Serves;
use phalanx_forwarder::NatReply;
use phalanx_health::HealthChange;
use tokio::sync::mpsc;

use super::rebuild::Rebuild;
use crate::daemon::membership::MembershipEvent;
use crate::daemon::operator_request::Request;
use crate::daemon::peer_rpc::{Opaque, OverridesReply};
use crate::daemon::peers::PeerEvent;

/// The channels the control task listens on.
pub(in crate::daemon) struct Inboxes {
    pub(crate) membership: mpsc::UnboundedReceiver<MembershipEvent>,
    pub(crate) peers: mpsc::UnboundedReceiver<PeerEvent>,
    pub(crate) health: mpsc::UnboundedReceiver<HealthChange>,
    pub(crate) requests: mpsc::UnboundedReceiver<Request>,
    pub(crate) finished: mpsc::UnboundedReceiver<Finished>,
}

/// The other ends of the [`Inboxes`].
pub(in crate::daemon) struct Senders {
    pub(crate) membership: mpsc::UnboundedSender<MembershipEvent>,
    pub(crate) peers: mpsc::UnboundedSender<PeerEvent>,
    pub(crate) health: mpsc::UnboundedSender<HealthChange>,
    pub(crate) requests: mpsc::UnboundedSender<Request>,
    pub(crate) finished: mpsc::UnboundedSender<Finished>,
}

/// The result of work that the control task has started in the background.
pub(in crate::daemon) enum Finished {
    PushPull(Replies<Opaque>),
    Overrides(Replies<OverridesReply>),
    Votes(Replies<Vec<Vote>>),
    Serves(Replies<Serves>),
    CheckResults(Replies<Vec<(ServiceBackend, bool)>>),
    NatReplies(Replies<Option<(u32, Vec<NatReply>)>>),
    Rebuild(Box<Rebuild>),
}

/// Creates the channels.
pub(in crate::daemon) fn channels() -> (Senders, Inboxes) {
    use mpsc::unbounded_channel as channel;
    let (membership, peers, health, requests, finished) =
        (channel(), channel(), channel(), channel(), channel());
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
pub(super) fn with_waiting<T>(first: T, inbox: &mut mpsc::UnboundedReceiver<T>) -> impl Iterator<Item = T> {
    std::iter::once(first).chain(std::iter::from_fn(|| inbox.try_recv().ok()))
}
