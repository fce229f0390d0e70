//! Derives a member's address and ID from its seeds and its host, so that all members can share one file.

use std::collections::BTreeSet;
use std::hash::Hasher;
use std::net::{IpAddr, SocketAddr};

use phalanx_flow::MemberId;
use phalanx_linux::RouteKind;
use siphasher::sip::SipHasher24;

use crate::host::source_address;
use crate::{Environment, MemberConfig, Network, Seed, id_of};

/// The address of a member whose file has none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Derived {
    /// The host has this seed's address.
    Seed(IpAddr),
    /// The host is no seed, and its routes to the seeds select this source address.
    Route(IpAddr),
}

/// The reason why a member's address cannot be derived.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Underived {
    #[error(
        "the address cannot be derived without seeds: set member.seeds, or for example address = \"10.0.1.11\""
    )]
    NoSeeds,
    #[error("this host has the addresses of several seeds ({0} and {1}): set member.address to one of them")]
    SeveralSeeds(IpAddr, IpAddr),
    #[error(
        "this host reaches the seeds from several addresses ({0} and {1}): set member.address to one of them"
    )]
    SeveralSources(IpAddr, IpAddr),
    #[error(
        "this host has neither a seed's address nor a route to a seed: bring up its network, correct member.seeds, \
         or set member.address"
    )]
    NoRoute,
}

/// Returns the seed that this host has, or else its source address towards the seeds. If it has several seeds, the one
/// written with `id` counts.
pub(crate) fn address(
    seeds: &[Seed],
    id: Option<MemberId>,
    network: Option<&dyn Network>,
) -> Result<Derived, Underived> {
    if seeds.is_empty() {
        return Err(Underived::NoSeeds);
    }
    let network = network.ok_or(Underived::NoRoute)?;
    // An IPv6 address has no local route until duplicate address detection has finished.
    let own: BTreeSet<IpAddr> = network.addresses().into_iter().map(|(address, _)| address).collect();
    let local = || seeds.iter().filter(|seed| own.contains(&seed.address.ip()));
    if let Some(seed) = local().find(|seed| id.is_some() && seed.id == id) {
        return Ok(Derived::Seed(seed.address.ip()));
    }
    if let Some(address) = only(local().map(|seed| seed.address.ip()), Underived::SeveralSeeds)? {
        return Ok(Derived::Seed(address));
    }
    let routes = seeds.iter().filter_map(|seed| network.route_to(seed.address.ip()));
    let sources = routes.filter(|route| route.kind == RouteKind::Unicast).filter_map(|route| route.source);
    let source =
        only(sources.filter(|source| source_address::is_routable(*source)), Underived::SeveralSources)?;
    source.map(Derived::Route).ok_or(Underived::NoRoute)
}

/// Returns the ID of the member that gossips at `socket`: the one that the seeds give it, or else one that follows from
/// its address. The result must never change between versions, because it names the pin directory and ranks the member.
pub(crate) fn id(seeds: &[Seed], socket: SocketAddr) -> MemberId {
    let listed = seeds.iter().filter(|seed| seed.address == socket).find_map(|seed| seed.id);
    listed.unwrap_or_else(|| match socket.ip() {
        IpAddr::V4(address) => id_of(address),
        IpAddr::V6(address) => {
            // The last 32 bits would not do: sites often number their hosts alike.
            let mut hasher = SipHasher24::new_with_keys(0, 0);
            hasher.write(&address.octets());
            MemberId((hasher.finish() as u32).clamp(1, u32::MAX - 1))
        }
    })
}

impl MemberConfig {
    /// Returns the address that this member should have instead, if its host has got a seed's address or one on a seed's
    /// LAN since it was derived. A member that starts before that may reach the seeds through a management network.
    pub fn better_address(&self, environment: &dyn Environment) -> Option<IpAddr> {
        let network = self.has_routed_address.then(|| environment.network())??;
        let is_on_link = |source| {
            let mut routes = self.seeds.iter().filter_map(|seed| network.route_to(seed.address.ip()));
            routes.any(|route| route.gateway.is_none() && route.source == Some(source))
        };
        match address(&self.seeds, None, Some(network)).ok()? {
            Derived::Seed(address) => Some(address),
            Derived::Route(address) => is_on_link(address).then_some(address),
        }
        .filter(|address| *address != self.address)
    }
}

impl Seed {
    /// Returns the ID of the member at this seed, unless that member's own file sets another.
    pub fn member_id(&self) -> MemberId {
        id(&[*self], self.address)
    }
}

/// Returns the one distinct address, if there is any.
fn only(
    mut addresses: impl Iterator<Item = IpAddr>,
    several: fn(IpAddr, IpAddr) -> Underived,
) -> Result<Option<IpAddr>, Underived> {
    let Some(first) = addresses.next() else { return Ok(None) };
    addresses.find(|other| *other != first).map_or(Ok(Some(first)), |other| Err(several(first, other)))
}
