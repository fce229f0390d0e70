//! Observes what this member hears from outside the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Instant;

use phalanx_fitness::{Contact, Silences};
use phalanx_netlink::Netlink;

use super::Observer;
use super::gateways::on_link;

/// The most backends whose routes are looked up, to find one on a router's LAN.
const MAX_LOOKUPS: usize = 16;

/// `unresolved` has the backends without a working next hop.
pub(super) fn observe(
    observer: &Observer<'_>,
    unresolved: &BTreeMap<IpAddr, Instant>,
    netlink: &mut Netlink,
) -> Contact {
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
    // In the common case nothing is silent, and the scans of the backends are skipped.
    if contact.silences == Silences::default()
        && unresolved.is_empty()
        && !core.misses_members
        && !observer.backends.health().any_falls_back()
    {
        return contact;
    }
    let witnesses = witnesses(observer);
    let mut checks = observer.backends.statuses();
    checks.retain(|check| witnesses.contains(&check.backend.ip()));
    contact.silences.next_hops =
        !witnesses.is_empty() && witnesses.iter().all(|backend| unresolved.contains_key(backend));
    contact.silences.checks = !checks.is_empty() && checks.iter().all(|check| check.is_silent);
    contact.last_backend_reply = checks.iter().filter_map(|check| check.last_reply_at).max();
    if contact.silences != Silences::default() {
        contact.hears_backends_lan = witnesses.iter().take(MAX_LOOKUPS).any(|backend| {
            let link = on_link(netlink, *backend).and_then(|index| netlink.link_by_index(index).ok());
            link.is_some_and(|link| lan.answering_interfaces.contains(link.name.as_str()))
        });
    }
    contact
}

/// The backends on other hosts. This host's own server replies to a member that is cut off, too.
fn witnesses(observer: &Observer<'_>) -> BTreeSet<IpAddr> {
    let services = observer.effective.services.iter();
    let checked_here = services
        .filter(|service| service.on_members.is_none() && !observer.effective.configured.is_foreign(service));
    let backends = checked_here.flat_map(|service| &service.backends).map(|backend| backend.address);
    let own = observer.next_hops.own_servers().addresses();
    backends.filter(|address| !own.contains(address)).collect()
}
