//! Further source addresses for the clients, which affinity and source filters tell apart.

use std::net::IpAddr;

use anyhow::Result;
use phalanx_linux::{NextHop, Route};

use super::{CLIENT_LINK, World, add_to_loopback, clients_of, host_prefix};

impl World {
    /// Gives the first site's client further addresses, and routes them there. Sockets use one only if they bind to it.
    pub fn add_client_addresses(&self, addresses: impl IntoIterator<Item = IpAddr>) -> Result<()> {
        let addresses: Vec<IpAddr> = addresses.into_iter().collect();
        add_to_loopback(&self.client, &addresses)?;
        let mut router = self.router.netlink()?;
        let (link, (v4, v6)) = (router.link(CLIENT_LINK)?.index, clients_of(0));
        for address in addresses {
            let hop = NextHop::via(link, if address.is_ipv6() { v6(2) } else { v4(2) });
            router.replace_route(&Route::new(address, host_prefix(address), vec![hop]))?;
        }
        Ok(())
    }
}
