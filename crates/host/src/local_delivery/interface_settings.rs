//! The settings that an interface needs while VIPs are local to its host, and their previous values.
//!
//! Those of IPv4 are set for each interface, because netlink can do that where `/proc/sys` is read-only. Netlink cannot set
//! them to 0, so they stay there.

use std::collections::BTreeMap;

use phalanx_linux::{Netlink, NetworkLink};

use super::read_sysctl;

/// A sysctl in `net.ipv4.conf.INTERFACE`. The kernel uses the higher of its value and that of `all`.
#[derive(Clone, Copy)]
struct Setting {
    name: &'static str,
    is_right: fn(i32) -> bool,
    set: fn(&mut Netlink, u32) -> phalanx_linux::Result<()>,
}

const FOR_ARP: [Setting; 2] = [
    // Only the elected member may answer ARP for a VIP.
    Setting { name: "arp_ignore", is_right: |value| value != 0, set: Netlink::set_arp_ignore },
    // A request with a VIP as its sender would teach the neighbours this host's MAC address.
    Setting { name: "arp_announce", is_right: |value| value == 2, set: Netlink::set_arp_announce },
];

const FOR_OWN_PACKETS: [Setting; 2] = [
    // The packets of this host's own connections and health checks arrive from its address, and replies from a VIP.
    Setting { name: "accept_local", is_right: |value| value != 0, set: Netlink::set_accept_local },
    // Strict mode drops a packet from a local address in spite of `accept_local`.
    Setting { name: "rp_filter", is_right: |value| value != 1, set: Netlink::set_loose_reverse_path },
];

/// The previous value of each changed setting, by its path.
#[derive(Debug, Default)]
pub(crate) struct InterfaceSettings(BTreeMap<String, i32>);

impl InterfaceSettings {
    /// Applies all settings.
    pub(crate) fn apply(&mut self, netlink: &mut Netlink, link: &NetworkLink) -> phalanx_linux::Result<()> {
        self.keep_arp_silent(netlink, link)?;
        self.accept_own_packets(netlink, link)
    }

    /// Keeps the interface from using the host's other local addresses in ARP.
    pub(crate) fn keep_arp_silent(
        &mut self,
        netlink: &mut Netlink,
        link: &NetworkLink,
    ) -> phalanx_linux::Result<()> {
        self.change(netlink, link, FOR_ARP)
    }

    /// Makes the interface accept packets from the host's own addresses.
    pub(crate) fn accept_own_packets(
        &mut self,
        netlink: &mut Netlink,
        link: &NetworkLink,
    ) -> phalanx_linux::Result<()> {
        self.change(netlink, link, FOR_OWN_PACKETS)
    }

    fn change(
        &mut self,
        netlink: &mut Netlink,
        link: &NetworkLink,
        settings: [Setting; 2],
    ) -> phalanx_linux::Result<()> {
        for Setting { name, is_right, set } in settings {
            let path = |interface: &str| format!("/proc/sys/net/ipv4/conf/{interface}/{name}");
            let [all, own] = ["all", &link.name].map(|interface| read_sysctl(&path(interface)).unwrap_or(0));
            if !is_right(all.max(own)) {
                set(netlink, link.index)?;
                if self.0.insert(path(&link.name), own).is_none() {
                    tracing::info!(
                        interface = link.name,
                        setting = name,
                        "sysctl changed for this member's own server"
                    );
                }
            }
        }
        Ok(())
    }

    /// Makes the interface choose IPv6 source addresses only among its own. Masquerading would otherwise give a packet to
    /// a VIP on `lo` that VIP as its source (RFC 6724 §5, rule 1). Netlink cannot change this setting.
    pub(crate) fn keep_ipv6_sources(&mut self, link: &NetworkLink) -> std::io::Result<()> {
        let path = format!("/proc/sys/net/ipv6/conf/{}/use_oif_addrs_only", link.name);
        if read_sysctl(&path) == Some(0) {
            std::fs::write(&path, "1")?;
            self.0.insert(path, 0);
        }
        Ok(())
    }

    pub(crate) fn restore(&mut self) {
        for (path, value) in std::mem::take(&mut self.0) {
            if let Err(error) = std::fs::write(&path, value.to_string()) {
                tracing::debug!(path, %error, "cannot restore sysctl");
            }
        }
    }
}
