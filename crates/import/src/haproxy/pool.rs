//! Converts the servers of a `backend` or `listen` section to backends.

use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use phalanx_config::{
    BackendDefinition, DatabaseRole, ForwardingMethod, HealthDefinition, HostName, OnMove, OnRecovery,
    PATRONI_PORT, ServiceDefinition, Spares,
};

use super::balance::{self, Choice};
use super::probe::{self, Probe};
use super::proxies::Proxies;
use super::proxy::Proxy;
use super::resolver::Resolver;
use super::server::Server;
use super::values::{self, Host};
use super::{Obstacle, check, names};
use crate::limits::MAX_CHECK_BYTES;
use crate::notes::Notes;
use crate::role;
use crate::{SecretFile, definition, ipvs};

/// HAProxy's default weight.
const WEIGHT: u32 = 1;

struct Pool {
    /// The backends without their ports, and the settings that choose among them.
    template: ServiceDefinition,
    /// The port of each backend.
    ports: Vec<Port>,
    notes: Notes,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Port {
    Fixed(u16),
    /// The difference from the port that the client connects to.
    Offset(i32),
}

pub(super) struct Pools<'a> {
    proxies: &'a Proxies<'a>,
    /// The directory for requests that have a password.
    directory: &'a Path,
    /// The probe of each proxy, by its index. Each family has its own, so that each gets the notes.
    probes: HashMap<(usize, bool), Probe>,
    pools: HashMap<PoolKey, Result<Pool, Obstacle>>,
}

/// The services that share a pool.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct PoolKey {
    proxy: usize,
    is_ipv4: bool,
    /// A server without a port gets the service's, and a check on a server's own port is not Patroni's.
    has_patroni_port: bool,
}

impl Port {
    /// Returns the server's port for clients that connect to `service_port`.
    fn number(self, service_port: u16) -> Option<u16> {
        match self {
            Self::Fixed(port) => Some(port),
            Self::Offset(offset) => u16::try_from(i64::from(service_port) + i64::from(offset)).ok(),
        }
    }
}

impl<'a> Pools<'a> {
    pub(super) fn new(proxies: &'a Proxies<'a>, directory: &'a Path) -> Self {
        Self { proxies, directory, probes: HashMap::new(), pools: HashMap::new() }
    }

    /// Returns a service on `socket` that has the servers of the proxy with this index. The first such service adds their notes.
    pub(super) fn service(
        &mut self,
        index: usize,
        socket: SocketAddr,
        resolver: &Resolver,
        notes: &mut Notes,
    ) -> Result<ServiceDefinition, Obstacle> {
        let section = &self.proxies.get(index).0.location;
        let key = PoolKey {
            proxy: index,
            is_ipv4: socket.is_ipv4(),
            has_patroni_port: socket.port() == PATRONI_PORT,
        };
        let pool = self.pools.remove(&key).unwrap_or_else(|| self.convert(index, socket, resolver));
        let pool = self.pools.entry(key).or_insert(pool).as_mut().map_err(|obstacle| obstacle.clone())?;
        let mut service =
            ServiceDefinition { address: socket.ip(), port: socket.port().into(), ..pool.template.clone() };
        for (backend, port) in service.backend.iter_mut().zip(&pool.ports) {
            let invalid = || section.with("a server's offset gives no port from 1 to 65535".to_owned());
            backend.port = Some(port.number(socket.port()).ok_or_else(invalid)?);
        }
        notes.extend(&std::mem::take(&mut pool.notes));
        Ok(service)
    }

    /// Returns the requests that may have a password, by the value of `send_file`.
    pub(super) fn into_secret_files(self) -> HashMap<String, SecretFile> {
        self.probes.into_values().filter_map(|probe| probe.settings.send_file.zip(probe.secret)).collect()
    }

