//! Converts frontends to services, and notes the sections that are left out.

use std::cell::Cell;
use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::rc::Rc;

use ipnet::IpNet;

use super::address_set::AddressSet;
use super::listeners::{self, Listener, Listeners};
use super::names::{ServiceNames, Suffix};
use super::pool::{Pool, Pools};
use super::proxies::Proxies;
use super::proxy::Proxy;
use super::resolver::Resolver;
use super::rules::Rules;
use super::sections::Kind;
use super::{Obstacle, route};
use crate::files::Files;
use crate::ipvs::Ports;
use crate::limits::{self, MAX_ENTRIES, MAX_RULE_STEPS};
use crate::notes::{Location, Notes, Refusal};

/// A service as it appears in the output, but without its source prefix.
pub(crate) struct Service {
    /// The `bind` line.
    pub(crate) location: Location,
    /// The frontend, as notes name it.
    pub(crate) section: String,
    pub(crate) name: String,
    pub(crate) socket: SocketAddr,
    /// True if the line is for all addresses, as `bind *` is.
    pub(crate) is_wildcard: bool,
    pub(crate) clients: Clients,
    pub(crate) logs_connections: bool,
    pub(crate) pool: Rc<Pool>,
}

pub(crate) enum Clients {
    Allowed(Vec<IpNet>),
    /// The list is empty if all clients are admitted.
    Denied(Vec<IpNet>),
}

#[derive(Default)]
pub(super) struct Converted {
    pub(super) services: Vec<Service>,
    /// The VIPs and ports that still need HAProxy.
    pub(super) remaining: Vec<(IpAddr, Ports)>,
    /// The number of services that are left out.
    pub(super) left_out: usize,
}

/// Requests that have a password go to files in `directory`.
pub(super) fn services(
    proxies: &Proxies<'_>,
    vips: &[IpAddr],
    directory: &Path,
    files: &dyn Files,
    notes: &mut Notes,
) -> Result<Converted, Refusal> {
    let mut resolver = Resolver::new(files);
    let mut listeners = listeners::find(proxies, vips, &mut resolver)?;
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
    let is_imported = |&(address, ports): &(IpAddr, Ports)| {
        ports.single().is_some_and(|port| converter.owners.contains_key(&SocketAddr::new(address, port)))
    };
    converter.out.remaining.retain(|socket| !is_imported(socket));
    Ok(converter.out)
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
    resolver: Resolver<'a>,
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
    out: Converted,
    notes: &'a mut Notes,
}

impl Converter<'_> {
    fn frontend(
        &mut self,
        index: usize,
        Listeners { usable, unusable }: Listeners<'_>,
    ) -> Result<(), Refusal> {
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
        let pool = self.pools.get(route.backend, socket.ip(), &mut self.resolver)?;
        if listener.is_wildcard {
            notes.usual(location, "bind *");
        }
        let log_format = proxy.log_format.filter(|_| !proxy.has_no_log);
        if let Some(line) = log_format {
            notes.usual(&line.location, "log");
        }
        let clients = clients(&route.clients);
        let (Clients::Allowed(prefixes) | Clients::Denied(prefixes)) = &clients;
        self.entries += 1 + pool.backends.len() + prefixes.len();
        self.notes.extend(&notes);
        self.notes.extend(&self.pools.take_notes(route.backend, socket.ip()));
        self.used.extend([index, route.backend]);
        self.owners.insert(socket, index);
        self.out.services.push(Service {
            location: location.clone(),
            section: section.label(),
            name: self.names.add(&section.name, socket, suffix),
            socket,
            is_wildcard: listener.is_wildcard,
            clients,
            logs_connections: log_format.is_some(),
            pool,
        });
        Ok(())
    }
}

/// Returns the shorter of the two lists that admit exactly these clients. A list beyond the import's limit is cut.
fn clients(admitted: &AddressSet) -> Clients {
    let allowed: Vec<IpNet> = admitted.prefixes().take(MAX_ENTRIES + 1).collect();
    let denied: Vec<IpNet> = admitted.complement().prefixes().take(allowed.len()).collect();
    if denied.len() < allowed.len() { Clients::Denied(denied) } else { Clients::Allowed(allowed) }
}
