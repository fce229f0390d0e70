//! Fetches the peers' lists of NAT backends, because a backend's reply may reach a member that does not have that
//! backend in its own configuration. [`NatReplyExchange`] decides which lists to fetch.

use std::time::Instant;

use phalanx_control::Control;
use phalanx_control::nat_reply_exchange::NatReplyExchange;
use phalanx_flow::MemberId;

use super::inboxes::Finished;
use super::links::Links;
use crate::daemon::peer_rpc;

/// Reads this member's list of NAT backends, requests the peers' unknown lists, and gives the core their union.
pub(super) fn exchange(
    now: Instant,
    local: MemberId,
    lists: &mut NatReplyExchange,
    core: &mut Control,
    links: &Links,
) {
    lists.set_own(core.nat_replies());
    let others = core.view().members.iter().filter(|member| member.id != local);
    let digests: Vec<_> =
        others.filter_map(|member| Some((member.id, member.metadata.nat_replies?))).collect();
    for member in lists.handle_digests(now, &digests) {
        links.ask(vec![member], peer_rpc::NatReplies(), Finished::NatReplies);
    }
    if let Some(union) = lists.poll_union() {
        core.set_peer_nat_replies(now, union);
    }
}
