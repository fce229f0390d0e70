//! Delivers clients' packets to a server on this host.
//!
//! ```text
//!  this member ─► phx-out ═══ phx-in ─┐
//!  a tunnel ────────────► phx-decap ──┼─ redirect ─► the VIP's interface ─► firewall ─► server
//!  another member, l2 ─────────► eth0 ┘
//! ```
//!
//! `own_backend` has the first path, and `second_mac` the last with XDP. With source NAT, `reflector` has the way back. Where no `redirect` applies, as on a backend that
//! is no member, `phx-in` and `phx-decap` receive packets from clients that they do not lead to. The kernel and some servers
//! assume the opposite, so both are run as a [`DeliveryDevice`], which makes up for that:
//!
//! - The reverse path filter is never strict on the device, whoever changes it later.
//! - A UDP reply that a server sends through the device is routed again (`replies.rs`).
//!
//! IPv4 settings are changed through netlink, which also works where `/proc/sys` is read-only.

pub(crate) mod bypass_guard;
pub(crate) mod interface_settings;
pub mod own_backend;
pub(crate) mod redirect;
pub(crate) mod reflector;
mod replies;
pub(crate) mod second_mac;

use std::fs::{self, File};
use std::io::{ErrorKind, Read as _};
use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;

use anyhow::Context as _;
use phalanx_linux::{Address, Netlink};

use self::replies::ReplyRouter;
use crate::poller::{Event, Poller};

/// An address for a device that receives clients' IPv4 packets. It has host scope, so it never appears on the wire.
///
/// The reverse path filter drops such packets on a device without an IPv4 address, even in loose mode (`__fib_validate_source` in
/// net/ipv4/fib_frontend.c). With an address, loose mode on that device is enough, and `all.rp_filter` can stay as it is.
pub const PLACEHOLDER_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 80, 1);

/// The usual interfaces through which a server on this host receives clients' packets, besides the NICs.
pub(crate) const DELIVERY_INTERFACES: [&str; 4] = [own_backend::IN, DECAP, "tunl0", "ip6tnl0"];

/// The device of `phalanx decap`, and of a member that ends tunnels itself.
pub(crate) const DECAP: &str = "phx-decap";

/// The MTU of a delivery device: the largest possible, so that every packet fits and no reply is fragmented.
const MTU: u16 = u16::MAX;

/// The most replies that are routed between two looks at the clock.
const BURST: usize = 256;

/// Keeps a device fit to receive clients' packets, until dropped.
#[derive(Debug)]
pub struct DeliveryDevice {
    ipv6_problem: Option<String>,
    _thread: Poller,
}

impl DeliveryDevice {
    /// Configures the device `name` and sets it up. Each read from `output` must return, without blocking, one IP
    /// packet that the host has sent through the device.
    pub fn start(name: &str, output: OwnedFd) -> anyhow::Result<Self> {
        Self::start_with(name, output, 0)
    }

    /// Like [`Self::start`], for an `output` that has a header of `header_bytes` before each packet.
    pub(crate) fn start_with(name: &str, output: OwnedFd, header_bytes: usize) -> anyhow::Result<Self> {
        let mut netlink = Netlink::open()?;
        let index = netlink.link(name)?.index;
        netlink.set_mtu(index, MTU.into())?;
        netlink.disable_arp(index)?;
        netlink.disable_gso(index)?;
        netlink.disable_link_local_address(index)?;
        netlink.add_address(&Address { index, address: PLACEHOLDER_ADDRESS.into(), prefix: 32 })?;
        loosen_reverse_path(&mut netlink, index)?;
        let ipv6_problem = enable_ipv6(name).err();
        let router = ReplyRouter::open().context("cannot open a raw socket for UDP replies")?;
        netlink.set_up(index)?;

        let (name, mut packet) = (name.to_owned(), vec![0; header_bytes + usize::from(MTU)]);
        let thread = Poller::spawn("local-delivery", File::from(output), move |mut output, event| {
            match event {
                // udev applies the distribution's sysctls to a new device some time after its creation, and
                // `sysctl --system` may do so at any time.
                Event::Tick => match loosen_reverse_path(&mut netlink, index) {
                    Ok(true) => tracing::info!(interface = name, "strict rp_filter changed back to loose"),
                    Ok(false) => {}
                    Err(error) => tracing::debug!(interface = name, %error, "cannot check rp_filter"),
                },
                Event::Readable => {
                    for _ in 0..BURST {
                        match output.read(&mut packet) {
                            Ok(length) => {
                                router.route(packet.get_mut(header_bytes..length).unwrap_or_default())
                            }
                            Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                            Err(error) => return Err(error),
                        }
                    }
                }
            }
            Ok(())
        })?;
        Ok(Self { ipv6_problem, _thread: thread })
    }

    /// Why the device drops IPv6 packets, and what to set. `None` if it accepts them, or if the host has no IPv6.
    pub fn ipv6_problem(&self) -> Option<&str> {
        self.ipv6_problem.as_deref()
    }
}

/// Makes the device's reverse path filter loose if it is strict, and returns true if it did. A filter that is off stays
/// off, because loose mode also drops packets from clients to which the host has no route.
pub(crate) fn loosen_reverse_path(netlink: &mut Netlink, index: u32) -> phalanx_linux::Result<bool> {
    let is_strict = netlink.has_strict_reverse_path(index)?;
    if is_strict {
        netlink.set_loose_reverse_path(index)?;
    }
    Ok(is_strict)
}

/// Enables IPv6 on a device that has inherited `default.disable_ipv6`. Netlink cannot change that setting.
pub(crate) fn enable_ipv6(name: &str) -> Result<(), String> {
    let path = format!("/proc/sys/net/ipv6/conf/{name}/disable_ipv6");
    if read_sysctl(&path).is_none_or(|disabled| disabled == 0) {
        return Ok(());
    }
    fs::write(&path, "0").map_err(|error| {
        format!(
            "IPv6 is disabled on {name}, so this host's server gets no IPv6 packets through it, and {path} cannot be \
             written: {error}; set net.ipv6.conf.default.disable_ipv6=0 on the host and restart this process"
        )
    })
}

pub(crate) fn read_sysctl(path: &str) -> Option<i32> {
    fs::read_to_string(path).ok()?.trim().parse().ok()
}
