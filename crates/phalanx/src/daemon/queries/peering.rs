//! Tells a rolling update whether this member has come back with its BGP sessions.

use phalanx_admin::BgpPeering;

use super::DaemonState;

/// See [`phalanx_admin::Health::lacks_peering`].
pub(super) fn lacks_peering(shared: &DaemonState) -> Option<String> {
    let advertisements = shared.advertiser.current();
    if let Some(vip) = advertisements.lacks_method_for() {
        return Some(format!(
            "other members advertise {} by a route, but this member's settings give it neither a route nor \
             ARP or NDP on its subnet",
            advertisements.name(vip)
        ));
    }
    let vip = advertisements.lacks_peering_for()?;
    let selects_no_node = shared.kubernetes.load().as_ref().is_some_and(|status| status.selects_no_node);
    let why = obstacle(&shared.bgp.peerings()?, selects_no_node)?;
    Some(format!("other members advertise {}, but {why}", advertisements.name(vip)))
}

/// Returns the fault that would also cost the other members their sessions if they had this member's settings. A node
/// that is meant to have no peer has none, and neither has one that leaves its session to another daemon.
fn obstacle(peerings: &[BgpPeering], selects_no_node: bool) -> Option<String> {
    if selects_no_node {
        return Some("no BGP peer applies to any node".to_owned());
    }
    let down = peerings.iter().find(|peering| !peering.established && !peering.yields)?;
    Some(format!(
        "the peering with {} is down: {}",
        down.label(),
        down.reason.as_deref().unwrap_or("still connecting")
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_session_that_should_be_up_is_an_obstacle() {
        let peering = |established, yields| BgpPeering { established, yields, ..BgpPeering::default() };
        for (peerings, selects_no_node, expected) in [
            (vec![], false, false),
            (vec![], true, true),
            (vec![peering(true, false)], false, false),
            (vec![peering(false, true)], false, false),
            (vec![peering(false, false)], false, true),
        ] {
            assert_eq!(obstacle(&peerings, selects_no_node).is_some(), expected, "{peerings:?}");
        }
    }
}
