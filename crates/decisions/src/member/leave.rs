//! Decides whether a member may leave, and whether it has anything to hand over.

use std::net::IpAddr;

use phalanx_admin::{Done, LeaveOrder, Refusal};
use phalanx_control::overrides::{Cause, OverrideSubject, OverrideValue};
use phalanx_flow::MemberId;
use phalanx_flow::member::Liveness;
use phalanx_forwarder::{Block, ServiceKey};
use phalanx_membership::View;

use crate::actions::{ActionContext, name_lookup};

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

    /// Checks a retirement, and returns its warning, if it needs one. `assigned_vip` is a VIP that another program has added
    /// to an interface of this host, as keepalived's master does. With such a VIP, there are two reasons to refuse:
    ///
    /// - This member has a peer. The peer would take the VIP, and the router would keep sending to its host after it has left too.
    /// - Blocks or drains are in force. The other program would admit those clients, and use those servers.
    pub fn check_retirement(
        &self,
        order: &LeaveOrder,
        assigned_vip: Option<IpAddr>,
    ) -> Result<Option<String>, Refusal> {
        if !order.reset {
            return Ok(None);
        }
        let restrictions = self.restrictions();
        let Some(vip) = assigned_vip.filter(|_| !order.force) else {
            return Ok(
                restrictions.map(|all| format!("a program that serves the VIPs next will not apply {all}"))
            );
        };
        if has_successor(self.view, self.local) {
            let reason = format!(
                "the host of {} has {vip} on an interface, so its member must be the last to leave, or the router keeps sending \
                 to another host; nothing was changed; run this command on the other members first",
                self.name_of(self.local)
            );
            return Err(Refusal::forcible(reason, OR_FORCE_HINT));
        }
        let Some(all) = restrictions else { return Ok(None) };
        let reason = format!(
            "the program that has {vip} on this host would not apply {all}; nothing was changed; refuse such clients in the \
             firewalls, and disable such servers in that program"
        );
        Err(Refusal::forcible(reason, ", and then use --force"))
    }

    /// Lists the blocks and the backends' drains that apply at this site, if there are any. An ejection ends by itself.
    /// A removed backend's drain counts, because another program may still have that server.
    pub fn restrictions(&self) -> Option<String> {
        let overrides = self.exchange.overrides();
        // A retired member has no service in force, so only a service that is known to be elsewhere is left out.
        let is_elsewhere = |key: ServiceKey| {
            self.services.iter().any(|service| service.key() == key && !service.is_at(self.site))
        };
        let mut all = Vec::new();
        for (subject, set) in overrides.active(self.now) {
            let is_drain = set.value == OverrideValue::Drain && set.cause() != Some(Cause::Ejection);
            let kind = match subject {
                OverrideSubject::Block(Block { service, .. }) if !service.is_some_and(is_elsewhere) => {
                    "block"
                }
                OverrideSubject::Backend(service, _) if is_drain && !is_elsewhere(*service) => "drain",
                _ => continue,
            };
            all.push(format!("the {kind} of {}", overrides.describe(subject)));
        }
        (!all.is_empty()).then(|| name_lookup::list(&all))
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
