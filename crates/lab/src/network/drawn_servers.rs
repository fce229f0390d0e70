//! Prepares the hosts for drawn services, whose methods share the same backends.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};

use anyhow::Result;
use phalanx_flow::Method;
use phalanx_linux::{Family, NextHop, Route, Rule};
use socket2::SockRef;

use super::{BACKLOG, FORWARDING, Host, INTERFACE, World};
use crate::draw::DrawnService;

/// The firewall mark of the servers with method `nat`, and the routing table and rule priority that it selects.
const NAT_REPLIES: u32 = 100;

impl World {
    /// Gives the backends of a segment room for tunnels, which have the members' MTU.
    pub(crate) fn raise_backend_mtu(&self) -> Result<()> {
        for host in &self.backends {
            self.router_of(host).netlink()?.set_mtu(host.port, self.options.mtu)?;
            let mut netlink = host.netns.netlink()?;
            let index = netlink.link(INTERFACE)?.index;
            netlink.set_mtu(index, self.options.mtu)?;
        }
        Ok(())
    }

    /// Returns the listening sockets of a TCP service on the backends, each with its backend's number.
    pub(crate) fn backend_listeners(&self, service: &DrawnService) -> Result<Vec<(u32, TcpListener)>> {
        if service.method.translates() {
            for host in &self.members {
                host.netns.sysctl(FORWARDING)?;
                for interface in host.interfaces() {
                    host.netns.sysctl(&[(&format!("net/ipv4/conf/{interface}/send_redirects"), "0")])?;
                }
            }
        }
        let listen = |host: &Host| {
            let address =
                if service.method.translates() { host.address(self.options.ipv6) } else { self.service() };
            let listener = host.netns.listen(SocketAddr::new(address, service.port), BACKLOG)?;
            if service.method == Method::Nat {
                SockRef::from(&listener).set_mark(NAT_REPLIES)?;
                self.route_marked_replies(host)?;
            }
            Ok((host.number, listener))
        };
        self.backends.iter().map(listen).collect()
    }

    /// Sends only the marked packets of a backend through the floating gateway.
    fn route_marked_replies(&self, host: &Host) -> Result<()> {
        let address = host.address(self.options.ipv6);
        let (segment, prefix): (IpAddr, u8) = match address {
            IpAddr::V4(own) => (Ipv4Addr::from_bits(own.to_bits() & !0xff).into(), 24),
            IpAddr::V6(own) => (Ipv6Addr::from_bits(own.to_bits() >> 64 << 64).into(), 64),
        };
        let mut netlink = host.netns.netlink()?;
        let index = netlink.link(INTERFACE)?.index;
        let on_link = Route::new(segment, prefix, vec![NextHop::direct(index)]);
        for route in [on_link, Route::default_via(index, self.nat_gateway())] {
            netlink.add_route(&Route { table: NAT_REPLIES, ..route })?;
        }
        let family = Family::of(address);
        netlink.add_rule(&Rule { family, mark: NAT_REPLIES, table: NAT_REPLIES, priority: NAT_REPLIES })?;
        Ok(self.router.netlink()?.add_route(&super::nat_gateway::blackhole(address))?)
    }

    /// Returns a listening socket on each member, with the member's ID.
    pub(crate) fn member_listeners(&self, port: u16) -> Result<Vec<(u32, TcpListener)>> {
        let any: IpAddr =
            if self.options.ipv6 { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() };
        let listen = |host: &Host| Ok((host.number, host.netns.listen(SocketAddr::new(any, port), BACKLOG)?));
        self.members.iter().map(listen).collect()
    }

    /// Returns a UDP socket on each backend, bound to the VIP.
    pub(crate) fn datagram_sockets(&self, port: u16) -> Result<Vec<UdpSocket>> {
        let bind = |host: &Host| Ok(host.netns.enter(|| UdpSocket::bind((self.service(), port)))??);
        self.backends.iter().map(bind).collect()
    }
}
