//! Finds the VIPs whose clients this member's replies do not reach.
//!
//! All clients may be on the LAN, so a missing default route counts as a fault only once the member has dropped a reply for it.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use phalanx_advertise::{Advertisements, ClientLink};
use phalanx_flow::FlowKey;
use phalanx_flow::encap::BareSegment;
use phalanx_flow::key::TCP;
use phalanx_forwarder::rewrite::bare_packet;
use phalanx_netlink::RoutedSender;

/// A client without a route counts for this long after a reply to it was dropped.
const REMEMBERED_FOR: Duration = Duration::from_secs(10);

/// Why the replies from a VIP are lost.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Obstacle {
    /// A client to which the host has no route, if that is the cause.
    pub(super) client: Option<IpAddr>,
    /// The cause, as a clause.
    pub(super) why: String,
}

/// The latest client of each VIP that had no route, and when.
#[derive(Debug, Default)]
pub(super) struct UnroutedClients(BTreeMap<IpAddr, (IpAddr, Instant)>);

impl UnroutedClients {
    /// Notes the `replies` that had no route, and forgets the clients that have one again.
    ///
    /// A demoted member (`has_yielded`) sends no replies, so its entries do not expire.
    pub(super) fn update(
        &mut self,
        now: Instant,
        replies: &[FlowKey],
        has_yielded: bool,
        mut is_routed: impl FnMut(IpAddr, IpAddr) -> bool,
    ) {
        self.0
            .extend(replies.iter().map(|reply| (reply.source_address(), (reply.destination_address(), now))));
        self.0.retain(|vip, (client, at)| {
            (has_yielded || now - *at < REMEMBERED_FOR) && !is_routed(*vip, *client)
        });
    }

    /// Returns why the replies from `vip` are lost. A link that is down takes its routes along, so it is the first cause.
    pub(super) fn obstacle(&self, vip: IpAddr, advertisements: &Advertisements) -> Option<Obstacle> {
        if let ClientLink::Fails(why) = advertisements.client_link(vip) {
            return Some(Obstacle { client: None, why: why.clone() });
        }
        let (client, _) = *self.0.get(&vip)?;
        let why = format!("this host has no route to client {client}, such as a default route");
        Some(Obstacle { client: Some(client), why })
    }
}

/// Returns true if the host has a route for the packets from `vip` to `client`.
pub(super) fn has_route(routes: &mut RoutedSender, vip: IpAddr, client: IpAddr) -> bool {
    FlowKey::new(TCP, (vip, 1), (client, 1)).is_some_and(|key| {
        routes.path_mtu(&bare_packet(&BareSegment { key, sequence: 0, acknowledgment: 0, flags: 0 })).is_ok()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_counts_while_it_has_no_route_and_is_recent_or_the_member_has_yielded() {
        let (vip, client) = (IpAddr::from([10, 0, 1, 100]), IpAddr::from([198, 51, 100, 7]));
        let (reply, start) = (FlowKey::new(TCP, (vip, 80), (client, 40_000)).unwrap(), Instant::now());
        for (later, has_yielded, is_routed, counts) in [
            (Duration::ZERO, false, false, true),
            (Duration::ZERO, false, true, false),
            (REMEMBERED_FOR, false, false, false),
            (REMEMBERED_FOR, true, false, true),
            (REMEMBERED_FOR, true, true, false),
        ] {
            let mut clients = UnroutedClients::default();
            clients.update(start, &[reply], false, |_, _| false);
            clients.update(start + later, &[], has_yielded, |_, _| is_routed);
            let found =
                clients.obstacle(vip, &Advertisements::default()).and_then(|obstacle| obstacle.client);
            assert_eq!(found, counts.then_some(client), "{later:?} {has_yielded} {is_routed}");
        }
    }
}
