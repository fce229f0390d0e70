//! Keeps the kernel from forwarding packets for Kubernetes address pools.
//!
//! A SYN can reach a node before kube-proxy has the Service's rule. If the kernel forwarded it, conntrack would confirm
//! an entry without NAT, and the client's retransmissions would miss the rule too. A dropped packet leaves no entry.
//!
//! A blackhole route would also stop this host's own connections to a VIP, which are routed before they are translated.
//! The rules therefore match only packets that have arrived on certain interfaces.

use std::time::Instant;

use ipnet::IpNet;
use phalanx_config::{AddressRange, Config};
use phalanx_linux::{BlackholeRule, Family, Netlink, RuleTag};
use phalanx_status::{Code, Problems, Reporter, Severity, condition};

use crate::local_delivery::DELIVERY_INTERFACES;

/// The rules come before the main table's. The protocol number is that of the VIP routes.
const TAG: RuleTag = RuleTag { priority: 1080, protocol: 80 };

/// Owns the rules, and removes them on drop.
#[derive(Debug)]
pub struct PoolBlackhole {
    /// The prefixes of the pools, or `None` while the rules may be those of a killed daemon, or incomplete.
    prefixes: Option<Vec<IpNet>>,
    reporter: Reporter,
}

impl PoolBlackhole {
    /// Adds the rules, in place of those of a killed daemon. Returns `None` without `[kubernetes]`.
    pub fn install(config: &Config, problems: &Problems) -> Option<Self> {
        let mut this =
            config.kubernetes.as_ref().map(|_| Self { prefixes: None, reporter: problems.reporter() })?;
        this.update(config);
        Some(this)
    }

    /// Replaces the rules if the pools have changed.
    pub fn update(&mut self, config: &Config) {
        let pools = config.kubernetes.iter().flat_map(|kubernetes| &kubernetes.pools);
        let prefixes: Vec<IpNet> =
            pools.flat_map(|pool| &pool.addresses).flat_map(AddressRange::prefixes).collect();
        if self.prefixes.as_ref() == Some(&prefixes) {
            return;
        }
        remove();
        let add = |mut netlink: Netlink| {
            for prefix in &prefixes {
                for interface in
                    config.forwarder.interfaces.iter().map(String::as_str).chain(DELIVERY_INTERFACES)
                {
                    let rule = BlackholeRule {
                        tag: TAG,
                        destination: prefix.addr(),
                        prefix: prefix.prefix_len(),
                        interface,
                    };
                    netlink.add_blackhole_rule(&rule)?;
                }
            }
            Ok(())
        };
        let failure = Netlink::open().and_then(add).err().map(|error| {
            let detail = format!(
                "the Kubernetes address pools are not blackholed, so a connection that arrives before kube-proxy has its \
                 Service can fail: {error}"
            );
            condition!(Code::HostSetup, Severity::Warning, "cannot add blackhole rules", detail)
        });
        self.prefixes = failure.is_none().then_some(prefixes);
        self.reporter.report(Instant::now(), failure);
    }
}

impl Drop for PoolBlackhole {
    fn drop(&mut self) {
        remove();
    }
}

/// Removes the rules. Returns true if there were any.
pub fn remove() -> bool {
    let Ok(mut netlink) = Netlink::open() else { return false };
    let mut removed = false;
    for family in [Family::V4, Family::V6] {
        while netlink.delete_blackhole_rule(family, TAG).is_ok() {
            removed = true;
        }
    }
    removed
}
