//! The path from this member's forwarder to a backend on the same host.
//!
//! The kernel does not deliver locally a frame that it is asked to transmit. A veth pair loops it back: the forwarder
//! sends on one end, and the kernel receives on the other as if from the network.
//!
//! ```text
//!  router ─► eth0 ─► forwarder ─┬─► eth0 ─► other backends
//!                               └─► phx-out ═══ phx-in ─► kernel ─► this host's own server ─► eth0 ─► client
//! ```
//!
//! The member's health checks take this path too. They come from a local address, which IPv4 drops on any device
//! without `accept_local`.

use std::net::{IpAddr, Ipv6Addr};

use anyhow::Context as _;
use phalanx_forwarder::NextHop;
use phalanx_linux::{Netlink, Veth, capture_ipv4, merge_received};

use super::{DeliveryDevice, MTU, PLACEHOLDER_ADDRESS, redirect, reflector, second_mac};

/// The two ends of the veth pair.
pub(crate) const OUT: &str = "phx-out";
pub(crate) const IN: &str = "phx-in";

/// The kernel's devices that decapsulate IPv4 packets from any sender.
const FALLBACK_TUNNELS: [&str; 2] = ["tunl0", "ip6tnl0"];

/// The outer source address of IPv6 tunnels to this host, from the discard prefix (RFC 6666). These packets never leave
/// the host, and `ip6tnl0` drops packets from a local address (`ip6_tnl_rcv_ctl` in net/ipv6/ip6_tunnel.c).
pub(crate) const OWN_TUNNEL_SOURCE: IpAddr = IpAddr::V6(Ipv6Addr::new(0x100, 0, 0, 0, 0, 0, 0, 1));

/// Creates the veth pair when a backend is on this host, and removes it on drop unless another member uses it.
#[derive(Debug, Default)]
pub(crate) struct OwnBackend {
    device: Option<DeliveryDevice>,
}

impl OwnBackend {
    /// Returns the next hop to this host, and creates the veth pair if necessary.
    pub(crate) fn next_hop(&mut self, netlink: &mut Netlink) -> anyhow::Result<NextHop> {
        let (out, inward) = match (netlink.link(OUT), netlink.link(IN)) {
            (Ok(out), Ok(inward)) if self.device.is_some() && out.up && inward.up => (out, inward),
            _ => {
                self.device = Some(create_pair(netlink)?);
                (netlink.link(OUT)?, netlink.link(IN)?)
            }
        };
        accept_local(netlink, inward.index)?;
        let (source, destination) = out.mac.zip(inward.mac).context("the veth pair has no MAC addresses")?;
        Ok(NextHop {
            interface: out.index,
            source_mac: source.0,
            destination_mac: destination.0,
            mtu: MTU,
            group: 0,
        })
    }

    /// The delivery device's problem with IPv6, if any. See [`DeliveryDevice::ipv6_problem`].
    pub(crate) fn ipv6_problem(&self) -> Option<&str> {
        self.device.as_ref()?.ipv6_problem()
    }
}

impl Drop for OwnBackend {
    fn drop(&mut self) {
        if self.device.is_some()
            && let Ok(mut netlink) = Netlink::open()
            && !is_shared(&mut netlink)
        {
            self.device = None;
            remove_pair(&mut netlink);
        }
    }
}

/// Lets this member's health checks out of the host's tunnel devices: the kernel's, and those with the placeholder
/// address, such as that of `phalanx decap`.
pub(crate) fn accept_own_checks_from_tunnels(netlink: &mut Netlink) -> phalanx_linux::Result<()> {
    let mut addresses = netlink.addresses()?;
    addresses.retain(|address| address.address == PLACEHOLDER_ADDRESS);
    for link in netlink.links()?.iter().filter(|link| link.up) {
        let is_tunnel = FALLBACK_TUNNELS.contains(&link.name.as_str())
            || addresses.iter().any(|address| address.index == link.index);
        if is_tunnel && accept_local(netlink, link.index)? {
            tracing::info!(interface = link.name, "accept_local set for health checks of the local backend");
        }
    }
    Ok(())
}

/// Removes what a member has set up for a backend on its host. Returns true if there was anything.
pub fn remove() -> bool {
    Netlink::open().is_ok_and(|mut netlink| {
        remove_pair(&mut netlink)
            | second_mac::remove(&mut netlink)
            | redirect::remove(&mut netlink)
            | reflector::remove(&mut netlink)
    })
}

/// Returns true if another member on this host uses the pair too. Each has a packet socket for IPv4 on [`OUT`].
fn is_shared(netlink: &mut Netlink) -> bool {
    let Ok(index) = netlink.link(OUT).map(|link| link.index.to_string()) else { return false };
    // The columns are sk, RefCnt, Type, Proto and Iface (`packet_seq_show` in net/packet/af_packet.c).
    let sockets = std::fs::read_to_string("/proc/thread-self/net/packet").unwrap_or_default();
    sockets.lines().filter(|line| line.split_whitespace().skip(3).take(2).eq(["0800", &index])).count() > 1
}

fn remove_pair(netlink: &mut Netlink) -> bool {
    netlink.link(OUT).is_ok_and(|link| netlink.delete_link(link.index).is_ok())
}

/// Sets `accept_local`, and returns true if that is a change. Each write causes a link event, and so another call.
pub(super) fn accept_local(netlink: &mut Netlink, index: u32) -> phalanx_linux::Result<bool> {
    let is_missing = !netlink.source_validation(index)?.accept_local;
    if is_missing {
        netlink.set_accept_local(index)?;
    }
    Ok(is_missing)
}

fn create_pair(netlink: &mut Netlink) -> anyhow::Result<DeliveryDevice> {
    let pair =
        Veth { name: OUT, peer: IN, peer_netns: None, mtu: Some(u32::from(MTU)), mac: None, peer_mac: None };
    match netlink.create_veth(&pair) {
        // Reuse a pair that a killed daemon left behind.
        Err(error) if !error.is_exists() => return Err(error.into()),
        _ => {}
    }
    merge_received(IN).with_context(|| format!("cannot enable GRO on {IN}"))?;
    let out = netlink.link(OUT)?.index;
    netlink.disable_link_local_address(out)?;
    netlink.set_up(out)?;
    DeliveryDevice::start(IN, capture_ipv4(out).with_context(|| format!("cannot open a socket on {OUT}"))?)
}
