//! Tells the paths that carry clients' packets from those to another site that only stand by.

use std::net::IpAddr;

use phalanx_config::{OwnerSite, ServiceSpec};
use phalanx_flow::MemberId;
use phalanx_membership::View;
use phalanx_verdicts::HealthTable;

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
