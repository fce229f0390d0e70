//! Passes the packets that programs on this host send to a VIP to this member's forwarder.
//!
//! ```text
//!   program ─► host route ─► TUN device ─► hand-off over loopback ─► this member's forwarder ─► backend
//! ```
//! A forwarder sees only received frames, and a switch never returns a frame to its sender. The kernel removes the
//! device and its routes however the process ends.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::fd::{AsFd as _, BorrowedFd};

use phalanx_flow::encap::{GENEVE_LENGTH, HandOffHeader, hand_off_bytes};
use phalanx_linux::{Address, KERNEL, LOCAL_TABLE, Lookup, Netlink, NextHop, Route, RouteKind, Tun};

use crate::PLACEHOLDER_ADDRESS;
use crate::firewall::UNMARKED_TABLE;

/// The device's name. The kernel fills in the first free number.
const DEVICE: &str = "phx-vip%d";
/// The metric of the IPv4 routes in the local table. The hidden routes for the host's firewall must come first.
const METRIC: u32 = 10;
/// The largest jumbo frame. A routed packet has at most the 1,500 bytes of a new TUN device.
const PACKET_BYTES: usize = 9216;
/// The most packets relayed per call, so that ARP requests do not wait.
const PACKETS_AT_ONCE: usize = 64;
/// The link-local address that the device has for a moment in [`invalidate_cached_ipv6_routes`].
const TRANSIENT_ADDRESS: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0x5051);

/// The routes by which local programs reach VIPs, and their TUN device once it has been needed.
#[derive(Debug)]
pub struct Hairpin {
    /// The address and port on which this member receives hand-offs (packets passed between members).
    hand_off: SocketAddr,
    table: u32,
    device: Option<Device>,
    /// The routed VIPs, each with its source address.
    routes: BTreeMap<IpAddr, IpAddr>,
    /// The addresses whose packets a filter sends through the device.
    diverted: BTreeSet<IpAddr>,
    has_failed: bool,
}

#[derive(Debug)]
struct Device {
    tun: Tun,
    index: u32,
    socket: UdpSocket,
}

impl Hairpin {
    /// Creates a hairpin for VIPs that are on a local subnet. This member receives hand-offs at `hand_off`.
    ///
    /// Its routes are in the local table. Unlike the main table, routing daemons do not import it, and unlike any other, it
    /// needs no rule, which would outlive the process.
    pub const fn new(hand_off: SocketAddr) -> Self {
        Self::in_table(hand_off, LOCAL_TABLE)
    }

    /// Creates a hairpin for any VIPs, with its routes in a table of their own.
    pub(crate) const fn in_table(hand_off: SocketAddr, table: u32) -> Self {
        Self {
            hand_off,
            table,
            device: None,
            routes: BTreeMap::new(),
            diverted: BTreeSet::new(),
            has_failed: false,
        }
    }

    /// Returns true if the last change of the routes has failed.
    pub(crate) const fn has_failed(&self) -> bool {
        self.has_failed
    }

