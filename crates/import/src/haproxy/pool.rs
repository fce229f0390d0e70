//! Converts the servers of a `backend` or `listen` section to backends.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::path::Path;
use std::rc::Rc;

use phalanx_config::DatabaseRole;

use super::balance::{self, Balance, Choice};
use super::check::{self, Check};
use super::probe::{self, Connect, Probe};
use super::proxies::Proxies;
use super::proxy::Proxy;
use super::resolver::Resolver;
use super::server::Server;
use super::values::{self, Host};
use super::{Obstacle, names};
use crate::ipvs;
use crate::notes::Notes;

/// HAProxy's default weight.
const WEIGHT: u32 = 1;

/// The backends of a service, and the settings that choose among them.
pub(crate) struct Pool {
    pub(crate) balance: Balance,
    pub(crate) uses_first_spare: bool,
    pub(crate) resets_spares: bool,
    pub(crate) role: Option<DatabaseRole>,
    pub(crate) backends: Vec<Backend>,
}

pub(crate) struct Backend {
    pub(crate) name: Option<String>,
    pub(crate) address: IpAddr,
    pub(crate) port: Port,
    pub(crate) weight: u32,
    pub(crate) is_spare: bool,
    pub(crate) is_drained: bool,
    pub(crate) check: Option<Check>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Port {
    Fixed(u16),
    /// The difference from the port that the client connects to.
    Offset(i32),
}

impl Port {
    /// The configuration reader rejects a result that is no port.
    pub(crate) fn behind(self, service_port: u16) -> i64 {
        match self {
            Self::Fixed(port) => port.into(),
            Self::Offset(offset) => i64::from(service_port) + i64::from(offset),
        }
    }
}

type Conversion = Result<(Rc<Pool>, Notes), Obstacle>;

pub(super) struct Pools<'a> {
    proxies: &'a Proxies<'a>,
    /// The directory for requests that have a password.
    directory: &'a Path,
    /// The probe of each proxy, by its index. Each family has its own, so that each gets the notes.
    probes: HashMap<(usize, bool), (Rc<Probe>, Connect)>,
    /// The pool of each proxy, for IPv4 and for IPv6 VIPs, with its notes.
    pools: HashMap<(usize, bool), Conversion>,
}

impl<'a> Pools<'a> {
    pub(super) fn new(proxies: &'a Proxies<'a>, directory: &'a Path) -> Self {
        Self { proxies, directory, probes: HashMap::new(), pools: HashMap::new() }
    }

    /// Returns the pool of the proxy with this index, for the family of `vip`.
    pub(super) fn get(
        &mut self,
        index: usize,
        vip: IpAddr,
        resolver: &mut Resolver<'_>,
    ) -> Result<Rc<Pool>, Obstacle> {
        let key = (index, vip.is_ipv4());
        if !self.pools.contains_key(&key) {
            let mut notes = Notes::default();
            let pool = self.convert(index, vip, resolver, &mut notes);
            self.pools.insert(key, pool.map(|pool| (Rc::new(pool), notes)));
        }
        self.pools[&key].as_ref().map(|(pool, _)| Rc::clone(pool)).map_err(Clone::clone)
    }

    /// Returns the notes on a pool that is imported, the first time.
    pub(super) fn take_notes(&mut self, index: usize, vip: IpAddr) -> Notes {
        match self.pools.get_mut(&(index, vip.is_ipv4())) {
            Some(Ok((_, notes))) => std::mem::take(notes),
            _ => Notes::default(),
        }
    }

