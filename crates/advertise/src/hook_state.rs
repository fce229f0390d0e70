//! What the hooks need to know about a VIP, and what members publish about their hooks.

use std::collections::BTreeMap;
use std::net::IpAddr;

use phalanx_flow::MemberId;
use serde::{Deserialize, Serialize};

use crate::Advertisements;
use crate::vip_state::Reason;

/// The state of a member's hooks for a VIP. This is a wire format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HookOffer {
    /// How often the member has run an `on_take` that advertises. Each run may have taken the VIP from another member.
    pub(crate) takes: u32,
    /// The member has the VIP, and each `on_take` that advertises has succeeded.
    pub(crate) is_in_place: bool,
    /// True if all hooks have succeeded in taking the VIP, false if in releasing it, and `None` until then.
    pub(crate) completed: Option<bool>,
}

impl Advertisements {
    /// Returns true if this member has `vip`, or `None` if it cannot tell yet.
    pub(crate) fn has(&self, vip: IpAddr) -> Option<bool> {
        let state = self.vips.get(&vip)?;
        (state.is_taken || state.is_settled).then_some(state.is_taken)
    }

    /// Returns the one member that has `vip`, if there is one.
    pub fn holder(&self, vip: IpAddr) -> Option<MemberId> {
        self.elected(vip).or_else(|| self.preference(vip).first().copied())
    }

    /// Returns true if a hook advertises `vip`.
    pub fn is_by_hook(&self, vip: IpAddr) -> bool {
        self.vips.get(&vip).is_some_and(|vip| vip.is_by_hook)
    }

    /// Returns true if a member is elected to advertise `vip` by a hook, which has not succeeded yet.
    pub fn awaits_hook(&self, vip: IpAddr) -> bool {
        let offer = |id| self.member(id)?.offer.as_ref()?.hooks.get(&vip).copied();
        self.is_by_hook(vip)
            && self.elected(vip).is_some_and(|id| !offer(id).is_some_and(|hook| hook.is_in_place))
    }

    /// Returns the members whose hooks have yet to succeed for the present state of `vip`.
    pub(crate) fn hooks_pending_on(&self, vip: IpAddr) -> impl Iterator<Item = MemberId> {
        let pending = self.members.iter().filter(move |member| {
            let Some(hooks) = member.offer.as_ref().and_then(|offer| offer.hooks.get(&vip)) else {
                return false;
            };
            // A member that has not seen the election's result yet still publishes its previous state.
            let is_outdated = |has_vip| self.elected(vip).is_some_and(|id| (id == member.id) != has_vip);
            member.eligible && hooks.completed.is_none_or(is_outdated)
        });
        pending.map(|member| member.id)
    }

    /// Returns how often each peer of `local` has taken `vip` by its hook.
    pub(crate) fn takes_by_peers(&self, local: MemberId, vip: IpAddr) -> BTreeMap<MemberId, u32> {
        let peers = self.members.iter().filter(|member| member.id != local);
        let takes = peers.filter_map(|peer| Some((peer.id, peer.offer.as_ref()?.hooks.get(&vip)?.takes)));
        takes.filter(|(_, takes)| *takes > 0).collect()
    }

    /// Returns `PHALANX_REASON` for taking `vip` from `previous`.
    pub(crate) fn reason_to_take(&self, vip: IpAddr, previous: Option<MemberId>) -> &'static str {
        let Some(previous) = previous else { return "start" };
        let Some(previous) = self.member(previous).filter(|member| member.eligible) else {
            return "failover";
        };
        let has_failed = previous.claim(vip).is_some_and(|claim| claim.has_failures());
        if has_failed && !previous.is_drained() { "failover" } else { "handover" }
    }

    /// Returns `PHALANX_REASON` for releasing `vip`.
    pub(crate) fn reason_to_release(&self, vip: IpAddr) -> &'static str {
        let Some(state) = self.vips.get(&vip) else { return "removed" };
        let has_failed = self.offer.servers.claims.get(&vip).is_some_and(|claim| claim.has_failures());
        match state.obstacle() {
            Some(Reason::Leaving) => "leave",
            Some(Reason::Backends(_)) => "unhealthy",
            Some(_) => "unavailable",
            None if self.offer.drained => "drain",
            None if has_failed => "unhealthy",
            None => "handover",
        }
    }
}
