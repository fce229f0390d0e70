//! Connects the [`NatReplyExchange`] to gossip and the peers.

use std::time::Instant;

use phalanx_control::nat_reply_exchange::NatReplyExchange;
use phalanx_forwarder::NatReply;
use tokio::task::JoinSet;

use super::{ControlDriver, PeerRequest};

/// A peer's reply to [`PeerRequest::NatReplies`], or `None` if it sent none.
type PeerList = Option<(u32, Vec<NatReply>)>;

/// The exchange, and its requests in flight.
#[derive(Default)]
pub(super) struct NatReplies {
    pub(super) exchange: NatReplyExchange,
    pub(super) requests: JoinSet<PeerList>,
}

impl ControlDriver {
    /// Gossips a change of this member's list, and requests the peers' unknown lists.
    pub(super) fn exchange_nat_replies(&mut self, now: Instant) {
        let NatReplies { exchange, requests } = &mut self.state.nat_replies;
        exchange.set_own(self.core.nat_replies());
        let others = self.core.view().members.iter().filter(|member| member.id != self.config.member.id);
        let digests: Vec<_> =
            others.filter_map(|member| Some((member.id, member.metadata.nat_replies?))).collect();
        for member in exchange.handle_digests(now, &digests) {
            let peers = self.peers.clone();
            requests.spawn(async move {
                let request = postcard::to_stdvec(&PeerRequest::NatReplies).ok()?;
                postcard::from_bytes(&peers.request(member, &request).await.ok()?).ok()?
            });
        }
        if let Some(union) = exchange.poll_union() {
            self.core.set_peer_nat_replies(now, union);
        }
        if self.metadata.nat_replies != exchange.digest() {
            self.metadata.nat_replies = exchange.digest();
            self.publish_metadata();
        }
    }

    pub(super) fn handle_nat_replies(&mut self, list: PeerList) {
        let (now, Some((digest, list))) = (Instant::now(), list) else { return };
        self.state.nat_replies.exchange.handle_list(now, digest, list);
        self.exchange_nat_replies(now);
    }
}
