//! What the offers of other sites show, with `owner_site = "local"`.

use std::collections::BTreeMap;
use std::net::IpAddr;

use phalanx_admin::VipStatus;
use phalanx_config::{AddressRole, ServiceSpec};
use phalanx_flow::MemberId;
use phalanx_status::{Code, Condition, Severity, Subject, condition};

use crate::advertisements::{Advertisement, Advertisements};
use crate::announcer_election::elect;
use crate::gateway_groups::Groups;
use crate::vip_state::Reason;

impl Advertisements {
    /// Returns [`Self::statuses`] with the members of other sites, and with the addresses of `services` that only those have.
    /// It leaves out an address of which no reachable member knows.
    pub fn statuses_of_all_sites(&self, services: &[ServiceSpec]) -> Vec<VipStatus> {
        if self.remote.is_empty() {
            return self.statuses();
        }
        let mut statuses: BTreeMap<IpAddr, VipStatus> =
            self.statuses().into_iter().map(|vip| (vip.address, vip)).collect();
        for (address, role) in services.iter().flat_map(ServiceSpec::addresses_of_all_sites) {
            let Some(member) = self.remote.iter().find(|member| member.vip(address).is_some()) else {
                continue;
            };
            statuses.entry(address).or_insert_with(|| VipStatus {
                address,
                gateway: role == AddressRole::Gateway,
                source_prefix: if let AddressRole::Source(prefix) = role { Some(prefix) } else { None },
                by_hook: false,
                awaits_hook: false,
                hooks_pending_on: Vec::new(),
                answered_by: None,
                routed_by: Vec::new(),
                advertised: false,
                reason: Some(format!("it belongs to site {}", member.site)),
            });
        }
        let groups = Groups::new(&self.remote);
        for (&address, status) in &mut statuses {
            status.routed_by.extend(self.remote_routes(address).map(|id| id.0));
            status.routed_by.sort_unstable();
            if status.answered_by.is_none() {
                let candidates = self.remote.iter().filter(|member| member.vip(address).is_some());
                status.answered_by = elect(address, groups.of(address), candidates).map(|id| id.0);
            }
        }
        statuses.into_values().collect()
    }

    /// Returns the members of other sites that advertise a route to `address`.
    pub(crate) fn remote_routes(&self, address: IpAddr) -> impl Iterator<Item = MemberId> {
        let routing = self.remote.iter().filter(move |member| member.eligible && member.routes(address));
        routing.map(|member| member.id)
    }

    /// Returns true if no client misses an address that this site does not advertise.
    pub(crate) fn is_left_to_other_sites(&self, address: IpAddr, vip: &Advertisement) -> bool {
        let is_unused_source =
            vip.source_prefix.is_some() && matches!(vip.obstacle(), Some(Reason::SiteDrained));
        is_unused_source
            || self.remote_routes(address).next().is_some()
            || self.site_answering_for(address).is_some()
    }

    /// Describes the VIPs for which both this site and another answer ARP or NDP.
    pub(crate) fn site_conflicts(&self) -> impl Iterator<Item = Condition> {
        self.vips().filter_map(|vip| {
            let theirs = self.site_answering_for(vip)?;
            let mut sites = [self.member(self.elected(vip)?)?.site.as_str(), theirs];
            sites.sort_unstable();
            let [one, other] = sites;
            let detail = format!(
                "sites {one} and {other} both answer ARP or NDP for {}, and neither knows the other's connections; set the service's sites to one of them",
                self.name(vip)
            );
            Some(condition!((Code::VipConflict, Subject::vip(vip)), Severity::Warning, "two sites answer for one VIP", detail, %vip))
        })
    }

    fn site_answering_for(&self, address: IpAddr) -> Option<&str> {
        let mut current = self.remote.iter().filter(|member| member.eligible && !member.is_outdated());
        current.find(|member| member.can_answer(address)).map(|member| member.site.as_str())
    }
}
