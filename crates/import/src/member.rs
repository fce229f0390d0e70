//! Derives the settings of the members from VRRP, the options and this host.

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, Ipv4Addr};

use phalanx_config::{Environment, Network, shown};

use crate::Options;
use crate::ipvs::{Director, FloatingAddress};
use crate::notes::{At, ImportError, Location, Notes};
use crate::render::{self, Member};
use crate::service::Service;
use crate::validate::Validator;

/// Returns settings that are valid on `host`.
pub(crate) fn settings(
    director: &Director,
    services: &[Service],
    options: &Options,
    host: &dyn Environment,
    notes: &mut Notes,
) -> Result<Member, ImportError> {
    settings_for(director, services, &used_addresses(services), options, host, notes)
}

/// Like [`settings`], for members that advertise the addresses in `used`.
pub(crate) fn settings_for(
    director: &Director,
    services: &[Service],
    used: &HashSet<IpAddr>,
    options: &Options,
    host: &dyn Environment,
    notes: &mut Notes,
) -> Result<Member, ImportError> {
    let floating = || director.floating.iter().filter(|floating| used.contains(&floating.address));
    let mut named: Vec<&At<String>> = floating().filter_map(|floating| floating.interface.as_ref()).collect();
    let mut member = Member {
        seeds: options.seeds.clone(),
        is_alone: false,
        answer_arp: options.answer_arp || options.route_table.is_none() && floating().any(|one| one.is_vip),
        route_table: options.route_table,
        interfaces: options.interfaces.clone(),
    };
    let check = |member: &Member| Validator::new(render::header(member, options), host).document("");
    let is_previous = |address: IpAddr| options.previous.as_ref().is_some_and(|old| old.address == address);

    for At { value: peer, location } in &director.peers {
        let mut seeds = member.seeds.clone();
        if seeds.contains(&peer.to_string()) {
            continue;
        }
        seeds.push(peer.to_string());
        let why = if !options.seeds.is_empty() {
            Some("--seeds names the members".to_owned())
        } else if is_previous(*peer) {
            Some("the previous load balancer is no member".to_owned())
        } else {
            let interfaces = vec!["lo".to_owned()];
            let trial =
                render::header(&Member { seeds: seeds.clone(), interfaces, ..member.clone() }, options);
            Validator::new(trial, host).seeds_problem()
        };
        match why {
            Some(why) => notes.left_out(location, format!("seed {peer}"), why),
            None => member.seeds = seeds,
        }
    }
    if member.seeds.is_empty() {
        let own = host.network().and_then(|network| own_address(network, director, &named, used));
        if own.is_some_and(is_previous) {
            return Err(ImportError::of_options(
                "this host is the previous load balancer: name the members with --seeds",
            ));
        }
        member.seeds.push(own.unwrap_or(Ipv4Addr::LOCALHOST.into()).to_string());
        member.is_alone = true;
    }

    if options.interfaces.is_empty() {
        member.interfaces = interfaces(&named, &member.seeds, services, host.network());
        if check(&member).is_err() {
            named.retain(|At { value: name, location }| {
                let exists = host.interface_exists(name);
                if !exists {
                    let why = "this host has no such interface, so name the right ones with --interfaces";
                    notes.left_out(location, format!("interface {}", shown(name)), why);
                }
                exists
            });
            member.interfaces = interfaces(&named, &member.seeds, services, host.network());
        }
    } else {
        for At { value: name, location } in named.iter().filter(|at| !options.interfaces.contains(&at.value))
        {
            notes.left_out(location, format!("interface {}", shown(name)), "--interfaces replaces it");
        }
    }
    check(&member).map_err(ImportError::of_options)?;
    Ok(member)
}

/// Returns the interface of each VIP that is in no subnet of this host, so that the members would not find it.
pub(crate) fn vip_interfaces(
    director: &Director,
    member: &Member,
    host: &dyn Environment,
    notes: &mut Notes,
) -> HashMap<IpAddr, String> {
    let Some(network) = host.network().filter(|_| member.answer_arp) else { return HashMap::new() };
    // While keepalived runs, this host may have the floating addresses and their subnets.
    let floating: HashSet<IpAddr> = director.floating.iter().map(|floating| floating.address).collect();
    let fixed = network.addresses().into_iter().filter(|(address, _)| !floating.contains(address));
    let subnets: Vec<(ipnet::IpNet, Option<String>)> = fixed
        .filter_map(|(address, prefix)| {
            Some((ipnet::IpNet::new(address, prefix).ok()?, network.interface_with(address)))
        })
        .collect();
    let mut found = HashMap::new();
    for FloatingAddress { address, prefix, interface, location, .. } in
        director.floating.iter().filter(|one| one.is_vip)
    {
        let name = interface.as_ref().map(|at| &at.value).filter(|name| member.interfaces.contains(name));
        let is_there = |own: &Option<String>| name.is_none() || own.as_ref() == name;
        if subnets.iter().any(|(subnet, own)| subnet.contains(address) && is_there(own)) {
            continue;
        }
        let what = match name {
            Some(name) => {
                found.insert(*address, name.clone());
                missing_route(*address, *prefix, name)
            }
            None => "the address is in no subnet of this host: on the machines it must be, or its services need interface"
                .to_owned(),
        };
        notes.review_traffic(location, what);
    }
    found
}