    /// The descriptor that is readable when [`Self::relay`] has work.
    pub fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        self.device.as_ref().map(|device| device.tun.as_fd())
    }

    /// Routes the `wanted` VIPs, each with its source address, and no others. The next call retries what fails.
    pub fn set_routes(&mut self, netlink: &mut Netlink, wanted: &BTreeMap<IpAddr, IpAddr>) {
        if *wanted == self.routes {
            return;
        }
        let result = self.change_routes(netlink, wanted);
        if let Err(error) = &result
            && !self.has_failed
        {
            tracing::info!(%error, "cannot route this host's own traffic to its VIPs");
        }
        self.has_failed = result.is_err();
    }

    /// Also relays the packets to these addresses, which have no route to the device. Returns its index, if there are any.
    pub fn set_diverted(
        &mut self,
        netlink: &mut Netlink,
        addresses: BTreeSet<IpAddr>,
    ) -> anyhow::Result<Option<u32>> {
        self.diverted = addresses;
        if self.diverted.is_empty() { Ok(None) } else { self.device_index(netlink).map(Some) }
    }

    /// Hands the host's packets to the forwarder. `cookie` authenticates hand-offs.
    pub fn relay(&mut self, cookie: u64) {
        let Some(device) = &self.device else { return };
        let mut datagram = [0; GENEVE_LENGTH + PACKET_BYTES];
        for _ in 0..PACKETS_AT_ONCE {
            let (header, packet) = datagram.split_at_mut(GENEVE_LENGTH);
            let length = match device.tun.receive(packet) {
                Ok(length) => length,
                Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => return,
                // Somebody has deleted the device. The next call of `set_routes` recreates it.
                Err(_) => return *self = Self::in_table(self.hand_off, self.table),
            };
            // The kernel also sends router solicitations and multicast reports through the device.
            let is_wanted = |vip: &IpAddr| self.routes.contains_key(vip) || self.diverted.contains(vip);
            let Some(vip) = destination(&packet[..length]).filter(is_wanted) else {
                continue;
            };
            // A connection from the VIP itself began without the hairpin, so it belongs to this host's server.
            if source(&packet[..length]) == Some(vip) {
                let _ = device.tun.send(&packet[..length]);
                continue;
            }
            let family = if vip.is_ipv4() { 4 } else { 6 };
            header.copy_from_slice(&hand_off_bytes(&HandOffHeader::new(1, 0, cookie), family));
            if let Err(error) = device.socket.send_to(&datagram[..GENEVE_LENGTH + length], self.hand_off) {
                tracing::debug!(%vip, %error, "cannot hand off a local packet");
            }
        }
    }

    /// Opens the device if necessary.
    fn device_index(&mut self, netlink: &mut Netlink) -> anyhow::Result<u32> {
        Ok(match &self.device {
            Some(device) => device.index,
            None => self.device.insert(Device::open(netlink, self.hand_off.ip())?).index,
        })
    }

    fn change_routes(
        &mut self,
        netlink: &mut Netlink,
        wanted: &BTreeMap<IpAddr, IpAddr>,
    ) -> anyhow::Result<()> {
        let index = self.device_index(netlink)?;
        let table = self.table;
        let may_be_hidden = |vip: IpAddr| table == LOCAL_TABLE && vip.is_ipv4();
        let route = |vip: IpAddr| Route {
            table,
            metric: may_be_hidden(vip).then_some(METRIC),
            ..Route::new(vip, if vip.is_ipv4() { 32 } else { 128 }, vec![NextHop::direct(index)])
        };
        // No rule leads to this copy unless the member asks the host's firewall.
        let copy = |vip: IpAddr| {
            may_be_hidden(vip).then(|| Route { table: UNMARKED_TABLE, protocol: KERNEL, ..route(vip) })
        };
        let mut result = Ok(());
        self.routes.retain(|vip, source| {
            let mut stays = |route| netlink.delete_route(&route).is_err_and(|error| !error.is_not_found());
            wanted.get(vip) == Some(source) || copy(*vip).is_some_and(&mut stays) || stays(route(*vip))
        });
        let mut has_new_ipv6_route = false;
        for (vip, source) in wanted {
            // Leave a VIP alone that the operator routes differently, for example to this host.
            let is_on_link = |netlink: &mut Netlink| {
                let hop = netlink.lookup(&Lookup::to(*vip));
                hop.is_ok_and(|hop| hop.kind == RouteKind::Unicast && hop.gateway.is_none())
            };
            if !self.routes.contains_key(vip) && (table != LOCAL_TABLE || is_on_link(netlink)) {
                match netlink.add_route(&Route { source: Some(*source), ..route(*vip) }) {
                    Ok(()) => {
                        self.routes.insert(*vip, *source);
                        has_new_ipv6_route |= vip.is_ipv6();
                        if let Some(copy) = copy(*vip) {
                            netlink.replace_route(&Route { source: Some(*source), ..copy })?;
                        }
                    }
                    Err(error) => result = Err(error.into()),
                }
            }
        }
        if has_new_ipv6_route {
            invalidate_cached_ipv6_routes(netlink, index)?;
        }
        result
    }
}

/// Makes the host's open IPv6 sockets look their routes up again.
///
/// A socket keeps its route until the table of that route changes, so it would miss a new route in another table for about
/// 30 s. The removal of any address invalidates all cached routes (`__ipv6_ifa_notify` in net/ipv6/addrconf.c).
fn invalidate_cached_ipv6_routes(netlink: &mut Netlink, index: u32) -> phalanx_linux::Result<()> {
    let address = Address { index, address: TRANSIENT_ADDRESS.into(), prefix: 128 };
    netlink.add_address(&address)?;
    netlink.delete_address(&address)
}

impl Device {
    fn open(netlink: &mut Netlink, address: IpAddr) -> anyhow::Result<Self> {
        let socket = UdpSocket::bind((address, 0))?;
        socket.set_nonblocking(true)?;
        let tun = Tun::open(DEVICE)?;
        let index = netlink.link(tun.name())?.index;
        // The device returns some packets to the kernel, which have a local source.
        netlink.add_address(&Address { index, address: PLACEHOLDER_ADDRESS.into(), prefix: 32 })?;
        netlink.set_accept_local(index)?;
        netlink.set_loose_reverse_path(index)?;
        netlink.set_up(index)?;
        Ok(Self { tun, index, socket })
    }
}

/// Returns the source address of an IP packet.
fn source(packet: &[u8]) -> Option<IpAddr> {
    match packet.first()? >> 4 {
        4 => Some(IpAddr::from(*packet.get(12..)?.first_chunk::<4>()?)),
        6 => Some(IpAddr::from(*packet.get(8..)?.first_chunk::<16>()?)),
        _ => None,
    }
}

/// Returns the destination address of an IP packet.
fn destination(packet: &[u8]) -> Option<IpAddr> {
    match packet.first()? >> 4 {
        4 => Some(IpAddr::from(*packet.get(16..)?.first_chunk::<4>()?)),
        6 => Some(IpAddr::from(*packet.get(24..)?.first_chunk::<16>()?)),
        _ => None,
    }
}
