//! Keeps the replies of this host's own servers on the host, if this member holds their source address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Instant;

use phalanx_config::{Config, ForwarderKind};
use phalanx_host::{Hairpin, OwnServers, Reflector};
use phalanx_linux::Netlink;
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

/// The path of the host's packets to an address that the [`Reflector`] does not get.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fallback {
    /// A peer answers the host's requests for the address.
    Peer,
    /// The address gets a route to the hairpin.
    Hairpin,
}

impl Fallback {
    /// Returns false if the reverse path filter blocks this path. Reflecting is then better even behind another program,
    /// which may pass the frames on.
    const fn works(self, address: IpAddr, has_strict_reverse_path: bool) -> bool {
        match self {
            Self::Peer => true,
            Self::Hairpin => address.is_ipv6() || !has_strict_reverse_path,
        }
    }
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
        let mut needed = BTreeMap::new();
        if self.servers.has_source_nat() {
            // With XDP, a peer is faster than the hairpin. A route to the hairpin would make a strict reverse path filter
            // drop the packets from that address, so the VIPs of the last machine get an entry too.
            let sources = sources.filter(|_| !self.has_xdp);
            needed.extend(sources.map(|(address, segment)| (address, (segment, Fallback::Peer))));
            needed.extend(alone.map(|(address, segment)| (address, (segment, Fallback::Hairpin))));
        }
        let indexes: BTreeSet<u32> = needed.values().map(|(segment, _)| segment.index).collect();
        let mut preceded = BTreeMap::new();
        for index in indexes {
            if Reflector::is_preceded(netlink, index) {
                preceded.insert(index, netlink.has_strict_reverse_path(index).unwrap_or(false));
            }
        }
        let mut wanted = BTreeMap::new();
        let mut at_risk = None;
        for (address, (segment, fallback)) in needed {
            if let Some(&is_strict) = preceded.get(&segment.index) {
                if fallback == Fallback::Hairpin {
                    at_risk = Some(&segment.name);
                }
                if fallback.works(address, is_strict) {
                    continue;
                }
            }
            wanted.insert(address, (segment.index, segment.mac));
        }
        let diverted = wanted.keys().copied().filter(|_| self.has_xdp).collect();
        let device = hairpin.set_diverted(netlink, diverted);
        let result = device.and_then(|device| self.reflector.update(netlink, &wanted, device));
        let cause = match (result, at_risk) {
            (Err(error), _) => Some(format!(
                "{error:#}; load the kernel modules cls_bpf and act_mirred, and use the qdisc clsact"
            )),
            (Ok(()), Some(interface)) => Some(format!(
                "another tc program runs first on the egress of {interface}; attach it as a clsact filter with a priority \
                 above 20561"
            )),
            (Ok(()), None) => None,
        };
        let failure = cause.map(|cause| {
            let detail = format!(
                "the replies of this host's own servers need a peer, or take a slow path that a strict rp_filter blocks: \
                 {cause}"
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_ipv4_hairpin_fails_with_a_strict_reverse_path_filter() {
        for (fallback, address, is_strict, works) in [
            (Fallback::Peer, "192.0.2.1", true, true),
            (Fallback::Hairpin, "192.0.2.1", false, true),
            (Fallback::Hairpin, "192.0.2.1", true, false),
            (Fallback::Hairpin, "2001:db8::1", true, true),
        ] {
            assert_eq!(fallback.works(address.parse().unwrap(), is_strict), works, "{fallback:?} {address}");
        }
    }
}
