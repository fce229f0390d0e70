//! Finds the floating address that is the gateway of a NAT service's backends.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;

use crate::ipvs::FloatingAddress;
use crate::member::is_routable;
use crate::notes::Notes;
use crate::service::Service;

/// The most addresses that one note lists. Each address that is left out also has a note of its own.
const MAX_LISTED: usize = 32;

/// Sets the gateway to the floating address in a backend's subnet. If there is none, the subnet is larger than it is
/// written, or the backends are behind a router: then it takes the nearest address that is not on the clients' side.
pub(crate) fn assign(service: &mut Service, floating: &[FloatingAddress], notes: &mut Notes) {
    let Some(first) = service.backends.iter().min_by_key(|backend| backend.is_spare) else { return };
    let first = first.address;
    let usable = || {
        floating
            .iter()
            .filter(|one| !one.is_vip && is_routable(one.address) && one.address.is_ipv4() == first.is_ipv4())
    };
    let is_neighbour =
        |one: &&FloatingAddress| service.backends.iter().any(|backend| is_in_subnet(backend.address, one));
    let mut candidates: Vec<&FloatingAddress> = usable().filter(is_neighbour).collect();
    candidates.sort_by_key(|one| !is_in_subnet(first, one));
    let is_remote = candidates.is_empty();
    if is_remote {
        let vip = floating.iter().find(|one| one.address == service.settings.address);
        candidates.extend(usable().filter(|one| {
            !is_in_subnet(service.settings.address, one)
                && !vip.is_some_and(|vip| is_in_subnet(one.address, vip))
        }));
        candidates.sort_by_key(|one| distance(one.address, first));
    }
    let Some(chosen) = candidates.first() else { return };
    let others: BTreeSet<IpAddr> =
        candidates.iter().map(|one| one.address).filter(|other| *other != chosen.address).collect();
    service.settings.gateway = Some(chosen.address);
    service.gateway_line = Some(chosen.location.clone());
    service.is_gateway_guessed = is_remote || !others.is_empty();
    if service.is_gateway_guessed {
        let remote = if is_remote { ", although none seems to be in its subnet" } else { "" };
        let what = format!(
            "{} is taken for the gateway of the NAT backends{remote}{}: check their routes, and correct gateway if \
             they use another address",
            chosen.address,
            alternatives(&others)
        );
        notes.review_traffic(&chosen.location, what);
    }
}

fn alternatives(others: &BTreeSet<IpAddr>) -> String {
    if others.is_empty() {
        return String::new();
    }
    let mut listed: Vec<String> = others.iter().take(MAX_LISTED).map(IpAddr::to_string).collect();
    if others.len() > MAX_LISTED {
        listed.push(format!("one of {} more", others.len() - MAX_LISTED));
    }
    format!(", but it could also be {}", listed.join(" or "))
}

fn is_in_subnet(address: IpAddr, floating: &FloatingAddress) -> bool {
    // Floating addresses are often written without their subnet.
    let (usual, whole) = if floating.address.is_ipv4() { (24, 32) } else { (64, 128) };
    let prefix = floating.prefix.filter(|prefix| *prefix != whole).unwrap_or(usual);
    IpNet::new(floating.address, prefix).is_ok_and(|subnet| subnet.contains(&address))
}

/// Returns a number that is smaller for two addresses with a longer common prefix.
fn distance(one: IpAddr, other: IpAddr) -> u128 {
    let bits = |address| match address {
        IpAddr::V4(address) => u128::from(address.to_bits()),
        IpAddr::V6(address) => address.to_bits(),
    };
    bits(one) ^ bits(other)
}
