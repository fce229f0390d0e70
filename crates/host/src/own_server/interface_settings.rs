//! The IPv4 settings that an interface needs while its host has VIPs on `lo`, and their previous values.
//!
//! They are set for each interface, because netlink can do that where `/proc/sys` is read-only. Netlink cannot set
//! them to 0, so they stay there.

use std::collections::BTreeMap;

use phalanx_netlink::{Link, Netlink};

use crate::local_delivery::read_sysctl;

/// A sysctl in `net.ipv4.conf.INTERFACE`. The kernel uses the higher of its value and that of `all`.
struct Setting {
    name: &'static str,
    is_right: fn(i32) -> bool,
    set: fn(&mut Netlink, u32) -> phalanx_netlink::Result<()>,
}

const SETTINGS: [Setting; 4] = [
    // Only the elected member may answer ARP for a VIP.
    Setting { name: "arp_ignore", is_right: |value| value != 0, set: Netlink::set_arp_ignore },
    // A request with a VIP as its sender would teach the neighbours this host's MAC address.
    Setting { name: "arp_announce", is_right: |value| value == 2, set: Netlink::set_arp_announce },
    // In this host's own connections, other members forward packets from its address, and their servers reply from a VIP.
    Setting { name: "accept_local", is_right: |value| value != 0, set: Netlink::set_accept_local },
    // Strict mode drops a packet from a local address in spite of `accept_local`.
    Setting { name: "rp_filter", is_right: |value| value != 1, set: Netlink::set_loose_reverse_path },
];

/// The previous value of each changed setting, by its path.
#[derive(Debug, Default)]
pub(super) struct InterfaceSettings(BTreeMap<String, i32>);

impl InterfaceSettings {
    pub(super) fn apply(&mut self, netlink: &mut Netlink, link: &Link) -> phalanx_netlink::Result<()> {
        for Setting { name, is_right, set } in SETTINGS {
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

    pub(super) fn restore(&mut self) {
        for (path, value) in std::mem::take(&mut self.0) {
            if let Err(error) = std::fs::write(&path, value.to_string()) {
                tracing::debug!(path, %error, "cannot restore sysctl");
            }
        }
    }
}
