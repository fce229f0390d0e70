//! The way to a backend that is this host itself.
//!
//! The kernel takes no packet for its own that it is told to send. A pair of virtual interfaces turns it round: what the forwarder sends by
//! the one comes in by the other, like any packet from the network.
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

use crate::backend_setup::PLACEHOLDER_ADDRESS;

/// The two ends.
const OUT: &str = "phx-out";
const IN: &str = "phx-in";

/// Nothing is too long for it: who came in by a network fits there already.
const MTU: u16 = u16::MAX;

/// The outer source address of IPv6 tunnels to this host, from the discard prefix (RFC 6666). These packets never leave the host, and
/// `ip6tnl0` drops packets from a local address (`ip6_tnl_rcv_ctl` in net/ipv6/ip6_tunnel.c).
pub(super) const OWN_TUNNEL_SOURCE: IpAddr = IpAddr::V6(Ipv6Addr::new(0x100, 0, 0, 0, 0, 0, 0, 1));

/// What the receiving end needs, below `/proc/sys/net`. Checks of our own come from an address of this host; clients' packets come in by
/// another interface than their answers leave by; and nobody is to configure addresses there. The kernel uses the higher of
/// `all.rp_filter` and the interface's value, so loose mode (2) holds whatever the host has set.
const SETTINGS: [(&str, &str); 6] = [
    ("ipv4/conf/phx-in/accept_local", "1"),
    ("ipv4/conf/phx-in/rp_filter", "2"),
    ("ipv6/conf/phx-in/addr_gen_mode", "1"),
    ("ipv6/conf/phx-in/accept_ra", "0"),
    ("ipv6/conf/phx-in/disable_ipv6", "0"),
    ("ipv6/conf/phx-out/disable_ipv6", "1"),
];

/// Makes the interfaces when a backend is this host, and removes them in the end.
#[derive(Debug, Default)]
pub struct OwnBackend {
    is_made: bool,
}

impl OwnBackend {
    /// The next hop to this host.
    pub fn next_hop(&mut self, netlink: &mut Netlink) -> anyhow::Result<NextHop> {
        let (out, inward) = match (netlink.link(OUT), netlink.link(IN)) {
            (Ok(out), Ok(inward)) if self.is_made && out.up && inward.up => (out, inward),
            _ => make(netlink)?,
        };
        self.is_made = true;
        let (source, destination) = out.mac.zip(inward.mac).context("interfaces without addresses")?;
        Ok(NextHop { interface: out.index, source_mac: source.0, destination_mac: destination.0, mtu: MTU })
    }
}

impl Drop for OwnBackend {
    fn drop(&mut self) {
        if self.is_made {
            remove();
        }
    }
}

/// Removes the interfaces; whether they were there.
pub fn remove() -> bool {
    let Ok(mut netlink) = Netlink::open() else { return false };
    netlink.link(OUT).is_ok_and(|link| netlink.delete_link(link.index).is_ok())
}

fn make(netlink: &mut Netlink) -> anyhow::Result<(phalanx_netlink::Link, phalanx_netlink::Link)> {
    let pair =
        Veth { name: OUT, peer: IN, peer_netns: None, mtu: Some(u32::from(MTU)), mac: None, peer_mac: None };
    match netlink.create_veth(&pair) {
        // Those of a daemon that was killed.
        Err(error) if !error.is_exists() => return Err(error.into()),
        _ => {}
    }
    for (name, value) in SETTINGS {
        let path = format!("/proc/sys/net/{name}");
        // A host without IPv6 has not all of them.
        if fs::exists(&path).unwrap_or(false) {
            fs::write(&path, value).with_context(|| format!("cannot set {path} to {value}"))?;
        }
    }
    let index = netlink.link(IN)?.index;
    netlink.add_address(&Address { index, address: PLACEHOLDER_ADDRESS.into(), prefix: 32 })?;
    merge_received(IN).with_context(|| format!("cannot switch GRO on for {IN}"))?;
    for name in [IN, OUT] {
        let index = netlink.link(name)?.index;
        netlink.set_up(index)?;
    }
    Ok((netlink.link(OUT)?, netlink.link(IN)?))
}
