//! Converts frontends to services, and notes the sections that are left out.

use std::cell::Cell;
use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use phalanx_config::ServiceDefinition;

use super::address_set::AddressSet;
use super::listeners::{self, Listener, Listeners};
use super::names::{ServiceNames, Suffix};
use super::pool::Pools;
use super::proxies::Proxies;
use super::proxy::Proxy;
use super::resolver::Resolver;
use super::rules::Rules;
use super::sections::Kind;
use super::{Obstacle, bind, route};
use crate::files::Files;
use crate::ipvs::IpvsPorts;
use crate::limits::{self, MAX_CHECK_BYTES, MAX_ENTRIES, MAX_RULE_STEPS};
use crate::notes::{ImportError, Location, Notes};
use crate::{SecretFile, definition};

pub(super) struct Service {
    /// The `bind` line.
    pub(super) location: Location,
    /// The frontend, as notes name it.
    pub(super) section: String,
    /// True if the line is for all addresses, as `bind *` is.
    pub(super) is_wildcard: bool,
    pub(super) port: u16,
    /// It lacks `source` and `interface`.
    pub(super) definition: ServiceDefinition,
}

#[derive(Default)]
pub(super) struct Converted {
    pub(super) services: Vec<Service>,
    /// The VIPs and ports that still need HAProxy.
    pub(super) remaining: Vec<(IpAddr, IpvsPorts)>,
    /// The number of services that are left out.
    pub(super) left_out: usize,
    /// The requests that may have a password, by the value of `send_file`.
    pub(super) secret_files: HashMap<String, SecretFile>,
}

/// Requests that have a password go to files in `directory`.
pub(super) fn services(
    proxies: &Proxies<'_>,
    vips: &[IpAddr],
    directory: &Path,
    files: &dyn Files,
    resolver: Resolver,
    notes: &mut Notes,
) -> Result<Converted, ImportError> {
    let mut listeners = listeners::find(proxies, vips, &resolver)?;
    let mut converter = Converter {
        proxies,
        files,
        resolver,
        pools: Pools::new(proxies, directory),
        names: ServiceNames::default(),
        owners: HashMap::new(),
        used: HashSet::new(),
        steps: Cell::new(0),
        entries: 0,
        check_bytes: 0,
        out: Converted::default(),
        notes,
    };
    for (index, section, proxy) in proxies.iter().filter(|(_, section, _)| section.kind != Kind::Backend) {
        match listeners.remove(&index) {
            None => converter.notes.left_out(&section.location, section.label(), "it is disabled"),
            Some(_) if serves_only_statistics(proxy, proxies) => {
                converter.notes.usual(&section.location, "stats")
            }
            Some(listeners) => converter.frontend(index, listeners)?,
        }
    }
    for (index, section, proxy) in proxies.iter() {
        if converter.used.contains(&index) {
            converter.notes.extend(&proxy.notes);
        } else if section.kind == Kind::Backend && !is_statistics_page(proxy) {
            converter.notes.left_out(&section.location, section.label(), "no imported frontend uses it");
        }
    }
    let is_imported = |&(address, ports): &(IpAddr, IpvsPorts)| {
        ports.single().is_some_and(|port| converter.owners.contains_key(&SocketAddr::new(address, port)))
    };
    converter.out.remaining.retain(|socket| !is_imported(socket));
    Ok(Converted { secret_files: converter.pools.into_secret_files(), ..converter.out })
}

/// Returns true if a frontend has no servers, and it or each of its backends is a statistics page.
fn serves_only_statistics(frontend: &Proxy<'_>, proxies: &Proxies<'_>) -> bool {
    let mut backends = frontend.switches.iter().chain(&frontend.default_backend).peekable();
    if backends.peek().is_none() {
        return is_statistics_page(frontend);
    }
    frontend.servers.is_empty()
        && backends.all(|name| {
            proxies.backend(name.value).is_some_and(|index| is_statistics_page(proxies.get(index).1))
        })
}

fn is_statistics_page(proxy: &Proxy<'_>) -> bool {
    proxy.has_statistics && proxy.servers.is_empty()
}

struct Converter<'a> {
    proxies: &'a Proxies<'a>,
    files: &'a dyn Files,
    resolver: Resolver,
    pools: Pools<'a>,
    names: ServiceNames,
    /// The index of the frontend that has each socket.
    owners: HashMap<SocketAddr, usize>,
    /// The indexes of the proxies that are imported.
    used: HashSet<usize>,
    /// See [`Rules::steps`].
    steps: Cell<usize>,
    /// The number of services, backends and client prefixes.
    entries: usize,
    check_bytes: usize,
    out: Converted,
    notes: &'a mut Notes,
}

