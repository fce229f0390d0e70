//! Keeps the replies of this host's own servers on the host, if this member holds their source address.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Instant;

use phalanx_config::{Config, ForwarderKind};
use phalanx_host::{OwnServers, Reflector};
use phalanx_netlink::Netlink;
use phalanx_status::{Code, Reporter, Severity, condition};

use super::vip_interfaces::Segment;

/// Decides which addresses the [`Reflector`] gets, and reports its failures.
pub(super) struct OwnReplies {
    reflector: Reflector,
    servers: OwnServers,
    /// XDP would not see the returned frames.
    has_xdp: bool,
    reporter: Reporter,
}

impl OwnReplies {
    pub(super) fn new(config: &Config, servers: OwnServers, reporter: Reporter) -> Self {
        Self {
            reflector: Reflector::new(config.cluster.handoff_port),
            servers,
            has_xdp: config.forwarder.kind == ForwarderKind::Xdp,
            reporter,
        }
    }

    /// Returns true if the host needs neither a peer nor the hairpin to reach `address`.
    pub(super) fn covers(&self, address: IpAddr) -> bool {
        self.reflector.reflects(address)
    }

    /// Sets the source addresses that this member holds. Call it every second.
    pub(super) fn update<'a>(
        &mut self,
        netlink: &mut Netlink,
        held: impl Iterator<Item = (IpAddr, &'a Segment)>,
    ) {
        let mut wanted = BTreeMap::new();
        if !self.has_xdp && self.servers.has_source_nat() {
            wanted.extend(held.map(|(address, segment)| (address, (segment.index, segment.mac))));
        }
        let failure = self.reflector.update(netlink, &wanted).err().map(|error| {
            let detail = format!(
                "the replies of this host's own servers need a peer, or take a slow path that a strict rp_filter blocks: \
                 {error:#}; load the kernel modules cls_bpf and act_mirred, and use the qdisc clsact"
            );
            condition!(Code::HostSetup, Severity::Warning, "local delivery is incomplete", detail)
        });
        self.reporter.report(Instant::now(), failure);
    }
}
