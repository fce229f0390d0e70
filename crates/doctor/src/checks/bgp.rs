//! Checks the member's BGP and BFD sessions. Whether the routers use the routes is the matter of the check `vips`.

use phalanx_admin::Subject;

use crate::Facts;
use crate::findings::Findings;

pub(crate) const NAME: &str = "bgp";

pub(crate) fn check(facts: &Facts, findings: &mut Findings) {
    for peering in facts.peerings.iter().flatten() {
        let (subject, peer) =
            (Subject { bgp_peer: Some(peering.peer.clone()), ..Subject::default() }, peering.label());
        match (peering.established, &peering.reason, &peering.bfd_reason) {
            (true, _, None) => findings.pass(subject, format!("the BGP peering with {peer} is established")),
            (true, _, Some(reason)) => findings.fail(
                subject,
                format!("BFD with {peer} is down: {reason}"),
                "enable BFD on the router, and let UDP ports 3784 and 4784 pass",
            ),
            (false, Some(reason), _) => findings.fail(
                subject,
                format!("the BGP peering with {peer} is down: {reason}"),
                "compare the [[bgp.peer]] with the router's neighbour settings",
            ),
            (false, None, _) => {
                findings.untested(
                    subject,
                    format!("this member is still connecting to {peer}"),
                    "run the test again",
                );
            }
        }
    }
}
