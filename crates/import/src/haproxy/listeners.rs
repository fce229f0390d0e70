//! Finds the VIPs and ports on which each frontend receives clients.

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::Obstacle;
use super::bind::Bind;
use super::proxies::Proxies;
use super::resolver::Resolver;
use super::sections::Line;
use super::values::Host;
use crate::ipvs::IpvsPorts;
use crate::limits::{self, MAX_SERVICES};
use crate::notes::ImportError;

/// An address of a frontend. It is unspecified only if the frontend binds to all addresses, and no VIP is known.
pub(super) struct Listener<'a> {
    pub(super) line: &'a Line,
    pub(super) address: IpAddr,
    pub(super) ports: IpvsPorts,
    pub(super) is_wildcard: bool,
    /// See [`Bind::mss`].
    pub(super) mss: Option<i32>,
}

#[derive(Default)]
pub(super) struct Listeners<'a> {
    pub(super) usable: Vec<Listener<'a>>,
    /// The reasons why other addresses of the frontend cannot become services.
    pub(super) unusable: Vec<Obstacle>,
}

/// Returns the listeners of each enabled frontend, by its index.
pub(super) fn find<'a>(
    proxies: &Proxies<'a>,
    vips: &[IpAddr],
    resolver: &Resolver,
) -> Result<HashMap<usize, Listeners<'a>>, ImportError> {
    let mut all: HashMap<usize, Listeners<'a>> = HashMap::new();
    let mut count = 0;
    for (index, _, proxy) in proxies.iter().filter(|(_, _, proxy)| !proxy.is_disabled) {
        let listeners = all.entry(index).or_default();
        let mut seen = HashSet::new();
        for bind in &proxy.binds {
            match expand(bind, vips, resolver) {
                Ok(found) => {
                    count += found.len();
                    listeners
                        .usable
                        .extend(found.into_iter().filter(|one| seen.insert((one.address, one.ports))));
                }
                Err(obstacle) => listeners.unusable.push(obstacle),
            }
            limits::check(count, MAX_SERVICES, "services", &bind.line.location)?;
        }
    }
    // The kernel prefers the socket that is bound to the address itself.
    let specific = all.values().flat_map(|listeners| &listeners.usable).filter(|one| !one.is_wildcard);
    let specific: HashSet<(IpAddr, IpvsPorts)> = specific.map(|one| (one.address, one.ports)).collect();
    for listeners in all.values_mut() {
        listeners.usable.retain(|one| !one.is_wildcard || !specific.contains(&(one.address, one.ports)));
    }
    Ok(all)
}

fn expand<'a>(bind: &Bind<'a>, vips: &[IpAddr], resolver: &Resolver) -> Result<Vec<Listener<'a>>, Obstacle> {
    let line = bind.line;
    let (host, ports) = bind.endpoint.clone()?;
    let address = match host {
        Host::Address(address) => address,
        Host::Name(name) => resolver.address(&name, None).map_err(|why| line.obstacle(why))?,
    };
    if address.is_loopback() {
        return Err(line.obstacle("it listens on a loopback address, for clients on its own machine"));
    }
    if !address.is_unspecified() {
        return Ok(vec![Listener { line, address, ports, is_wildcard: false, mss: bind.mss }]);
    }
    let unknown = [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()];
    let is_covered =
        |vip: &&IpAddr| vip.is_ipv4() == address.is_ipv4() || (address.is_ipv6() && !bind.is_v6_only);
    let covered = if vips.is_empty() { &unknown } else { vips }.iter().filter(is_covered);
    Ok(covered.map(|vip| Listener { line, address: *vip, ports, is_wildcard: true, mss: bind.mss }).collect())
}
