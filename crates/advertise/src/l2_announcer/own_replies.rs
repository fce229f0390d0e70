//! Keeps the replies of this host's own servers on the host, if this member holds their source address.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Instant;

use phalanx_config::{Config, ForwarderKind};
use phalanx_host::{Hairpin, OwnServers, Reflector};
use phalanx_netlink::Netlink;
use phalanx_status::{Code, Reporter, Severity, condition};

use super::vip_interfaces::Segment;

/// Decides which addresses the [`Reflector`] gets, and reports its failures.
pub(super) struct OwnReplies {
    reflector: Reflector,
    servers: OwnServers,
    /// XDP would not see returned frames, so they pass the hairpin.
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

    /// Returns true if the host needs neither a peer nor a route to the hairpin to reach `address`.
    pub(super) fn covers(&self, address: IpAddr) -> bool {
        self.reflector.reflects(address)
    }

    /// Sets the source addresses that this member holds, and its addresses that are `alone`: no peer answers this host's
    /// requests for them. Call it every second.
    pub(super) fn update<'a>(
        &mut self,
        netlink: &mut Netlink,
        hairpin: &mut Hairpin,
        sources: impl Iterator<Item = (IpAddr, &'a Segment)>,
        alone: impl Iterator<Item = (IpAddr, &'a Segment)>,
    ) {
        let mut wanted = BTreeMap::new();
        if self.servers.has_source_nat() {
            // With XDP, a peer is faster than the hairpin. A route to the hairpin would make a strict reverse path filter
            // drop the packets from that address, so the VIPs of the last machine get an entry too.
            let needed = sources.filter(|_| !self.has_xdp).chain(alone);
            wanted.extend(needed.map(|(address, segment)| (address, (segment.index, segment.mac))));
        }
        let diverted = wanted.keys().copied().filter(|_| self.has_xdp).collect();
        let device = hairpin.set_diverted(netlink, diverted);
        let failure = device.and_then(|device| self.reflector.update(netlink, &wanted, device)).err().map(|error| {
            let detail = format!(
                "the replies of this host's own servers need a peer, or take a slow path that a strict rp_filter blocks: \
                 {error:#}; load the kernel modules cls_bpf and act_mirred, and use the qdisc clsact"
            );
            condition!(Code::HostSetup, Severity::Warning, "local delivery is incomplete", detail)
        });
        self.reporter.report(Instant::now(), failure);
    }

    /// Removes the entries and filters.
    pub(super) fn clear(&mut self, netlink: &mut Netlink) {
        // Only additions can fail.
        let _ = self.reflector.update(netlink, &BTreeMap::new(), None);
    }
}
