//! Tells which of the clients' packets a path carries. One to another site may only stand by.

use std::net::{IpAddr, SocketAddr};

use phalanx_config::{OwnerSite, Protocol, ServiceSpec};
use phalanx_flow::MemberId;
use phalanx_membership::View;

use crate::backends::HealthTable;

/// Returns false if `host` is at another site, and member `local` neither hands off nor forwards new connections to it.
pub fn carries_clients(
    host: IpAddr,
    local: MemberId,
    view: &View,
    owner_site: OwnerSite,
    services: &[ServiceSpec],
    health: &HealthTable,
) -> bool {
    if owner_site == OwnerSite::Any {
        return true;
    }
    let Some(own) = view.get(local) else { return true };
    let site = &own.metadata.site;
    // A member without weight may be at a site without owners.
    let mut members = view.members.iter().filter(|member| member.address.ip() == host);
    let gets_hand_offs = members.any(|member| member.metadata.site == *site || own.metadata.weight == 0);
    let forwards = |service: &ServiceSpec| {
        let is_usable = || health.usable_at(owner_site, service, site).iter().any(|one| one.id.ip() == host);
        let mut backends = service.backends.iter().filter(|backend| backend.address == host);
        backends.any(|backend| backend.site == *site || is_usable())
    };
    gets_hand_offs || services.iter().any(forwards)
}

/// Returns a server on `host` and the largest `mss` of its services, if all of them are TCP with NAT or source NAT. Only then
/// do the host's SYN-ACKs return by this path, so that an MSS clamp on it bounds every client's packets.
pub fn translated_server(host: IpAddr, services: &[ServiceSpec]) -> Option<(SocketAddr, u32)> {
    let mut found = None;
    for service in services {
        let Some(backend) = service.backends.iter().find(|backend| backend.address == host) else { continue };
        let port =
            backend.port.filter(|_| service.protocol == Protocol::Tcp && service.method.translates())?;
        let (_, mss) = found.get_or_insert((SocketAddr::new(host, port), 0));
        *mss = service.mss.unwrap_or(u32::MAX).max(*mss);
    }
    found
}