impl Converter<'_> {
    fn frontend(
        &mut self,
        index: usize,
        Listeners { usable, unusable }: Listeners<'_>,
    ) -> Result<(), ImportError> {
        let (section, proxy) = self.proxies.get(index);
        let label = section.label();
        let mut obstacles = proxy.obstacles.clone();
        let ranges = usable.iter().filter(|listener| listener.ports.single().is_none());
        obstacles.extend(
            ranges.map(|listener| listener.line.obstacle("source NAT needs single ports, not a range")),
        );
        if usable.is_empty() && unusable.is_empty() {
            let why = if proxy.binds.is_empty() {
                "it has no bind line"
            } else {
                "no VIP fits its bind lines: each is of the other family, or another section binds it"
            };
            obstacles.push(section.location.with(why.to_owned()));
        }
        if !obstacles.is_empty() {
            obstacles
                .iter()
                .for_each(|obstacle| self.notes.lost(&obstacle.location, &label, &obstacle.value));
            self.out.left_out += usable.len().max(1);
            self.out.remaining.extend(usable.iter().map(|listener| (listener.address, listener.ports)));
            return Ok(());
        }
        let is_only = usable.len() + unusable.len() == 1;
        for obstacle in &unusable {
            let what = if is_only { label.clone() } else { format!("an address of {label}") };
            self.notes.lost(&obstacle.location, what, &obstacle.value);
            self.out.left_out += 1;
        }
        let sockets = usable.iter().filter_map(|one| Some(SocketAddr::new(one.address, one.ports.single()?)));
        let sockets: Vec<SocketAddr> = sockets.collect();
        let suffix = Suffix::among(&sockets);
        for (listener, socket) in usable.iter().zip(sockets) {
            if let Err(obstacle) = self.service(index, listener, socket, suffix) {
                let what = if is_only || socket.ip().is_unspecified() {
                    label.clone()
                } else {
                    format!("{label} on {socket}")
                };
                self.notes.lost(&obstacle.location, what, &obstacle.value);
                self.out.left_out += 1;
                self.out.remaining.push((listener.address, listener.ports));
            }
            limits::check(self.steps.get(), MAX_RULE_STEPS, "steps of rules", &section.location)?;
            limits::check(self.entries, MAX_ENTRIES, "services and backends", &section.location)?;
            limits::check(self.check_bytes, MAX_CHECK_BYTES, "bytes of health checks", &section.location)?;
        }
        Ok(())
    }

    fn service(
        &mut self,
        index: usize,
        listener: &Listener<'_>,
        socket: SocketAddr,
        suffix: Suffix,
    ) -> Result<(), Obstacle> {
        let (section, proxy) = self.proxies.get(index);
        let location = &listener.line.location;
        if let Some(owner) = self.owners.get(&socket) {
            return Err(location
                .with(format!("{} has the same address and port", self.proxies.get(*owner).0.label())));
        }
        let mut notes = Notes::default();
        let rules = Rules { proxy, socket, files: self.files, steps: &self.steps };
        let route = route::find(index, &rules, self.proxies, &mut notes)?;
        let mut service = self.pools.service(route.backend, socket, &self.resolver, &mut notes)?;
        if listener.is_wildcard {
            notes.usual(location, "bind *");
        }
        service.mss = listener.mss.map(|mss| bind::mss(mss, socket.ip(), listener.line, &mut notes));
        let log_format = proxy.log_format.filter(|_| !proxy.has_no_log);
        if let Some(line) = log_format {
            notes.usual(&line.location, "log");
            service.log_connections = Some(true);
        }
        service.name = Some(self.names.add(&section.name, socket, suffix));
        let prefixes = admit(&mut service, &route.clients);
        self.entries += 1 + service.backend.len() + prefixes;
        self.check_bytes += definition::checks(&service).map(definition::size).sum::<usize>();
        self.notes.extend(&notes);
        self.used.extend([index, route.backend]);
        self.owners.insert(socket, index);
        self.out.services.push(Service {
            location: location.clone(),
            section: section.label(),
            is_wildcard: listener.is_wildcard,
            port: socket.port(),
            definition: service,
        });
        Ok(())
    }
}

/// Gives a service the shorter of the two lists that admit exactly these clients, and returns its length. A list beyond the
/// import's limit is cut.
fn admit(service: &mut ServiceDefinition, clients: &AddressSet) -> usize {
    let list = |set: &AddressSet, most| -> Vec<String> {
        set.prefixes().take(most).map(|prefix| prefix.to_string()).collect()
    };
    let allowed = list(clients, MAX_ENTRIES + 1);
    let denied = list(&clients.complement(), allowed.len());
    let length = denied.len();
    if length < allowed.len() {
        service.denied_sources = Some(denied).filter(|denied| !denied.is_empty());
    } else {
        service.allowed_sources = Some(allowed);
    }
    length
}
