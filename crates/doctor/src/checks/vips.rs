//! Finds out who answers for each VIP and gateway: by ARP or NDP if it is on-link, and otherwise by a ping through the router.

mod on_link;
mod routed;

use phalanx_admin::Code;
use phalanx_advertise::VipQuery;

use crate::Facts;
use crate::findings::Findings;
use crate::routes::Routes;

const NOT_ADVERTISING: &str = "set member.advertise = true and reload when the cluster should take the VIP";

/// The problems that fail this check. Its own probes of an on-link VIP do not pass the router.
const FAULTS: [Code; 7] = [
    Code::VipNotAdvertised,
    Code::SplitBrain,
    Code::MemberNotOnLan,
    Code::HookFails,
    Code::RouterMissesMember,
    Code::RouterSilent,
    Code::RouterMissesVip,
];

pub(crate) fn check(facts: &Facts, findings: &mut Findings) -> anyhow::Result<()> {
    let faults: Vec<_> = facts.problems(&FAULTS).collect();
    faults.iter().for_each(|problem| findings.fail_by(problem));
    let vips =
        || facts.vips.iter().filter(|vip| faults.iter().all(|fault| fault.subject.vip != Some(vip.address)));

    let (mut routes, interfaces) = (Routes::open()?, &facts.config.forwarder.interfaces);
    let mut queries = VipQuery::for_all(&mut routes.netlink, interfaces, vips().map(|vip| vip.address))?;
    let (mut near, mut far) = (Vec::new(), Vec::new());
    for vip in vips() {
        match queries.remove(&vip.address) {
            // Nobody need answer ARP for a VIP that members advertise by a route or a hook.
            Some(query) if !vip.by_hook && (vip.answered_by.is_some() || vip.routed_by.is_empty()) => {
                near.push((vip, query))
            }
            // A gateway that is not on-link belongs to another LAN's members, or fails the check `host`.
            _ if vip.gateway => {}
            _ => far.push(vip.address),
        }
    }
    on_link::check(facts, near, &mut routes, findings)?;
    routed::check(facts, &far, &mut routes, findings)
}
