//! Reads the floating addresses, interfaces and peers of `vrrp_instance` blocks.

use std::collections::HashSet;
use std::net::IpAddr;

use super::statement::Statement;
use super::{Reader, keywords};
use crate::ipvs::{self, Director, FirewallMark, FloatingAddress, Frontend};
use crate::notes::At;

/// The most floating addresses: a VIP and a gateway for each of a member's 2,048 VIPs. Each NAT service searches them for its gateway.
const MAX_ADDRESSES: usize = 4096;

/// An instance with its addresses.
pub(super) struct Addresses<'a> {
    pub(super) block: &'a Statement,
    pub(super) addresses: Vec<At<IpAddr>>,
}

/// Reads all instances. The virtual servers must have been read.
pub(super) fn read_all<'a>(
    root: &'a Statement,
    marks: &[FirewallMark],
    director: &mut Director,
    reader: &mut Reader<'_>,
) -> Vec<Addresses<'a>> {
    let frontends = director.virtual_servers.iter().flat_map(|server| &server.frontends);
    let vips: HashSet<IpAddr> = frontends
        .filter_map(|at| if let Frontend::Socket(address, _) = at.value { Some(address) } else { None })
        .chain(marks.iter().map(|marked| marked.address))
        .collect();
    let mut instances = Vec::new();
    for instance in root.all(&["vrrp_instance"]) {
        let before = director.floating.len();
        instance.argument(0);
        let interface = reader.name(instance.last(&["interface"]));
        for list in instance.all(&["virtual_ipaddress", "virtual_ipaddress_excluded"]) {
            for entry in list.children() {
                match floating_address(entry, interface.as_ref(), reader) {
                    Some(found) if director.floating.len() < MAX_ADDRESSES => {
                        director
                            .floating
                            .push(FloatingAddress { is_vip: vips.contains(&found.address), ..found });
                    }
                    Some(found) => {
                        let why = "there are too many floating addresses";
                        reader.notes.not_advertised(&found.location, found.address, why);
                    }
                    None => reader.leave_out(entry, "expected an IP address"),
                }
            }
        }
        // Other instances list the same machines by their addresses on other networks.
        if director.peers.is_empty() {
            director.peers = peers(instance, reader);
        }
        let addresses = director.floating[before..].iter().map(|one| one.location.with(one.address));
        instances.push(Addresses { block: instance, addresses: addresses.collect() });
    }
    instances
}

/// Reads `ADDRESS[/PREFIX] [dev INTERFACE] …`.
fn floating_address(
    entry: &Statement,
    interface: Option<&At<String>>,
    reader: &mut Reader<'_>,
) -> Option<FloatingAddress> {
    let text = entry.word(0)?;
    let (address, prefix) = match text.split_once('/') {
        Some((address, prefix)) => (address, Some(ipvs::parse_prefix(prefix)?)),
        None => (text, None),
    };
    let address = ipvs::parse_address(address)?;
    reader.refuse_if(entry.has_variable(), entry);
    let options = entry.arguments();
    let device =
        options.windows(2).find(|pair| pair[0] == "dev").map(|pair| entry.location.with(pair[1].clone()));
    if options.len() > if device.is_some() { 2 } else { 0 } {
        reader.notes.harmless(&entry.location, "the options of an address", keywords::NOT_NEEDED);
    }
    let interface = device.or_else(|| interface.cloned());
    Some(FloatingAddress { location: entry.location.clone(), address, prefix, interface, is_vip: false })
}

fn peers(instance: &Statement, reader: &mut Reader<'_>) -> Vec<At<IpAddr>> {
    let own = reader.value(instance.last(&["unicast_src_ip"]), "an IP address", ipvs::parse_address);
    let mut peers = Vec::from_iter(own);
    for entry in instance.all(&["unicast_peer"]).flat_map(Statement::children).take(phalanx_config::MAX_SEEDS)
    {
        match entry.word(0).and_then(ipvs::parse_address) {
            Some(address) => peers.push(entry.location.with(address)),
            None => reader.leave_out(entry, "expected an IP address"),
        }
    }
    peers
}
