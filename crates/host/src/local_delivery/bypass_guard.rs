//! Keeps the clients' packets that have bypassed the forwarder from this host's server.
//!
//! Another tc program may attach in front of the forwarder's, and accept packets. The host has the VIP, so its kernel would
//! reset the connections of the other servers. No tc program can bypass netfilter, so a table there drops the frames that the
//! forwarder would have taken: those to a service's ports that no member has sent. The table is at the hook `input`, so it
//! misses the packets that destination NAT has translated.
//!
//! On a bridge with `br_netfilter`, destination NAT would even come before the forwarder, and lead every client to a port that
//! a container publishes on this host. On a bridge, the table therefore also exempts the same frames from connection tracking.

use phalanx_config::Config;
use phalanx_linux::{AddressPorts, Mac, Netlink, NetworkLink, SenderFilter, SenderRules};

/// The most drop rules. The kernel tries each one for every packet that the host receives from a sender that is no member.
const MAX_RULES: usize = 128;

/// Owns the table.
pub(crate) struct BypassGuard {
    filter: SenderFilter,
    /// `forwarder.interfaces`.
    interfaces: Vec<String>,
    has_failed: bool,
}

impl BypassGuard {
    pub(crate) fn new(config: &Config) -> Self {
        Self {
            filter: SenderFilter::new(format!("phalanx-guard-{}", config.cluster.handoff_port)),
            interfaces: config.forwarder.interfaces.clone(),
            has_failed: false,
        }
    }

    /// Guards `ports`. `members` must have every MAC address whose frames the forwarder passes to the host.
    pub(crate) fn update(&mut self, netlink: &mut Netlink, ports: &[AddressPorts], members: &[[u8; 6]]) {
        let is_needed = !ports.is_empty() && !members.is_empty();
        let rules = is_needed.then(|| {
            let links: Vec<NetworkLink> =
                self.interfaces.iter().filter_map(|name| netlink.link(name).ok()).collect();
            let with_mac = |link: &NetworkLink| Some((link.index, link.mac?));
            SenderRules {
                interfaces: links.iter().filter_map(with_mac).collect(),
                bridges: links.iter().filter(|link| link.is_bridge()).filter_map(with_mac).collect(),
                ports: ports.iter().take(MAX_RULES / self.interfaces.len().max(1)).cloned().collect(),
                senders: members.iter().copied().map(Mac).collect(),
            }
        });
        // Most hosts have no other tc program, so a kernel without such tables is no problem of the cluster.
        if let Err(error) = self.filter.set(rules)
            && !self.has_failed
        {
            self.has_failed = true;
            tracing::info!(%error, "cannot guard this host's server against other tc programs");
        }
    }
}
