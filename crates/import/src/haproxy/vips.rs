//! The addresses that HAProxy's files lack: the VIPs, from `--vip` and from keepalived, and the source prefix.

use std::collections::{BTreeSet, HashSet};
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use phalanx_config::{Environment, Protocol};

use super::convert::{Converted, Service};
use crate::files::{self, Files};
use crate::ipvs::{Director, IpvsPorts};
use crate::notes::{ImportError, Location, Notes};
use crate::{Options, keepalived};

/// The manual's steps for the servers beside HAProxy.
const OTHER_SERVERS: &str = "docs/set-up/from-haproxy.md#other-servers-on-the-vips";

/// Reads the floating addresses, interfaces and peers in the file of `--keepalived`.
pub(super) fn director(
    options: &Options,
    files: &dyn Files,
    host: &dyn Environment,
    notes: &mut Notes,
) -> Result<Director, ImportError> {
    let Some(path) = &options.keepalived else { return Ok(Director::default()) };
    let file = Location::file(path);
    let bytes = files.read(path).map_err(|error| file.refuse(format!("cannot read the file ({error})")))?;
    // Its other notes are about scripts and priorities, which chose the machine whose HAProxy was in use.
    let mut all_notes = Notes::default();
    let director =
        keepalived::read(&files::decode(&bytes, &file)?, path, options, files, host, &mut all_notes)?;
    if director.floating.is_empty() {
        return Err(file.refuse("found no vrrp_instance with an address: name the VIP with --vip instead"));
    }
    notes.left_out(
        &file,
        "all but VRRP's addresses, interfaces and peers",
        "the members elect the VIP's holder, and run no scripts",
    );
    for server in &director.virtual_servers {
        notes.lost(&server.location, "virtual_server", "import this file by itself for its virtual servers");
    }
    Ok(director)
}

/// Returns the VIPs that `bind *` stands for. `--vip` replaces those of keepalived.
pub(super) fn all(director: &Director, options: &Options) -> Vec<IpAddr> {
    if options.vips.is_empty() {
        director.floating.iter().map(|floating| floating.address).collect()
    } else {
        options.vips.clone()
    }
}

/// Moves the services of a file that binds only one address to the address of `--vip`, so that a trial leaves the live VIP
/// alone. Each address family has its own. Returns a line of the summary for each replacement.
///
/// This follows the conversion, because rules on `dst` name the file's address.
pub(super) fn replace_only_address(converted: &mut Converted, vips: &[IpAddr]) -> Vec<String> {
    let mut summary = Vec::new();
    if converted.services.iter().any(|service| service.is_wildcard) {
        return summary;
    }
    for is_ipv4 in [true, false] {
        let only = |addresses: BTreeSet<IpAddr>| {
            let mut of_family = addresses.into_iter().filter(|address| address.is_ipv4() == is_ipv4);
            of_family.next().filter(|_| of_family.next().is_none())
        };
        let bound = only(converted.services.iter().map(|service| service.definition.address).collect());
        let named = only(vips.iter().copied().collect());
        let Some((bound, named)) = bound.zip(named).filter(|(bound, named)| bound != named) else { continue };
        for service in converted.services.iter_mut().filter(|service| service.definition.address == bound) {
            service.definition.address = named;
        }
        for (address, _) in converted.remaining.iter_mut().filter(|(address, _)| *address == bound) {
            *address = named;
        }
        summary.push(format!("--vip {named} replaces the file's address {bound}"));
    }
    summary
}

/// Returns a warning if `--vip` is given, and services have other addresses. A trial would take those from HAProxy.
pub(super) fn warn_of_remaining(services: &[Service], vips: &[IpAddr]) -> Option<String> {
    let addresses = services.iter().map(|service| service.definition.address);
    let remaining: BTreeSet<IpAddr> = addresses.filter(|address| !vips.contains(address)).collect();
    if vips.is_empty() || remaining.is_empty() {
        return None;
    }
    let them = if remaining.len() == 1 { "that address" } else { "those addresses" };
    let list: Vec<String> = remaining.iter().map(IpAddr::to_string).collect();
    Some(format!(
        "--vip does not replace {}, so applying these services takes {them} from HAProxy: for a trial, change the bind \
         lines in a copy",
        list.join(", ")
    ))
}

