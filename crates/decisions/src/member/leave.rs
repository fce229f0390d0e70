//! Decides whether a member may leave, and whether it has anything to hand over.

use std::net::IpAddr;

use phalanx_admin::{Done, LeaveOrder, Refusal};
use phalanx_flow::MemberId;
use phalanx_flow::member::Liveness;
use phalanx_membership::View;

use crate::actions::ActionContext;

/// Ends a refusal that gives other advice first, and that `force` overrides.
const OR_FORCE_HINT: &str = ", or use --force to proceed anyway";

impl ActionContext<'_> {
    /// Refuses a leave that would break connections, unless it is forced. `vip_risk` names a VIP that would be lost.
    pub fn check_leave(
        &self,
        order: &LeaveOrder,
        is_leaving: bool,
        vip_risk: Option<String>,
    ) -> Result<Done, Refusal> {
        let name = self.name_of(self.local);
        if is_leaving {
            return Ok(Done { done: format!("{name} is already leaving"), ..Done::default() });
        }
        if resets_connections(order, self.view, self.local) {
            let done = format!("{name} is leaving: it will exit once it has reset its connections");
            return Ok(Done { done, ..Done::default() });
        }
        if !order.force {
            if !has_successor(self.view, self.local) {
                let reason = format!(
                    "no other member can take over from {name}, so its connections would break; nothing was changed; \
                     start another member first"
                );
                return Err(Refusal::forcible(reason, OR_FORCE_HINT));
            }
            if let Some(risk) = vip_risk {
                let reason = format!(
                    "{risk}, so clients would lose it; nothing was changed; check member.answer_arp, member.route_table \
                     or [bgp], and `phalanx status` on the other members"
                );
                return Err(Refusal::forcible(reason, OR_FORCE_HINT));
            }
            self.refuse_last_server(self.local)?;
        }
        let done =
            format!("{name} is leaving: it will exit once its connections have moved to other members");
        Ok(Done { done, ..Done::default() })
    }

    /// Refuses to retire this member before its peers if its host has `assigned_vip` on an interface, as keepalived's master
    /// does. A peer would take the VIP, and the router would keep sending to that peer's host after it has left too.
    pub fn check_retirement(&self, order: &LeaveOrder, assigned_vip: Option<IpAddr>) -> Result<(), Refusal> {
        let Some(vip) = assigned_vip else { return Ok(()) };
        if !order.reset || order.force || !has_successor(self.view, self.local) {
            return Ok(());
        }
        let reason = format!(
            "the host of {} has {vip} on an interface, so its member must be the last to leave, or the router keeps sending \
             to another host; nothing was changed; run this command on the other members first",
            self.name_of(self.local)
        );
        Err(Refusal::forcible(reason, OR_FORCE_HINT))
    }
}

/// Returns true if member `local` resets its connections for this order, instead of handing them over.
pub fn resets_connections(order: &LeaveOrder, view: &View, local: MemberId) -> bool {
    order.reset && !has_successor(view, local)
}

/// Returns true if another live member can take over the flows of member `local`.
pub fn has_successor(view: &View, local: MemberId) -> bool {
    successors(view, local).next().is_some()
}

/// Iterates over the members that can take over from member `local`.
pub fn successors(view: &View, local: MemberId) -> impl Iterator<Item = MemberId> {
    let peers =
        view.ranked().filter(move |(member, _)| member.id != local && member.liveness == Liveness::Alive);
    peers.map(|(member, _)| member.id)
}

/// Returns true if a leaving member need not wait. The only member on Kubernetes nodes has nothing to hand over, and
/// kube-proxy serves the packets once it has gone.
pub const fn exits_at_once(view: &View, is_node: bool) -> bool {
    is_node && view.members.len() == 1
}
