//! What a member's drivers tell [`Verdicts`](crate::backends::Verdicts) about its services, its peers and its network.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use phalanx_config::{EffectiveServices, OwnerSite, ServiceSpec};
use phalanx_control::overrides::OverrideExchange;
use phalanx_flow::MemberId;
use phalanx_flow::member::Liveness;
use phalanx_forwarder::{ServiceKey, Totals};
use phalanx_membership::{ClusterView, MemberView, View};

/// The time of an input, and the state that the verdicts share with the rest of the member.
pub struct Context<'a> {
    /// The member's clock.
    pub now: Instant,
    /// The Unix time in milliseconds, which orders the drains of different members.
    pub wall_ms: u64,
    /// The cluster's overrides, to which automatic drains are added.
    pub overrides: &'a mut OverrideExchange,
    /// Reads the forwarder's counters, which show whether a backend has got a connection. That visits all services.
    pub traffic: &'a dyn Fn() -> Totals,
}

/// A member's services, with the overrides applied.
#[derive(Clone, Debug, Default)]
pub struct MemberServices {
    /// The services that it forwards.
    pub served: EffectiveServices,
    /// Those and the services of other `"local"` sites.
    pub of_all_sites: EffectiveServices,
    /// The services in either list that only other sites serve. This member does not check their backends.
    pub foreign: BTreeSet<ServiceKey>,
    /// The member's site.
    pub site: String,
    /// All sites, in the cluster's order.
    pub sites: Vec<String>,
    /// Where flows are owned.
    pub owner_site: OwnerSite,
}

impl MemberServices {
    /// Iterates over the services whose backends this member reaches over the network. A server on the members is left out,
    /// because all members have the same results for it.
    pub(crate) fn reached_from_here(&self) -> impl Iterator<Item = &ServiceSpec> {
        self.served
            .iter()
            .filter(|service| service.on_members.is_none() && !self.foreign.contains(&service.key()))
    }
}

/// The other members.
#[derive(Clone, Debug, Default)]
pub struct PeerViews {
    /// The members that share this one's row table.
    pub view: Arc<View>,
    /// The members of all sites.
    pub cluster: Arc<ClusterView>,
    /// The members that are confirmed dead, and may return.
    pub lost: BTreeMap<MemberId, LostMember>,
}

/// A member that is confirmed dead.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LostMember {
    /// Its site, or empty.
    pub site: String,
    /// Its site has a row table of its own.
    pub is_remote: bool,
}

impl PeerViews {
    /// Returns the sites that have a lost member, and no other.
    pub(crate) fn lost_sites(&self) -> BTreeSet<String> {
        let has_member =
            |site: &String| self.cluster.members.iter().any(|member| member.metadata.site == *site);
        let sites = self.lost.values().map(|member| &member.site);
        sites.filter(|site| !site.is_empty() && !has_member(site)).cloned().collect()
    }

    /// Returns the other `"local"` sites whose members are all suspected or lost.
    pub(crate) fn silent_sites(&self) -> BTreeSet<String> {
        let lost = self.lost.values().filter(|member| member.is_remote).map(|member| &member.site);
        let mut sites: BTreeSet<_> =
            self.cluster.remote().map(|member| &member.metadata.site).chain(lost).collect();
        for member in self.cluster.remote().filter(|member| member.liveness == Liveness::Alive) {
            sites.remove(&member.metadata.site);
        }
        sites.into_iter().cloned().collect()
    }

    /// Iterates over the members that decide on resets together, including this one. They are those that share its row table,
    /// so that no site depends on the WAN. A site's only member has no such witness, and asks the other sites instead.
    pub(crate) fn reset_voters(&self) -> impl Iterator<Item = &MemberView> {
        if self.is_alone_at_site() { self.cluster.members.iter() } else { self.view.members.iter() }
    }

    /// Returns true if one of the [`Self::reset_voters`] is suspected, or has been lost.
    pub(crate) fn misses_reset_voter(&self) -> bool {
        self.reset_voters().any(|member| member.liveness != Liveness::Alive)
            || self.lost.values().any(|member| !member.is_remote || self.is_alone_at_site())
    }

    /// Returns true if no other member shares this one's row table, or did until it failed.
    pub(crate) fn is_alone_at_site(&self) -> bool {
        self.view.members.len() <= 1 && self.lost.values().all(|member| member.is_remote)
    }
}

/// What the host's routes and neighbour discovery show.
#[derive(Clone, Debug, Default)]
pub struct Paths {
    /// The addresses that have no working next hop, including those that are still being resolved.
    pub unreachable: BTreeSet<IpAddr>,
    /// Those of them that belong to backends, and whose resolution has failed.
    pub failed_backends: BTreeSet<IpAddr>,
    /// Those of them that do not answer ARP or NDP.
    pub silent: BTreeSet<IpAddr>,
    /// The VIPs of the servers on the members for which a router answers ARP or NDP.
    pub vips_with_router: BTreeSet<IpAddr>,
}