/// Words the note for an address whose subnet's route the kernel added only while keepalived had the address.
fn missing_route(address: IpAddr, prefix: Option<u8>, interface: &str) -> String {
    let subnet = prefix.and_then(|prefix| ipnet::IpNet::new(address, prefix).ok());
    let remedy = match subnet.filter(|subnet| subnet.prefix_len() < subnet.max_prefix_len()) {
        Some(subnet) => format!(
            "run `ip route add {} dev {}` on every machine that has no address of its own in that subnet, and add the route \
             to its network configuration, or replies do not reach that subnet and its router",
            subnet.trunc(),
            shown(interface)
        ),
        None => "the machines must reach its neighbours and its router by other routes".to_owned(),
    };
    format!("the address is in no subnet of its interface, and brings no route: {remedy}")
}

/// Notes the addresses that are advertised differently than before.
pub(crate) fn note_advertising(
    director: &Director,
    services: &[Service],
    member: &Member,
    file: &Location,
    notes: &mut Notes,
) {
    let used = used_addresses(services);
    let guessed = services.iter().filter(|service| service.is_gateway_guessed);
    let guessed: HashSet<IpAddr> = guessed.filter_map(|one| one.settings.gateway).collect();
    for floating in &director.floating {
        let (address, location) = (floating.address, &floating.location);
        if !used.contains(&address) {
            let why = "members advertise only the VIPs and NAT gateways of their services";
            notes.not_advertised(location, address, why);
        } else if floating.is_vip {
            let what = "members advertise a VIP without adding it to an interface: check whether a program on the \
                        director uses its other ports";
            notes.review(location, what);
        } else if !guessed.contains(&address) {
            let interface = floating.interface.as_ref().map(|name| format!(" on {}", shown(&name.value)));
            let interface = interface.unwrap_or_default();
            let what = format!("{address}{interface} becomes the gateway");
            notes.harmless(location, what, "the NAT backends keep their route");
        }
    }
    let floating: HashSet<IpAddr> = director.floating.iter().map(|floating| floating.address).collect();
    for service in services {
        if service.is_nat() && service.settings.gateway.is_none() {
            let what = "NAT backends must route their replies through the members, and no floating gateway was found: \
                        set gateway in the service";
            notes.review_traffic(&service.location, what);
        }
        if member.answer_arp && !floating.is_empty() && !floating.contains(&service.settings.address) {
            let what = format!(
                "no VRRP instance has {}, but the members will advertise it",
                service.settings.address
            );
            notes.review_traffic(&service.location, what);
        }
    }
    if !member.answer_arp && member.route_table.is_none() {
        let what = "no VRRP instance has a VIP, so the members advertise none: unless routers have static routes to \
                    them, use --answer-arp or --route-table";
        notes.review_traffic(file, what);
    }
    if member.is_alone {
        let what = format!("the only seed is this host ({}): name all members with --seeds", member.seeds[0]);
        notes.review(file, what);
    }
}

/// Returns the VIPs and the gateways.
fn used_addresses(services: &[Service]) -> HashSet<IpAddr> {
    let gateways = services.iter().filter_map(|service| service.settings.gateway);
    services.iter().map(|service| service.settings.address).chain(gateways).collect()
}

/// Returns a fixed address of this host: preferably on one of `interfaces`, or else its default source address.
fn own_address(
    network: &dyn Network,
    director: &Director,
    interfaces: &[&At<String>],
    used: &HashSet<IpAddr>,
) -> Option<IpAddr> {
    let is_fixed = |address: &IpAddr| {
        !used.contains(address) && director.floating.iter().all(|floating| floating.address != *address)
    };
    let candidates = network.addresses().into_iter().map(|(address, _)| address);
    let candidates = candidates.filter(|address| is_routable(*address));
    candidates.filter(is_fixed).min_by_key(|address| {
        let interface = network.interface_with(*address);
        let rank = interfaces.iter().position(|name| Some(&name.value) == interface.as_ref());
        let default_source = network.default_route(*address).and_then(|route| route.source);
        (rank.unwrap_or(usize::MAX), address.is_ipv6(), default_source != Some(*address))
    })
}

pub(crate) const fn is_routable(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => !address.is_loopback() && !address.is_link_local(),
        IpAddr::V6(address) => !address.is_loopback() && !address.is_unicast_link_local(),
    }
}

/// Returns VRRP's interfaces. On a member's host, it adds those that hand-offs and the replies of NAT backends arrive on.
fn interfaces(
    named: &[&At<String>],
    seeds: &[String],
    services: &[Service],
    network: Option<&dyn Network>,
) -> Vec<String> {
    let mut names: Vec<String> = named.iter().map(|name| name.value.clone()).collect();
    let addresses = || seeds.iter().filter_map(|seed| seed.rsplit('@').next()?.parse().ok());
    if let Some(network) = network
        && let Some(own) = addresses().find_map(|seed| network.interface_with(seed))
    {
        let nat = services.iter().filter(|service| service.is_nat());
        let routes =
            nat.flat_map(|service| &service.backends).filter_map(|one| network.route_to(one.address));
        let on_link = routes.filter(|route| route.gateway.is_none()).map(|route| route.interface);
        names.extend(on_link.chain([own.clone()]).filter(|name| name != "lo"));
        if names.is_empty() {
            names.push(own);
        }
    }
    let mut seen = HashSet::new();
    names.retain(|name| seen.insert(name.clone()));
    names
}