    fn convert(
        &mut self,
        index: usize,
        vip: IpAddr,
        resolver: &mut Resolver<'_>,
        notes: &mut Notes,
    ) -> Result<Pool, Obstacle> {
        let (section, proxy) = self.proxies.get(index);
        let balance = balance::read(proxy, &section.location, notes)?;
        let mut backends = Vec::new();
        let mut sockets = HashSet::new();
        let mut names = HashSet::new();
        let mut first_loss = None;
        let mut servers: Vec<&Server<'_>> = proxy.servers.iter().collect();
        if balance.choice.has_one_server() {
            servers = balance::in_order_of_use(proxy)?;
        }
        for server in servers {
            let check = self.check(index, vip, server, notes)?;
            let (host, port) = endpoint(server)?;
            let address = match address(server, &host, vip, resolver, notes) {
                Ok(address) if address.is_loopback() => {
                    let why = "a server's name has only a loopback address on this machine: add its network address to /etc/hosts";
                    return Err(server.line.obstacle(why));
                }
                Ok(address) if sockets.insert((address, port)) => address,
                unusable => {
                    let why = unusable
                        .err()
                        .unwrap_or_else(|| "an earlier server has its address and port".to_owned());
                    notes.lost_server(
                        &server.line.location,
                        format!("server {}", names::valid(server.name)),
                        &why,
                    );
                    first_loss.get_or_insert_with(|| {
                        server.line.obstacle(format!("none of its servers is left: {why}"))
                    });
                    continue;
                }
            };
            if let Some(set) = server
                .options
                .get("addr")
                .filter(|set| check.is_some() && ipvs::parse_address(set.value) != Some(address))
            {
                return Err(set.line.obstacle(
                    "its check goes to another address than the server's, which needs a script check",
                ));
            }
            let weight =
                server.options.get("weight").map_or(Ok(WEIGHT), |set| values::number(set.value, set.line))?;
            backends.push(Backend {
                name: names::of_backend(server.name).filter(|name| names.insert(name.clone())),
                address,
                port,
                weight,
                is_spare: server.options.has("backup"),
                is_drained: server.options.has("disabled"),
                check,
            });
        }
        if let Some(obstacle) = first_loss.filter(|_| backends.is_empty()) {
            return Err(obstacle);
        }
        if balance.choice.has_one_server() {
            backends.iter_mut().skip(1).for_each(|backend| backend.is_spare = true);
        }
        // The reader takes a service whose weights are all 0 for a mistake, unless the backends are drained.
        if backends.iter().all(|backend| backend.weight == 0) {
            backends.iter_mut().for_each(|backend| backend.is_drained = true);
        }
        let role = backends.iter().find_map(|backend| backend.check.as_ref()).and_then(Check::role);
        if role.is_some() {
            let why = "the check tells a server's role, so members do not report its expected failures";
            notes.harmless(&section.location, "primary_only, replicas_only or may_be_empty is added", why);
        }
        if role == Some(DatabaseRole::Primary) {
            let advice = "if two servers pass as the primary, both get connections, as with HAProxy: set \
                single_primary = true to make new connections wait instead";
            notes.review(&section.location, advice);
        }
        let uses_first_spare = balance.choice.has_one_server() || !proxy.uses_all_backups;
        let resets_spares = resets_spares(proxy, balance.choice, notes);
        Ok(Pool { balance, uses_first_spare, resets_spares, role, backends })
    }

    /// Returns the check of a server of the proxy with this index: its own, or that of the server which it tracks.
    fn check(
        &mut self,
        index: usize,
        vip: IpAddr,
        server: &Server<'_>,
        notes: &mut Notes,
    ) -> Result<Option<Check>, Obstacle> {
        let Some(track) = server.options.get("track") else {
            if server.options.has("check") {
                return self.own_check(index, vip, server, notes).map(Some);
            }
            notes.review(
                &server.line.location,
                "the server lacks `check`, so it is never checked, as in HAProxy",
            );
            return Ok(None);
        };
        let unfit =
            || track.line.obstacle("a server tracks one that is not a checked server at the same address");
        let (index, tracked) = self.proxies.server(index, track.value).ok_or_else(unfit)?;
        let (host, port) = endpoint(tracked)?;
        if host != endpoint(server)?.0 || !tracked.options.has("check") {
            return Err(unfit());
        }
        let mut obstacles = Vec::new();
        tracked.options.note_absent(&mut Notes::default(), &mut obstacles);
        if let Some(obstacle) = obstacles.pop() {
            return Err(obstacle);
        }
        let check = self.own_check(index, vip, tracked, notes)?;
        let port = check.port.or(if let Port::Fixed(port) = port { Some(port) } else { None });
        if tracked.options.has("addr") || tracked.options.has("disabled") || port.is_none() {
            return Err(unfit());
        }
        Ok(Some(Check { port, ends_connections: check::ends_connections(server, notes), ..check }))
    }

