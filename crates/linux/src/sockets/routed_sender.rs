//! Sends complete IP packets by the host's routes and neighbours, but past netfilter.
//!
//! ```text
//!  packet ─► route lookup, cached ─┬─► neighbour known ─► packet socket
//!                                  ├─► neighbour unknown ─► resolver thread ─► packet socket
//!                                  └─► for this host ─► raw IP socket
//! ```
//! The packets need no IP forwarding, and pass no reverse path filter. Connection tracking never sees them, so no NAT
//! rule of the host can change them.

mod output_path;
mod resolver;

use std::collections::HashMap;
use std::io;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use self::output_path::{OutputPath, addresses};
use self::resolver::{Neighbour, Resolver};
use crate::{Lookup, Mac, Netlink, RouteKind};

/// How long a route is cached. The kernel reports neither a learned path MTU nor a redirect, so routes must expire.
const ROUTE_LIFETIME: Duration = Duration::from_secs(1);
/// The most cached routes. Further destinations cost a lookup for each packet.
const MAX_ROUTES: usize = 1 << 16;

/// Sends the packets of one thread. It never waits for the network, or for the kernel's RTNL lock.
#[derive(Debug)]
pub struct RoutedSender {
    netlink: Netlink,
    output_path: OutputPath,
    resolver: Resolver,
    /// By source and destination. An error is the kernel's `errno`.
    routes: HashMap<(IpAddr, IpAddr), Result<Path, i32>>,
    routes_expire: Instant,
}

/// The link on which packets leave for a destination, for a caller that sends the frames itself.
#[derive(Clone, Copy, Debug)]
pub struct RoutedLink {
    /// The interface's index.
    pub interface: u32,
    /// The interface's MAC address. It has no meaning on an interface without Ethernet headers.
    pub source: Mac,
    /// The neighbour's MAC address.
    pub destination: Mac,
    /// The route's MTU.
    pub mtu: u16,
}

/// The way by which a packet leaves.
#[derive(Clone, Copy, Debug)]
enum Path {
    Link {
        neighbour: Neighbour,
        source: Mac,
        mtu: u16,
    },
    /// Only the kernel's output path can deliver the packet.
    Kernel,
}

impl RoutedSender {
    /// Opens the sockets, and starts the resolver thread, in the calling thread's network namespace.
    pub fn open() -> io::Result<Self> {
        Ok(Self {
            netlink: Netlink::open().map_err(io::Error::other)?,
            output_path: OutputPath::open()?,
            resolver: Resolver::start()?,
            routes: HashMap::new(),
            routes_expire: Instant::now(),
        })
    }

    /// Sends a packet, whose source need not be an address of this host. Routing rules see that source.
    ///
    /// Fails with `EMSGSIZE` if the packet exceeds [`Self::path_mtu`] and has not been fragmented.
    pub fn send(&mut self, packet: &[u8]) -> io::Result<()> {
        let now = Instant::now();
        match self.path(now, addresses(packet)?)? {
            Path::Link { mtu, .. } if packet.len() > mtu.into() => {
                Err(io::Error::from_raw_os_error(libc::EMSGSIZE))
            }
            Path::Link { neighbour, .. } => self.resolver.send(now, neighbour, packet),
            Path::Kernel => self.output_path.send(packet),
        }
    }

    /// The MTU of the route that a packet takes. Nothing is sent.
    pub fn path_mtu(&mut self, packet: &[u8]) -> io::Result<u16> {
        match self.path(Instant::now(), addresses(packet)?)? {
            Path::Link { mtu, .. } => Ok(mtu),
            Path::Kernel => OutputPath::path_mtu(packet),
        }
    }

    /// The link that [`Self::send`] would use. `None` unless the route leads to a neighbour whose MAC address is known.
    pub fn link(&mut self, source: IpAddr, destination: IpAddr) -> Option<RoutedLink> {
        let now = Instant::now();
        let Path::Link { neighbour, source, mtu } = self.path(now, (source, destination)).ok()? else {
            return None;
        };
        let destination = self.resolver.mac_of(now, neighbour)?;
        Some(RoutedLink { interface: neighbour.0, source, destination, mtu })
    }

    /// The interface and the neighbour to which [`Self::send`] would send, unless only the kernel's output path can tell.
    pub fn neighbour(&mut self, source: IpAddr, destination: IpAddr) -> Option<(u32, IpAddr)> {
        match self.path(Instant::now(), (source, destination)).ok()? {
            Path::Link { neighbour, .. } => Some(neighbour),
            Path::Kernel => None,
        }
    }

    /// Empties the cache of routes.
    pub fn forget_routes(&mut self) {
        self.routes.clear();
    }

    fn path(&mut self, now: Instant, key: (IpAddr, IpAddr)) -> io::Result<Path> {
        if now >= self.routes_expire {
            self.routes.clear();
            self.routes_expire = now + ROUTE_LIFETIME;
            self.resolver.refresh_rules();
        }
        let path = self.routes.get(&key).copied().unwrap_or_else(|| {
            let path = self.look_up(key);
            if self.routes.len() < MAX_ROUTES {
                self.routes.insert(key, path);
            }
            path
        });
        path.map_err(io::Error::from_raw_os_error)
    }

    fn look_up(&mut self, (source, destination): (IpAddr, IpAddr)) -> Result<Path, i32> {
        // An IPv4 lookup fails for a source that the host does not have (`ip_route_output_key_hash_rcu` in
        // net/ipv4/route.c). It therefore names the source only if a rule depends on it.
        let needs_source = source.is_ipv6() || self.resolver.has_rule_for(source);
        let lookup = Lookup { source: needs_source.then_some(source), ..Lookup::to(destination) };
        match self.netlink.lookup(&lookup) {
            Ok(hop) if hop.kind == RouteKind::Unicast => {
                let (source, link_mtu) =
                    self.resolver.mac_and_mtu(hop.index).map_err(|_| libc::ENETUNREACH)?;
                let mtu = hop.mtu.filter(|mtu| *mtu != 0).map_or(link_mtu, |mtu| mtu.min(link_mtu));
                let neighbour = (hop.index, hop.gateway.unwrap_or(destination));
                Ok(Path::Link { neighbour, source, mtu: u16::try_from(mtu).unwrap_or(u16::MAX) })
            }
            Ok(_) => Ok(Path::Kernel),
            Err(_) if source.is_ipv4() && needs_source => Ok(Path::Kernel),
            Err(error) => Err(error.errno().unwrap_or(libc::EIO)),
        }
    }
}
