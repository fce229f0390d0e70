//! Draws a chaos run's network and further services from its seed, so that features meet in one cluster.

mod causes;
mod refusals;
mod resources;
mod service;

use phalanx_flow::Method;
use phalanx_forwarder::ForwarderKind;

use crate::LabOptions;
use crate::chaos::SplitMix64;
use crate::topology::Topology;

pub(crate) use causes::{Disturbances, Scope, Stop, is_lost_with_its_server};
pub(crate) use refusals::Refusals;
pub use resources::{Resource, ResourceReport};
pub(crate) use resources::{Usage, growth};
pub(crate) use service::BALANCES;
pub use service::{DrawnService, ServiceKind, ServiceReport};

/// The members with IDs up to this one never restart, so that a leak accumulates in them. With mixed forwarders, one
/// has tc and one raw sockets.
pub(crate) const LONG_RUNNING: u32 = 2;

/// The topologies, each with its number of sites.
const NETWORKS: [(Topology, u32); 6] = [
    (Topology::Lan, 1),
    (Topology::Arp, 1),
    (Topology::Routed, 1),
    (Topology::Bgp, 1),
    (Topology::Routed, 3),
    (Topology::Bgp, 3),
];
/// The forwarder, and whether the members have all forwarders in turn.
const FORWARDERS: [(ForwarderKind, bool); 4] = [
    (ForwarderKind::Rawsock, false),
    (ForwarderKind::Xdp, false),
    (ForwarderKind::Tc, false),
    (ForwarderKind::Tc, true),
];
/// The port of the first drawn service. All of them share the lab's VIP.
const FIRST_PORT: u16 = 81;
/// Set in the service with source NAT, because affinity changes the default.
const RETRIES: u32 = 2;

impl LabOptions {
    /// Replaces the network by one that is drawn from the seed, and adds drawn services. Call it before
    /// [`with_chaos`](Self::with_chaos).
    pub fn with_draw(self, seed: u64) -> Self {
        let mut rng = SplitMix64(seed);
        let (topology, sites) = rng.pick(&NETWORKS).unwrap_or(NETWORKS[0]);
        let (forwarder, mixed_forwarders) = rng.pick(&FORWARDERS).unwrap_or(FORWARDERS[0]);
        let backups = if sites > 1 && rng.toss() { "\nbackup_site = \"other\"" } else { "" };
        let mut options = Self {
            topology,
            sites,
            forwarder,
            mixed_forwarders,
            members: if sites > 1 { 2 * sites } else { LONG_RUNNING + 2 },
            ipv6: rng.toss(),
            catalog: rng.toss(),
            cluster_lines: format!("{}{backups}", self.cluster_lines),
            ..self
        };
        let direct: &[Method] = if options.is_routed() {
            &[Method::IpIp, Method::Gue]
        } else {
            &[Method::L2, Method::IpIp, Method::Gue]
        };
        let translating: &[Method] = match topology {
            _ if options.is_routed() => &[],
            // Its members advertise nothing, and so no source addresses.
            Topology::Lan => &[Method::Nat],
            _ => &[Method::Nat, Method::Snat],
        };
        options.method = rng.pick(direct);
        let local = if options.is_routed() || rng.toss() { Method::Gue } else { Method::L2 };
        let stateless = rng.pick(direct).unwrap_or(Method::Gue);
        let roles = direct.iter().chain(translating).map(|method| (ServiceKind::Tcp, *method));
        let roles = roles.chain([(ServiceKind::OnMembers, local), (ServiceKind::StatelessUdp, stateless)]);
        let draw = |(port, (role, method))| {
            let first_balance = rng.between(0, BALANCES.len() as u64 - 1) as u32;
            DrawnService { role, method, port, retries: RETRIES, first_balance }
        };
        options.drawn = (FIRST_PORT..).zip(roles).map(draw).collect();
        options
    }

    /// Describes the drawn network in one line.
    pub fn describe_draw(&self) -> String {
        let sites = match self.sites {
            1 => "one site".to_owned(),
            count if self.has_owners_at_entry() => format!("{count} sites with owners at the entry"),
            count => format!("{count} sites"),
        };
        let forwarders = if self.mixed_forwarders { "tc, rawsock and xdp" } else { self.forwarder.as_str() };
        let family = if self.ipv6 { "IPv6" } else { "IPv4" };
        let store = if self.catalog { "the catalog" } else { "files" };
        format!("{}, {sites}, {forwarders}, {family}, services in {store}", self.topology.as_str())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn draws() -> impl Iterator<Item = LabOptions> {
        (0..1000).map(|seed| LabOptions::default().with_draw(seed))
    }

    #[test]
    fn lab_accepts_every_draw() {
        for options in draws() {
            options.validate().unwrap();
        }
    }

    #[test]
    fn every_network_meets_every_forwarder_in_both_families() {
        let seen: BTreeSet<_> = draws()
            .map(|it| (it.topology.as_str(), it.sites, it.forwarder.as_str(), it.mixed_forwarders, it.ipv6))
            .collect();
        assert_eq!(seen.len(), NETWORKS.len() * FORWARDERS.len() * 2);
    }

    #[test]
    fn every_method_meets_every_way_to_balance() {
        let mut seen = BTreeSet::new();
        for options in draws() {
            let tcp = options.drawn.iter().filter(|service| service.role == ServiceKind::Tcp);
            seen.extend(tcp.map(|service| (service.name(), service.balance(&options, 0))));
        }
        assert_eq!(seen.len(), 5 * BALANCES.len());
    }
}