/// Returns a warning if a server other than HAProxy listens on a VIP of the services, because it would get no more packets.
pub(super) fn warn_of_other_servers(converted: &Converted, options: &Options) -> Option<String> {
    let served: HashSet<SocketAddr> =
        converted.services.iter().map(|service| (service.definition.address, service.port).into()).collect();
    let vips: HashSet<IpAddr> = served.iter().map(SocketAddr::ip).collect();
    let is_haproxys = |socket: &SocketAddr| {
        let is_left_out =
            |&(address, ports): &(IpAddr, IpvsPorts)| address == socket.ip() && ports.contains(socket.port());
        served.contains(socket) || converted.remaining.iter().any(is_left_out)
    };
    let others = options.listeners.iter().filter(|(socket, protocol)| {
        vips.contains(&socket.ip()) && !(*protocol == Protocol::Tcp && is_haproxys(socket))
    });
    let list: Vec<String> =
        others.map(|(socket, protocol)| format!("{} {socket}", protocol.as_str())).collect();
    (!list.is_empty()).then(|| {
        format!(
            "this host also listens on {}, and the members drop a VIP's packets that belong to no service: see {OTHER_SERVERS}",
            list.join(", ")
        )
    })
}

/// Refuses the import if a service lacks its VIP, or if there is no source prefix.
pub(super) fn require_addresses(services: &[Service], options: &Options) -> Result<(), ImportError> {
    let without_vip = services.iter().find(|service| service.definition.address.is_unspecified());
    let mut messages = Vec::new();
    if without_vip.is_some() {
        messages.push(
            "this line has no VIP: name it with --vip ADDRESS, or keepalived's file with --keepalived FILE"
                .to_owned(),
        );
    }
    if options.sources.is_empty() {
        let example =
            services.iter().find_map(|service| example_prefix(service.definition.backend.first()?.address?));
        messages.push(format!(
            "source NAT needs --source PREFIX: choose 8 or 16 aligned addresses (/29 or /28; for IPv6 /125 or /124) in the \
             members' subnet that no host and no DHCP range has{}",
            example.map(|prefix| format!(", such as {prefix} if that is so")).unwrap_or_default()
        ));
    }
    if messages.is_empty() {
        return Ok(());
    }
    Err(ImportError {
        location: without_vip.map(|service| service.location.clone()),
        message: messages.join("; "),
    })
}

/// Returns eight addresses near `neighbour`, from .224 on.
fn example_prefix(neighbour: IpAddr) -> Option<IpNet> {
    match neighbour {
        IpAddr::V4(address) => IpNet::new(IpAddr::V4((address.to_bits() & !0xff | 0xe0).into()), 29).ok(),
        IpAddr::V6(address) => IpNet::new(IpAddr::V6((address.to_bits() & !0xff | 0xe0).into()), 125).ok(),
    }
}

/// Notes the addresses that are advertised differently than before.
pub(super) fn note_advertising(
    services: &[Service],
    director: &Director,
    options: &Options,
    notes: &mut Notes,
) {
    let used: HashSet<IpAddr> = services.iter().map(|service| service.definition.address).collect();
    for floating in director.floating.iter().filter(|floating| !used.contains(&floating.address)) {
        notes.not_advertised(
            &floating.location,
            floating.address,
            "members advertise only the VIPs of their services",
        );
    }
    let wildcards = || services.iter().filter(|service| service.is_wildcard);
    let shared: BTreeSet<IpAddr> = wildcards().map(|service| service.definition.address).collect();
    let has_several = |is_ipv4| shared.iter().filter(|address| address.is_ipv4() == is_ipv4).count() > 1;
    if let Some(service) = wildcards().next()
        && options.vips.is_empty()
        && (has_several(true) || has_several(false))
    {
        let what = format!(
            "this line takes {} of keepalived's addresses, whose other ports then get no packets; if one belongs to \
             another server, name HAProxy's with --vip",
            shared.len()
        );
        notes.review_traffic(&service.location, what);
    }
    let floating = director.floating.iter().map(|floating| floating.address);
    let known: HashSet<IpAddr> = floating.chain(options.vips.iter().copied()).collect();
    for service in services.iter().filter(|service| !known.contains(&service.definition.address)) {
        let what = format!(
            "the members will advertise {}, so it must be a VIP and not a machine's own address",
            service.definition.address
        );
        notes.review_traffic(&service.location, what);
    }
}