    fn own_check(
        &mut self,
        index: usize,
        vip: IpAddr,
        server: &Server<'_>,
        notes: &mut Notes,
    ) -> Result<Check, Obstacle> {
        let (section, proxy) = self.proxies.get(index);
        let probe = match self.probes.entry((index, vip.is_ipv4())) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => {
                let request_file = self.directory.join(format!("{}.request", section.name));
                let (probe, connect) = probe::read(&proxy.check, &request_file, notes)?;
                new.insert((Rc::new(probe), connect))
            }
        };
        check::of_server(server, proxy, probe, notes)
    }
}

/// Returns true if a server that recovers ends the backups' connections, by `on-marked-up shutdown-backup-sessions`.
fn resets_spares(proxy: &Proxy<'_>, choice: Choice, notes: &mut Notes) -> bool {
    const OPTION: &str = "on-marked-up";
    let (backups, regular): (Vec<_>, Vec<_>) =
        proxy.servers.iter().partition(|server| server.options.has("backup"));
    let Some(set) = proxy.servers.iter().find_map(|server| server.options.get(OPTION)) else { return false };
    let with_option = regular.iter().filter(|server| server.options.has(OPTION)).count();
    if with_option == 0 || backups.is_empty() {
        notes.harmless(
            &set.line.location,
            OPTION,
            "HAProxy applies it only to a regular server beside a backup",
        );
        return false;
    }
    if choice.has_one_server() {
        let what = "on-marked-up becomes on_move: only the first server ends connections, and those of all the others";
        notes.rerouted(&set.line.location, what);
    } else if with_option < regular.len() {
        notes.changed(
            &set.line.location,
            "on-marked-up becomes on_move, which applies to all regular backends",
        );
    }
    true
}

fn endpoint(server: &Server<'_>) -> Result<(Host, Port), Obstacle> {
    let line = server.line;
    let (host, port) = values::endpoint(server.address).map_err(|why| line.obstacle(why))?;
    match host {
        Host::Address(address) if address.is_loopback() => {
            return Err(line.obstacle(
                "a server has a loopback address: give each machine's server its network address",
            ));
        }
        Host::Address(address) if address.is_unspecified() => {
            return Err(line.obstacle("a server has no address"));
        }
        _ => {}
    }
    let port = if port.is_empty() {
        Port::Offset(0)
    } else if port.starts_with(['+', '-']) {
        Port::Offset(port.parse().map_err(|_| line.obstacle("expected a number after the sign"))?)
    } else {
        Port::Fixed(values::port(port, line)?)
    };
    Ok((host, port))
}

/// Returns a server's address, or why it has none that serves `vip`.
fn address(
    server: &Server<'_>,
    host: &Host,
    vip: IpAddr,
    resolver: &mut Resolver<'_>,
    notes: &mut Notes,
) -> Result<IpAddr, String> {
    let address = match host {
        Host::Address(address) => *address,
        Host::Name(name) => {
            let fallback = || server.options.get("init-addr")?.value.split(',').find_map(ipvs::parse_address);
            let address = resolver
                .address(name, Some(vip))
                .or_else(|why| fallback().filter(|own| !own.is_unspecified()).ok_or(why))?;
            notes.changed(&server.line.location, name.describe(address));
            address
        }
    };
    if address.is_ipv4() != vip.is_ipv4() {
        return Err("source NAT needs a server of the VIP's address family".to_owned());
    }
    Ok(address)
}
