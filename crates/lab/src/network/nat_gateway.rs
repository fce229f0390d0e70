//! The backends' side of method `nat`: their servers' addresses, and the floating gateway that their replies pass.
//!
//! ```text
//!   request   client ── router ── any member ──────────────── backend
//!   reply     client ── router ── member with the gateway ─── backend
//! ```

use std::net::{IpAddr, SocketAddr};

use anyhow::{Context as _, Result};
use phalanx_linux::{Route, RouteKind};

use super::{Builder, Host, INTERFACE, World, host_prefix};
use crate::services::nat_port;
use crate::topology::{first_source, nat_gateway};

impl Builder<'_> {
    /// Routes a backend through the floating gateway, and makes its address unreachable for the clients.
    ///
    /// The host of a dead daemon routes replies untranslated. The client's resets must not reach the backend.
    pub(super) fn put_behind_nat(&mut self, backend: &mut Host) -> Result<()> {
        let v6 = self.options.ipv6;
        *(if v6 { &mut backend.gateway_v6 } else { &mut backend.gateway_v4 }) = nat_gateway(v6);
        backend.restore()?;
        Ok(self.netlink.add_route(&blackhole(backend.address(v6)))?)
    }
}

/// Returns a route that discards the packets to one address.
pub(super) fn blackhole(address: IpAddr) -> Route {
    Route { kind: RouteKind::Blackhole, ..Route::new(address, host_prefix(address), Vec::new()) }
}

impl World {
    /// The backends' default gateway with NAT, in the VIP's address family. A member answers ARP or NDP for it.
    pub const fn nat_gateway(&self) -> IpAddr {
        nat_gateway(self.options.ipv6)
    }

    /// Returns the member through which the first backend sends its replies, or with source NAT some of them. If the backend
    /// has not resolved the address, makes it do so and returns `None`.
    pub fn gateway_member(&self) -> Result<Option<u32>> {
        let backend = self.backends.first().context("the lab has no backend")?;
        let address =
            if self.options.source_nat { first_source(self.options.ipv6, false) } else { self.nat_gateway() };
        self.resolve_member((&backend.netns, INTERFACE), address, INTERFACE)
    }

    /// Returns the address on which a backend serves [`World::target`].
    pub fn server_address(&self, backend: &Host) -> SocketAddr {
        self.server_address_for(backend, self.target())
    }

    pub(super) fn server_address_for(&self, backend: &Host, service: SocketAddr) -> SocketAddr {
        if self.options.nat {
            SocketAddr::new(backend.address(service.is_ipv6()), nat_port(service))
        } else {
            service
        }
    }
}
