//! Prepares the host to receive the packets to a NAT VIP that belong to no service.
//!
//! The kernel has two uses for them: a program on this host may listen on the VIP, and connection tracking may have given
//! the VIP to a backend's own connection. Any other packet it would forward to the VIP, that is to a member, until its
//! TTL expires. A blackhole rule drops those. The rule comes after the local table and after reverse NAT, and does not
//! match the host's own connections.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Instant;

use ipnet::IpNet;
use phalanx_linux::{BlackholeRule, Family, Netlink, RuleTag};
use phalanx_status::{Code, Reporter, Severity, condition};

/// The rules follow those of the Kubernetes address pools.
const TAG: RuleTag = RuleTag { priority: 1081, protocol: 80 };

/// Owns the rules, and removes them on drop.
#[derive(Debug)]
pub(crate) struct SharedVips {
    netlink: Netlink,
    reporter: Reporter,
    /// `forwarder.interfaces`.
    interfaces: Vec<String>,
    shared: BTreeSet<IpAddr>,
    /// Initially true, because a killed daemon leaves its rules behind.
    may_have_rules: bool,
}

impl SharedVips {
    pub(crate) const fn new(netlink: Netlink, interfaces: Vec<String>, reporter: Reporter) -> Self {
        Self { netlink, reporter, interfaces, shared: BTreeSet::new(), may_have_rules: true }
    }

    /// The VIPs whose rules are in place.
    pub(crate) const fn current(&self) -> &BTreeSet<IpAddr> {
        &self.shared
    }

    /// Gives exactly these VIPs their rules. That also restores rules that a network manager has removed.
    pub(crate) fn update(&mut self, vips: &BTreeSet<IpAddr>) {
        if vips.is_empty() && !self.may_have_rules {
            return;
        }
        self.may_have_rules = !vips.is_empty();
        let failure = match set_rules(&mut self.netlink, &self.interfaces, vips) {
            Err(error) if !vips.is_empty() => {
                self.shared.clear();
                let detail = format!(
                    "packets to the other ports of NAT VIPs are dropped, so neither programs on this host nor source NAT \
                     can use those VIPs: {error}"
                );
                Some(condition!(Code::HostSetup, Severity::Warning, "cannot add blackhole rules", detail))
            }
            Ok(_) | Err(_) => {
                self.shared.clone_from(vips);
                None
            }
        };
        self.reporter.report(Instant::now(), failure);
    }
}

impl Drop for SharedVips {
    fn drop(&mut self) {
        if self.may_have_rules {
            remove(&self.interfaces);
        }
    }
}

/// Removes the rules of the member that receives on `interfaces`. Returns true if there were any.
pub fn remove(interfaces: &[String]) -> bool {
    Netlink::open()
        .and_then(|mut netlink| set_rules(&mut netlink, interfaces, &BTreeSet::new()))
        .unwrap_or(false)
}

/// Returns true if it changed a rule. The rules of other interfaces belong to another member on this host.
fn set_rules(
    netlink: &mut Netlink,
    listed: &[String],
    vips: &BTreeSet<IpAddr>,
) -> phalanx_linux::Result<bool> {
    // A forwarder also receives the frames of its interfaces' VLANs.
    let links = netlink.links()?;
    let is_listed = |index| links.iter().any(|link| link.index == index && listed.contains(&link.name));
    let vlans =
        links.iter().filter(|link| link.kind.as_deref() == Some("vlan") && link.lower.is_some_and(is_listed));
    let interfaces: BTreeSet<&str> =
        listed.iter().chain(vlans.map(|link| &link.name)).map(String::as_str).collect();

    let rules = [netlink.rules(Family::V4)?, netlink.rules(Family::V6)?].concat();
    let ours = rules.iter().filter(|rule| rule.tag == TAG);
    let present: BTreeSet<(IpAddr, &str)> = ours
        .filter_map(|rule| Some((rule.destination?.0, rule.interface.as_deref()?)))
        .filter(|(_, interface)| interfaces.contains(interface))
        .collect();
    let wanted: BTreeSet<(IpAddr, &str)> =
        vips.iter().flat_map(|vip| interfaces.iter().map(|interface| (*vip, *interface))).collect();
    for &(destination, interface) in wanted.symmetric_difference(&present) {
        let rule =
            BlackholeRule { tag: TAG, destination, prefix: IpNet::from(destination).prefix_len(), interface };
        if vips.contains(&destination) {
            netlink.add_blackhole_rule(&rule)?;
        } else {
            netlink.delete_exact_blackhole_rule(&rule)?;
        }
    }
    Ok(wanted != present)
}
