//! Finds the floating address that is the gateway of a NAT service's backends.

use std::net::IpAddr;

use ipnet::IpNet;

use crate::ipvs::FloatingAddress;
use crate::notes::{At, Notes};
use crate::service::Service;

/// Returns the floating address in a backend's subnet. If there is none, the subnet is larger than it is written, or the
/// backends are behind a router: then it returns the nearest address that is not on the clients' side.
pub(crate) fn find(service: &Service, floating: &[FloatingAddress], notes: &mut Notes) -> Option<At<IpAddr>> {
    let first = service.backends.iter().min_by_key(|backend| backend.is_spare)?.address;
    let candidates = || floating.iter().filter(|one| !one.is_vip && one.address.is_ipv4() == first.is_ipv4());
    let nearness = |one: &&FloatingAddress| distance(one.address, first);
    let is_neighbour =
        |one: &&FloatingAddress| service.backends.iter().any(|backend| is_in_subnet(backend.address, one));
    if let Some(found) =
        candidates().find(|one| is_in_subnet(first, one)).or_else(|| candidates().find(is_neighbour))
    {
        return Some(found.location.with(found.address));
    }
    let vip = floating.iter().find(|one| one.address == service.address);
    let is_beside_vip = |one: &&FloatingAddress| {
        is_in_subnet(service.address, one) || vip.is_some_and(|vip| is_in_subnet(one.address, vip))
    };
    let found = candidates().filter(|one| !is_beside_vip(one)).min_by_key(nearness)?;
    let what = format!(
        "{} is taken for the gateway of the NAT backends, although none seems to be in its subnet: check their routes",
        found.address
    );
    notes.review(&found.location, what);
    Some(found.location.with(found.address))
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
