//! The open connections to peers, which carry the frames of the control core.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use phalanx_control::peer_replies::Replies;
use phalanx_control::{Control, are_different_sites};
use phalanx_flow::MemberId;
use phalanx_membership::{ClusterView, View};
use tokio::sync::mpsc;

use super::inboxes::Finished;
use crate::daemon::peer_rpc;
use crate::daemon::peers::{ConnectionNumber, Peer, Peers};

/// Frames for a peer are sent without waiting for the rest of the flush once they have this size.
const JOINED_BYTES: usize = 16 << 10;

/// A peer that has acknowledged none of its records for this long is silent. An overloaded one acknowledges all the time,
/// only late. Its other frames prove nothing, because a firewall may block one direction.
const SILENT_AFTER: Duration = Duration::from_secs(2);

/// The current link to each connected peer. Late events of earlier links are ignored.
pub(crate) struct Links {
    peers: Peers,
    open: HashMap<MemberId, ConnectionNumber>,
    /// The peers that share this member's row table. The links to others carry only requests.
    expected: Vec<MemberId>,
    finished: mpsc::UnboundedSender<Finished>,
}

impl Links {
    pub(in crate::daemon) fn new(peers: Peers, finished: mpsc::UnboundedSender<Finished>) -> Self {
        Self { peers, open: HashMap::new(), expected: Vec::new(), finished }
    }

    pub(super) const fn peers(&self) -> &Peers {
        &self.peers
    }

    /// Sends a request to `members` without waiting. Their replies return to the control task, wrapped by `then`.
    pub(super) fn ask<R: peer_rpc::Request + 'static>(
        &self,
        members: Vec<MemberId>,
        request: R,
        then: fn(Replies<R::Reply>) -> Finished,
    ) {
        let (replies, finished) =
            (self.peers.ask_all(members, request, peer_rpc::Limits::DEFAULT), self.finished.clone());
        tokio::spawn(async move { drop(finished.send(then(replies.await))) });
    }

    /// Sends a request to `members`, and ignores their replies.
    pub(super) fn notify<R: peer_rpc::Request + 'static>(&self, members: Vec<MemberId>, request: R) {
        tokio::spawn(self.peers.ask_all(members, request, peer_rpc::Limits::DEFAULT));
    }

    /// Iterates over the connected peers whose path MTU is known.
    pub(super) fn path_mtus(&self) -> impl Iterator<Item = (MemberId, u16)> {
        self.expected.iter().filter_map(|peer| Some((*peer, self.peers.path_mtu(*peer)?)))
    }

    /// Returns the one-way delay to the nearest connected member at another site, or zero if there is none.
    pub(super) fn site_delay(&self, view: &View, site: &str) -> Duration {
        let remote = view.members.iter().filter(|member| are_different_sites(site, &member.metadata.site));
        remote.filter_map(|member| self.peers.round_trip(member.id)).min().unwrap_or_default() / 2
    }

    /// Iterates over the peers without a link.
    pub(super) fn unconnected(&self) -> impl Iterator<Item = MemberId> {
        self.expected.iter().filter(|peer| !self.open.contains_key(peer)).copied()
    }

    /// The number of peers that should have a link.
    pub(super) fn peer_count(&self) -> usize {
        self.expected.len()
    }

    /// Returns true if a peer has no link, or does not acknowledge anything on it.
    pub(super) fn is_any_silent(&self, now: Instant, core: &Control) -> bool {
        self.expected.iter().any(|peer| {
            let since = core.replicator().unacknowledged_since(*peer);
            !self.open.contains_key(peer)
                || since.is_some_and(|at| now.saturating_duration_since(at) >= SILENT_AFTER)
        })
    }

    /// Connects to the members of the view, and disconnects from all others.
    pub(super) fn set_view(&mut self, view: &ClusterView, local: MemberId) {
        let others = view.members.iter().filter(|member| member.id != local && member.known);
        let peers = others.filter_map(|member| {
            Some(Peer {
                id: member.id,
                address: member.metadata.transfer_address?,
                fingerprint: member.metadata.fingerprint,
            })
        });
        let peers: Vec<Peer> = peers.collect();
        self.expected = peers.iter().map(|peer| peer.id).filter(|id| !view.is_remote(*id)).collect();
        self.peers.set_peers(&peers);
    }

    pub(super) fn handle_connected(&mut self, peer: MemberId, link: ConnectionNumber) {
        tracing::debug!(%peer, "peer connected");
        self.open.insert(peer, link);
    }

    /// Returns true if `link` was the peer's current one.
    pub(super) fn handle_disconnected(&mut self, peer: MemberId, link: ConnectionNumber) -> bool {
        self.open.get(&peer) == Some(&link) && self.open.remove(&peer).is_some()
    }

    /// Passes bytes of a peer's frame stream to the core.
    pub(super) fn receive(
        &mut self,
        now: Instant,
        from: MemberId,
        link: ConnectionNumber,
        bytes: &[u8],
        core: &mut Control,
    ) {
        if self.open.get(&from) == Some(&link)
            && let Err(error) = core.handle_data(now, from, bytes)
        {
            tracing::warn!(%from, %error, "invalid replication data from peer; reconnecting");
            self.peers.reset(from);
        }
    }

    /// Sends the core's pending frames.
    pub(super) fn flush(&self, now: Instant, core: &mut Control) {
        // Small frames for one peer are joined, so that they share a datagram.
        let mut joined: BTreeMap<MemberId, Vec<u8>> = BTreeMap::new();
        let send = |to, bytes| self.open.get(&to).map(|link| self.peers.send(to, *link, bytes));
        while let Some((to, frame)) = core.poll_message(now) {
            let bytes = joined.remove(&to).map(|earlier| [&earlier[..], &frame].concat()).unwrap_or(frame);
            if bytes.len() < JOINED_BYTES {
                joined.insert(to, bytes);
            } else {
                send(to, bytes);
            }
        }
        for (to, bytes) in joined {
            send(to, bytes);
        }
    }
}