    fn convert(&mut self, index: usize, socket: SocketAddr, resolver: &Resolver) -> Result<Pool, Obstacle> {
        let vip = socket.ip();
        let (section, proxy) = self.proxies.get(index);
        let mut own_notes = Notes::default();
        let notes = &mut own_notes;
        let mut template = definition::template(vip, ForwardingMethod::Snat);
        let choice = balance::read(proxy, &section.location, &mut template, notes)?;
        let mut backends: Vec<BackendDefinition> = Vec::new();
        let mut ports = Vec::new();
        let mut check_bytes = 0;
        let mut sockets = HashSet::new();
        let mut names = HashSet::new();
        let mut first_loss = None;
        let mut unusable = Vec::new();
        let mut servers: Vec<&Server<'_>> = proxy.servers.iter().collect();
        if choice.has_one_server() {
            servers = balance::in_order_of_use(proxy)?;
        }
        for (position, server) in servers.iter().enumerate() {
            let mut check = self.check(index, vip, server, notes)?;
            if let Some(check) = &mut check {
                check.on_recovery = (choice == Choice::StickyFirst).then_some(OnRecovery::Stay);
                check_bytes += definition::size(check);
                if check_bytes > MAX_CHECK_BYTES {
                    return Err(server.line.obstacle("its checks are too large"));
                }
            }
            let (host, port) = endpoint(server)?;
            let address = match address(server, &host, vip, resolver, notes) {
                Ok(address) if address.is_loopback() => {
                    let why = "a server's name has only a loopback address on this machine: add its network address to /etc/hosts";
                    return Err(server.line.obstacle(why));
                }
                Ok(address) if sockets.insert((address, port)) => address,
                found => {
                    let why = match found {
                        Ok(_) => "an earlier server has its address and port".to_owned(),
                        Err(why) => {
                            unusable.push((position, why.clone()));
                            why
                        }
                    };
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
            let is_spare = server.options.has("backup") || choice.has_one_server() && !backends.is_empty();
            ports.push(port);
            backends.push(BackendDefinition {
                name: names::of_backend(server.name).filter(|name| names.insert(name.clone())),
                address: Some(address),
                weight: Some(weight),
                spare: is_spare.then_some(true),
                drain: server.options.has("disabled").then_some(true),
                health: check,
                ..Default::default()
            });
        }
        if let Some(obstacle) = first_loss.filter(|_| backends.is_empty()) {
            return Err(obstacle);
        }
        let uses_first_spare = choice.has_one_server() || !proxy.uses_all_backups;
        require_order(&servers, &unusable, choice, uses_first_spare)?;
        let checks = backends.iter().zip(&ports);
        let role = role::of_checks(
            checks.filter_map(|(backend, port)| Some((backend.health.as_ref()?, port.number(socket.port())))),
        );
        role::set(&mut template, role);
        role::note(role, &section.location, notes);
        let regular = backends.iter().filter(|backend| backend.spare.is_none()).count();
        if regular <= 1 && role.is_none() {
            require_fixed_addresses(&servers)?;
        }
        let has_standby = regular == 1 && backends.len() > 1;
        if has_standby && !uses_first_spare && backends.len() > 2 {
            let what = "a single server with backups may be a database, so only the first backup is used: set \
                        spares = \"all\" for option allbackups";
            notes.rerouted(&section.location, what);
        }
        let has_one_writer = has_standby || role == Some(DatabaseRole::Primary);
        for check in backends.iter_mut().filter_map(|backend| backend.health.as_mut()) {
            if has_one_writer || check.on_failure.is_some() {
                check::add_pauses(check);
                notes.usual(&section.location, "inter");
            }
        }
        let has_spare = backends.iter().any(|backend| backend.spare.is_some());
        template.spares = (has_standby || has_spare && uses_first_spare).then_some(Spares::First);
        template.on_move = resets_spares(proxy, choice, notes).then_some(OnMove::Reset);
        if has_standby && template.on_move.is_none() {
            notes.changed(&section.location, definition::ONE_WRITER);
        }
        definition::set_backends(&mut template, backends);
        Ok(Pool { template, ports, notes: own_notes })
    }

    /// Returns the check of a server of the proxy with this index: its own, or that of the server which it tracks.
    fn check(
        &mut self,
        index: usize,
        vip: IpAddr,
        server: &Server<'_>,
        notes: &mut Notes,
    ) -> Result<Option<HealthDefinition>, Obstacle> {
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
        Ok(Some(HealthDefinition { port, on_failure: check::on_failure(server, notes), ..check }))
    }

    fn own_check(
        &mut self,
        index: usize,
        vip: IpAddr,
        server: &Server<'_>,
        notes: &mut Notes,
    ) -> Result<HealthDefinition, Obstacle> {
        let (section, proxy) = self.proxies.get(index);
        let probe = match self.probes.entry((index, vip.is_ipv4())) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => {
                let request_file = self.directory.join(format!("{}.request", section.name));
                new.insert(probe::read(&proxy.check, &request_file, notes)?)
            }
        };
        check::of_server(server, proxy, probe, notes)
    }
}

/// Fails if a server would take the clients of one that is left out. `unusable` has the positions of those in `servers`, each
/// with its reason.
fn require_order(
    servers: &[&Server<'_>],
    unusable: &[(usize, String)],
    choice: Choice,
    uses_first_spare: bool,
) -> Result<(), Obstacle> {
    // Servers of the same rank are equal.
    let rank = |position: usize| {
        let is_backup = servers[position].options.has("backup");
        let is_ordered = choice.has_one_server() || is_backup && uses_first_spare;
        (is_backup, if is_ordered { position } else { 0 })
    };
    let is_kept = |position: &usize| unusable.binary_search_by_key(position, |(lost, _)| *lost).is_err();
    let kept: BTreeSet<_> = (0..servers.len()).filter(is_kept).map(rank).collect();
    for (position, why) in unusable {
        if kept.range(rank(*position)..).next().is_some_and(|next| *next != rank(*position)) {
            let why = format!("a later server would take the place of this one: {why}");
            return Err(servers[*position].line.obstacle(why));
        }
    }
    Ok(())
}

/// Fails if HAProxy follows a server's name, which may then point to the primary of the day.
fn require_fixed_addresses(servers: &[&Server<'_>]) -> Result<(), Obstacle> {
    let is_followed = |server: &&&Server<'_>| {
        server.options.has("resolvers") && matches!(endpoint(server), Ok((Host::Name(_), _)))
    };
    servers.iter().find(is_followed).map_or(Ok(()), |server| {
        Err(server.line.obstacle(
            "DNS chooses its server, and Phalanx does not follow DNS: if the name keeps its address, write that in a copy",
        ))
    })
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
    if !choice.has_one_server() && with_option < regular.len() {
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
    resolver: &Resolver,
    notes: &mut Notes,
) -> Result<IpAddr, String> {
    let address = match host {
        Host::Address(address) => *address,
        Host::Name(name) => {
            let address = address_of_name(server, name, vip, resolver)?;
            notes.changed(&server.line.location, name.describe(address));
            address
        }
    };
    if address.is_ipv4() != vip.is_ipv4() {
        return Err("source NAT needs a server of the VIP's address family".to_owned());
    }
    Ok(address)
}

/// Returns the address by the first method of `init-addr` that gives one. With `resolvers`, DNS overrides them all.
fn address_of_name(
    server: &Server<'_>,
    name: &HostName,
    vip: IpAddr,
    resolver: &Resolver,
) -> Result<IpAddr, String> {
    let list = server.options.get("init-addr").map_or("libc", |set| set.value);
    // `last` stands for a state file.
    let mut methods = list.split(',').filter(|method| *method != "last");
    let fixed = |method| ipvs::parse_address(method).filter(|address| !address.is_unspecified());
    let first = methods.clone().next().filter(|_| !server.options.has("resolvers"));
    match first.filter(|method| *method != "libc") {
        Some(method) => fixed(method)
            .ok_or_else(|| "init-addr gives it no address, so HAProxy does not use it".to_owned()),
        None => resolver.address(name, Some(vip)).or_else(|why| methods.find_map(fixed).ok_or(why)),
    }
}
