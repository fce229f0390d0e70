//! Has all members forget a failed one. A member that has started since the failure does not know of it.

use std::sync::Arc;

use phalanx_admin::Refusal;
use phalanx_config::MemberConfig;
use phalanx_decisions::member::lost_members::outcome_of_forgetting;
use phalanx_flow::MemberId;
use phalanx_membership::ClusterView;

use super::known_members::KnownMembers;
use crate::daemon::operator_request::Reply;
use crate::daemon::peer_rpc;
use crate::daemon::peers::Peers;

/// An accepted `phalanx forget`.
pub(super) struct Forgetting {
    id: MemberId,
    name: String,
    is_seed: bool,
    local: MemberId,
    view: Arc<ClusterView>,
}

impl Forgetting {
    /// Validates a request to forget member `id`. A member that is in the view cannot be forgotten.
    pub(super) fn of(
        id: MemberId,
        local: &MemberConfig,
        view: &Arc<ClusterView>,
        known_members: &KnownMembers,
    ) -> Result<Self, Refusal> {
        let name = known_members.name_of(id);
        if view.get(id).is_some() {
            return Err(Refusal::Conflict(format!(
                "{name} is in the cluster, so nothing was changed; to remove it, run `phalanx leave` there"
            )));
        }
        let address = known_members.address_of(id).filter(|_| known_members.is_lost(id));
        let mut seeds = local.seeds.iter().chain(&local.remote_seeds);
        let is_seed = seeds.any(|seed| seed.member_id() == id || Some(seed.address.ip()) == address);
        Ok(Self { id, name, is_seed, local: local.id, view: Arc::clone(view) })
    }

    /// Asks all peers to forget the member, and replies when they have answered or timed out. `was_lost` is true if
    /// this member had listed it as lost.
    pub(super) fn tell_peers(self, was_lost: bool, peers: Peers, reply: Reply) {
        tokio::spawn(async move {
            let (replies, missing) =
                peers.ask_view(&self.view, self.local, peer_rpc::Forget(self.id.0)).await;
            let was_lost = was_lost || replies.iter().any(|(_, was_lost)| *was_lost);
            let _ = reply.send(outcome_of_forgetting(&self.name, was_lost, self.is_seed, &missing));
        });
    }
}
