//! Delivers packets to a backend on this host.
//!
//! The kernel does not deliver locally a frame that it is asked to transmit. A veth pair loops it back: the forwarder
//! sends on one end, and the kernel receives on the other as if from the network.
//!
//! ```text
//!  router ─► eth0 ─► forwarder ─┬─► eth0 ─► other backends
//!                               └─► phx-out ═══ phx-in ─► kernel ─► this host's own server ─► eth0 ─► client
//! ```

use std::fs;
use std::net::{IpAddr, Ipv6Addr};

use anyhow::Context as _;
use phalanx_forwarder::NextHop;
use phalanx_netlink::{Address, Netlink, Veth, merge_received};

/// An address for a device that receives clients' IPv4 packets. It has host scope, so it never appears on the wire.
///
/// The reverse path filter drops such packets on a device without an IPv4 address, even in loose mode (`__fib_validate_source` in
/// net/ipv4/fib_frontend.c). With an address, loose mode on that device is enough, and `all.rp_filter` can stay as it is.
pub const PLACEHOLDER_ADDRESS: std::net::Ipv4Addr = std::net::Ipv4Addr::new(127, 0, 80, 1);

/// The two ends of the veth pair.
const OUT: &str = "phx-out";
const IN: &str = "phx-in";

/// The largest possible MTU, so that every packet received from the network fits.
const MTU: u16 = u16::MAX;

/// The outer source address of IPv6 tunnels to this host, from the discard prefix (RFC 6666). These packets never leave
/// the host, and `ip6tnl0` drops packets from a local address (`ip6_tnl_rcv_ctl` in net/ipv6/ip6_tunnel.c).
pub(super) const OWN_TUNNEL_SOURCE: IpAddr = IpAddr::V6(Ipv6Addr::new(0x100, 0, 0, 0, 0, 0, 0, 1));

/// The sysctls for the veth pair, relative to `/proc/sys/net`. This member's health checks have a local source address
/// (`accept_local`). Replies to clients leave by another interface (`rp_filter`). IPv6 must not autoconfigure addresses
/// on the pair. The kernel uses the higher of `all.rp_filter` and the interface's value, so loose mode (2) holds
/// whatever the host has set.
const SETTINGS: [(&str, &str); 6] = [
    ("ipv4/conf/phx-in/accept_local", "1"),
    ("ipv4/conf/phx-in/rp_filter", "2"),
    ("ipv6/conf/phx-in/addr_gen_mode", "1"),
    ("ipv6/conf/phx-in/accept_ra", "0"),
    ("ipv6/conf/phx-in/disable_ipv6", "0"),
    ("ipv6/conf/phx-out/disable_ipv6", "1"),
];

/// Creates the veth pair when a backend is on this host, and removes it on drop.
#[derive(Debug, Default)]
pub struct OwnBackend {
    is_created: bool,
}

impl OwnBackend {
    /// Returns the next hop to this host, and creates the veth pair if necessary.
    pub fn next_hop(&mut self, netlink: &mut Netlink) -> anyhow::Result<NextHop> {
        let (out, inward) = match (netlink.link(OUT), netlink.link(IN)) {
            (Ok(out), Ok(inward)) if self.is_created && out.up && inward.up => (out, inward),
            _ => create_pair(netlink)?,
        };
        self.is_created = true;
        let (source, destination) = out.mac.zip(inward.mac).context("the veth pair has no MAC addresses")?;
        Ok(NextHop { interface: out.index, source_mac: source.0, destination_mac: destination.0, mtu: MTU })
    }
}

impl Drop for OwnBackend {
    fn drop(&mut self) {
        if self.is_created {
            remove();
        }
    }
}

/// Removes the veth pair. Returns true if it existed.
pub fn remove() -> bool {
    let Ok(mut netlink) = Netlink::open() else { return false };
    netlink.link(OUT).is_ok_and(|link| netlink.delete_link(link.index).is_ok())
}

fn create_pair(netlink: &mut Netlink) -> anyhow::Result<(phalanx_netlink::Link, phalanx_netlink::Link)> {
    let pair =
        Veth { name: OUT, peer: IN, peer_netns: None, mtu: Some(u32::from(MTU)), mac: None, peer_mac: None };
    match netlink.create_veth(&pair) {
        // Reuse a pair that a killed daemon left behind.
        Err(error) if !error.is_exists() => return Err(error.into()),
        _ => {}
    }
    for (name, value) in SETTINGS {
        let path = format!("/proc/sys/net/{name}");
        // The IPv6 settings are missing on a host without IPv6.
        if fs::exists(&path).unwrap_or(false) {
            fs::write(&path, value).with_context(|| format!("cannot set {path} to {value}"))?;
        }
    }
    let index = netlink.link(IN)?.index;
    netlink.add_address(&Address { index, address: PLACEHOLDER_ADDRESS.into(), prefix: 32 })?;
    merge_received(IN).with_context(|| format!("cannot enable GRO on {IN}"))?;
    for name in [IN, OUT] {
        let index = netlink.link(name)?.index;
        netlink.set_up(index)?;
    }
    Ok((netlink.link(OUT)?, netlink.link(IN)?))
}
