//! Finds the default route. The kernel has no request for one route, and listing a full BGP table takes seconds.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::{Family, Lookup, Netlink};

/// No network may use these addresses (RFC 7335 §4, RFC 9637), so most hosts have no route for them.
const RESERVED_V4: Ipv4Addr = Ipv4Addr::new(192, 0, 0, 7);
const RESERVED_V6: Ipv6Addr = Ipv6Addr::new(0x3fff, 0xfff, 0, 0, 0, 0, 0, 1);

/// The first bits of global addresses, far apart. Lists of bogons have the reserved addresses, but none of these.
const GLOBAL_V4: [u8; 4] = [11, 55, 133, 214];
const GLOBAL_V6: [u16; 4] = [0x2410, 0x2630, 0x2a10, 0x2c00];

impl Netlink {
    /// Returns an address whose lookup finds the default route, or fails if the host has none. It is only for lookups.
    ///
    /// On a host with more specific routes for everything, such as a full BGP table, it is a global address.
    pub fn default_destination(&mut self, family: Family) -> IpAddr {
        let [reserved, global @ ..] = remote_addresses(family);
        let is_uncovered = |address: &IpAddr| match self.lookup_route(&Lookup::to(*address)) {
            Ok(route) => route.prefix == 0,
            // A route that rejects packets causes another error.
            Err(error) => error.errno() == Some(libc::ENETUNREACH),
        };
        std::iter::once(reserved).chain(global).find(is_uncovered).unwrap_or(global[0])
    }
}

/// Addresses on other networks, for lookups. At least one of them follows the default route on nearly every host.
pub fn remote_addresses(family: Family) -> [IpAddr; 5] {
    let (reserved, [a, b, c, d]) = match family {
        Family::V4 => (RESERVED_V4.into(), GLOBAL_V4.map(|first| IpAddr::from([first, 0, 0, 1]))),
        Family::V6 => (RESERVED_V6.into(), GLOBAL_V6.map(|first| IpAddr::from([first, 0, 0, 0, 0, 0, 0, 1]))),
    };
    [reserved, a, b, c, d]
}
