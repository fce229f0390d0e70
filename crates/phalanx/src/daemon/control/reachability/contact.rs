//! Observes what this member hears from outside the cluster.
//!
//! A member that has lost its peers needs such signs of life to tell whether they have failed, or it is cut off itself.

use phalanx_decisions::member::fitness::{Contact, Silences};
use phalanx_linux::Netlink;

use super::Observer;
use super::gateways::on_link;

/// The most backends whose routes are looked up, to find one on a router's LAN.
const MAX_LOOKUPS: usize = 16;

/// Collects signs of life from outside the cluster.
pub(super) fn observe(observer: &Observer<'_>, netlink: &mut Netlink) -> Contact {
    let core = observer.core.observed();
    let lan = observer.advertisements.lan_contact();
    let mut contact = Contact {
        misses_members: core.misses_members,
        has_ceded: lan.has_ceded,
        silences: Silences {
            links: lan.are_links_down,
            routers: lan.are_routers_silent,
            routes_to_peers: observer.lacks_route_to_peers,
            ..Silences::default()
        },
        last_client_packet: core.last_client_packet,
        ..Contact::default()
    };
    let witnesses =
        observer.verdicts.add_backend_contact(&mut contact, || observer.next_hops.own_servers().addresses());
    // A router that answers on a backend's LAN disproves a silence. Without a silence, the lookups are skipped.
    if contact.silences != Silences::default() {
        contact.hears_backends_lan = witnesses.iter().take(MAX_LOOKUPS).any(|backend| {
            let link = on_link(netlink, *backend).and_then(|index| netlink.link_by_index(index).ok());
            link.is_some_and(|link| lan.answering_interfaces.contains(link.name.as_str()))
        });
    }
    contact
}
