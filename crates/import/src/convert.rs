//! Converts IPVS virtual servers to services.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::time::Duration;

use phalanx_config::{
    Affinity, Balance, CheckProtocol, CheckTarget, ForwardingMethod, GUE_PORT, HealthDefinition,
    MAX_AFFINITY_TIMEOUT, MAX_WEIGHT, Protocol, Spares, shown,
};

use crate::definition::{self, duration};
use crate::ipvs::{Check, Director, Frontend, IpvsPorts, Method, RealServer, VirtualServer};
use crate::limits::{self, MAX_CHECK_BYTES, MAX_ENTRIES, MAX_SERVICES};
use crate::notes::{At, ImportError, Location, Notes, Obstacle};
use crate::service::{Backend, Service};
use crate::{Options, gateway};

pub(crate) fn services(
    director: &Director,
    options: &Options,
    notes: &mut Notes,
) -> Result<Vec<Service>, ImportError> {
    let (mut services, mut entries, mut check_bytes) = (Vec::new(), 0, 0);
    let mut sockets = HashMap::new();
    let mut nat_backends = HashMap::new();
    for server in &director.virtual_servers {
        let frontends = frontends(server, options, notes);
        let obstacle = obstacle(server, &frontends.iter().map(|at| at.value.0).collect());
        for At { value: (address, ports), location } in frontends {
            entries += 1 + server.real_servers.len();
            let checks = server.real_servers.iter().filter_map(|real| real.check.as_ref());
            check_bytes += checks.map(|check| definition::size(&check.value.settings)).sum::<usize>();
            limits::check(services.len() + 1, MAX_SERVICES, "services", &location)?;
            limits::check(entries, MAX_ENTRIES, "services and backends", &location)?;
            limits::check(check_bytes, MAX_CHECK_BYTES, "bytes of health checks", &location)?;
            let key = (address, ports, server.protocol);
            if let Some(obstacle) = &obstacle {
                let what = format!("the virtual server of line {}", server.location.line);
                notes.lost(&obstacle.location, what, &obstacle.value);
                sockets.entry(key).or_insert(location);
                continue;
            }
            let mut service = service(server, location, address, ports, options.previous.is_some(), notes);
            let name = service.name();
            if let Some(first) = sockets.get(&key) {
                notes.lost(
                    &service.location,
                    format!("service {name}"),
                    format!("{first} already defines it"),
                );
                continue;
            }
            if service.is_nat() {
                if ports.single().is_none() {
                    let why = "NAT needs a single port, so write a service for each port";
                    notes.lost(&service.location, format!("service {name}"), why);
                    continue;
                }
                claim_nat_backends(&mut service, &mut nat_backends, notes);
                gateway::assign(&mut service, &director.floating, notes);
            }
            if let Err(why) = service.require_servers() {
                notes.lost(&service.location, format!("service {name}"), why);
                continue;
            }
            match (&options.previous, server.protocol) {
                (Some(_), Protocol::Udp) => notes.review_traffic(
                    &server.location,
                    "UDP has no takeover, so at the switch a client may move to another backend",
                ),
                (Some(previous), Protocol::Tcp) => {
                    service.settings.previous = Some(previous.address);
                    service.settings.previous_method = previous.method;
                }
                (None, _) => {}
            }
            note_ftp(&service, notes);
            sockets.insert(key, service.location.clone());
            services.push(service);
        }
    }
    Ok(services)
}

/// Returns the reason why a virtual server cannot be imported.
fn obstacle(server: &VirtualServer, vips: &HashSet<IpAddr>) -> Option<Obstacle> {
    let At { value: scheduler, location } = &server.scheduler;
    let in_use = server.real_servers.iter().filter(|real| !real.is_sorry_server && real.weight > 0);
    let choice = match scheduler.as_str() {
        _ if in_use.count() < 2 => None,
        "rr" | "wrr" | "sh" | "mh" | "fo" | "lc" | "wlc" | "sed" | "nq" | "twos" => None,
        "dh" | "lblc" | "lblcr" => Some("keeps a VIP on one server, which the input does not name"),
        "ovf" => Some("fills one server after another"),
        _ => Some("is unknown to the import"),
    };
    let of_scheduler = choice.map(|choice| {
        location.with(format!(
            "scheduler {} {choice}: in a copy, write fo for a primary with spares, or wrr for equal servers",
            shown(scheduler)
        ))
    });
    let of_check =
        server.real_servers.iter().find_map(|real| real.foreign_check(|address| vips.contains(&address)));
    let of_order = server.lost_check.clone().filter(|_| has_order(server));
    server.obstacle.clone().or(of_scheduler).or(of_check).or(of_order)
}

/// Returns true if one server takes over from another.
fn has_order(server: &VirtualServer) -> bool {
    let reals = &server.real_servers;
    reals.len() > 1 && (server.scheduler.value == "fo" || reals.iter().any(|real| real.is_sorry_server))
}

/// Removes each service for several ports that would get the packets of a virtual server that is left out.
pub(crate) fn remove_catch_alls(
    services: &mut Vec<Service>,
    director: &Director,
    options: &Options,
    notes: &mut Notes,
) {
    let imported: HashSet<_> =
        services.iter().map(|one| (one.settings.address, one.protocol(), one.ports)).collect();
    let mut missing: HashMap<_, Vec<IpvsPorts>> = HashMap::new();
    for server in &director.virtual_servers {
        for At { value: (address, ports), .. } in frontends(server, options, &mut Notes::default()) {
            if !imported.contains(&(address, server.protocol, ports)) {
                missing.entry((address, server.protocol)).or_default().push(ports);
            }
        }
    }
    services.retain(|service| {
        let is_covered = |ports: &&IpvsPorts| match **ports {
            IpvsPorts::One(first) | IpvsPorts::Range(first, _) => {
                service.ports.single().is_none() && service.ports.contains(first)
            }
            IpvsPorts::All => false,
        };
        let of_vip = missing.get(&(service.settings.address, service.protocol()));
        let covered = of_vip.and_then(|all| all.iter().find(is_covered));
        if let Some(ports) = covered {
            let why = format!(
                "its servers would get the clients of port {ports}, whose virtual server is left out"
            );
            notes.lost(&service.location, format!("service {}", service.name()), why);
        }
        covered.is_none()
    });
}

/// Returns the number of services that there would be if nothing were left out.
pub(crate) fn expected(director: &Director, options: &Options) -> usize {
    let count = |frontend: &At<Frontend>| match frontend.value {
        Frontend::Socket(..) => 1,
        Frontend::Mark(mark) => options.marks.iter().filter(|marked| marked.mark == mark).count().max(1),
    };
    director.unusable
        + director.virtual_servers.iter().flat_map(|server| &server.frontends).map(count).sum::<usize>()
}

/// Returns the VIPs and ports of a virtual server.
fn frontends(server: &VirtualServer, options: &Options, notes: &mut Notes) -> Vec<At<(IpAddr, IpvsPorts)>> {
    let mut out = Vec::new();
    for At { value, location } in &server.frontends {
        let at = |address, ports| At { value: (address, ports), location: location.clone() };
        match *value {
            Frontend::Socket(address, 0) => out.push(at(address, IpvsPorts::All)),
            Frontend::Socket(address, port) => out.push(at(address, IpvsPorts::One(port))),
            Frontend::Mark(mark) => {
                let before = out.len();
                let marked = options.marks.iter().filter(|marked| marked.mark == mark);
                out.extend(marked.map(|marked| at(marked.address, marked.ports)));
                if out.len() == before {
                    let why = format!(
                        "only the firewall's rules say which packets have this mark, so name them with --fwmark \
                         {mark}=VIP:PORT"
                    );
                    notes.lost(location, format!("fwmark {mark}"), why);
                } else {
                    let protocol = server.protocol.as_str();
                    notes.rerouted(
                        location,
                        format!(
                            "fwmark {mark} becomes a {protocol} service for each --fwmark, while IPVS balances every \
                             protocol that has the mark"
                        ),
                    );
                }
            }
        }
    }
    out
}

fn service(
    server: &VirtualServer,
    location: Location,
    address: IpAddr,
    ports: IpvsPorts,
    has_takeover: bool,
    notes: &mut Notes,
) -> Service {
    let first = server.real_servers.iter().min_by_key(|real| real.is_sorry_server);
    let method = first.map_or(Method::DirectRouting, |real| real.method);
    let (forwarding, gue_port) = match method {
        Method::DirectRouting => (ForwardingMethod::L2, None),
        Method::Nat => (ForwardingMethod::Nat, None),
        Method::IpIp => (ForwardingMethod::Ipip, None),
        Method::Gue(port) => (ForwardingMethod::Gue, Some(port)),
    };
    let mut settings =
        definition::for_ports(server.protocol, ports, definition::template(address, forwarding));
    settings.gue_port = gue_port.filter(|port| *port != GUE_PORT);
    settings.idle_timeout = server.idle_timeout.as_ref().map(|at| duration(at.value));
    let listed = server.real_servers.iter().filter(|real| !real.is_sorry_server).count();
    let required_servers =
        if server.scheduler.value == "fo" { listed + server.lost_real_servers } else { listed.min(1) };
    let mut service = Service {
        location,
        ports,
        settings,
        affinity_prefix_line: None,
        idle_timeout_line: server.idle_timeout.as_ref().map(|at| at.location.clone()),
        gateway_line: None,
        is_gateway_guessed: false,
        backends: Vec::new(),
        has_order: has_order(server),
        required_servers,
    };
    let mut seen = HashSet::new();
    for real in &server.real_servers {
        let what = format!("backend {}", real.address);
        if real.method != method {
            notes.lost_server(
                &real.location,
                what,
                "its forwarding method differs from that of the first backend",
            );
            continue;
        }
        let backend = backend(real, &service, notes);
        if seen.insert((backend.address, backend.port)) {
            service.backends.push(backend);
        } else {
            notes.lost_server(&real.location, what, "the service already has it");
        }
    }
    if listed == 0 {
        notes.review_traffic(
            &server.location,
            "there are no real servers, so add backends and set the method",
        );
    }
    if server.protocol == Protocol::Udp && server.idle_timeout.is_none() && server.one_packet.is_none() {
        // IPVS's default is not copied, because a DNS service would need five times the flow records.
        let why = "flows expire after 1 minute instead of 5, and then keep their backend unless the backends change";
        notes.harmless(&server.location, "UDP", why);
    }
    persist(server, &mut service, notes);
    schedule(server, &mut service, has_takeover, notes);
    schedule_each_packet(server, &mut service, notes);
    scale_weights(&mut service, notes);
    let regular = service.backends.iter().filter(|backend| !backend.is_spare).count();
    if server.protocol == Protocol::Tcp && regular == 1 && service.backends.len() > 1 {
        notes.changed(&server.location, definition::ONE_WRITER);
    } else if let Some(sorry) = service.backends.iter().find(|backend| backend.is_sorry_server)
        && server.protocol == Protocol::Tcp
    {
        let what =
            "the sorry server becomes a spare, which keeps its connections when a regular backend returns";
        notes.changed(&sorry.location, what);
    }
    service
}

fn backend(real: &RealServer, service: &Service, notes: &mut Notes) -> Backend {
    let own_port = Some(real.port).filter(|port| *port != 0).or(service.ports.single());
    let port = own_port.filter(|_| service.is_nat());
    if !service.is_nat() && own_port != service.ports.single() {
        let what = format!(
            "port {} is used only for health checks: without NAT, packets keep their port, as they do in IPVS",
            real.port
        );
        notes.changed(&real.location, what);
    }
    let check = real.check.clone().map(|At { value: Check { address, mut settings }, location }| {
        let other = address.filter(|address| *address != real.address);
        let goes_to_vip = other == Some(service.settings.address) && !service.is_nat();
        if let Some(other) = other.filter(|_| !goes_to_vip) {
            notes.rerouted(&location, format!("the check goes to {} instead of {other}", real.address));
        }
        if !goes_to_vip && !service.is_nat() && settings.kind != CheckProtocol::Script {
            settings.target = Some(CheckTarget::Backend);
        }
        if settings.kind == CheckProtocol::Dns && service.protocol() == Protocol::Tcp {
            notes.changed(&location, "the DNS query uses TCP, as the service does");
        }
        match (service.protocol(), settings.on_failure) {
            (Protocol::Tcp, Some(_)) => notes.changed(
                &location,
                "a backend that fails has its connections reset, where IPVS by default drops their packets until it \
                 returns: remove on_failure to keep them",
            ),
            (Protocol::Udp, None) => {
                notes.changed(&location, "UDP flows leave a backend that fails, in spite of inhibit_on_failure");
            }
            (Protocol::Udp, Some(_)) => settings.on_failure = None,
            (Protocol::Tcp, None) => {}
        }
        // A check by another protocol than the service's has no default port.
        let default = port.or(service.ports.single()).filter(|_| has_protocol(&settings, service.protocol()));
        settings.port = settings.port.or(own_port).filter(|port| Some(*port) != default);
        At { value: settings, location }
    });
    Backend {
        location: real.location.clone(),
        address: real.address,
        port,
        weight: real.weight,
        is_spare: real.is_sorry_server,
        is_sorry_server: real.is_sorry_server,
        check,
    }
}

/// Returns true if a check uses this protocol. A DNS check takes the service's, and a script has none of its own.
fn has_protocol(check: &HealthDefinition, protocol: Protocol) -> bool {
    match check.kind {
        CheckProtocol::Dns | CheckProtocol::Script => true,
        CheckProtocol::Udp => protocol == Protocol::Udp,
        _ => protocol == Protocol::Tcp,
    }
}

/// Returns why the service cannot balance by least connections, if it cannot.
fn obstacle_to_counting(service: &Service, has_takeover: bool) -> Option<&'static str> {
    if service.protocol() == Protocol::Udp {
        Some("least connections needs TCP")
    } else if service.settings.affinity.is_some() {
        Some("least connections does not work with persistence")
    } else if has_takeover {
        Some(
            "least connections does not work during a takeover: add balance = \"least_connections\" when you remove previous",
        )
    } else {
        None
    }
}

/// Approximates the scheduler with weights, spares, affinity and least connections.
fn schedule(server: &VirtualServer, service: &mut Service, has_takeover: bool, notes: &mut Notes) {
    let At { value: name, location } = &server.scheduler;
    if name == "fo" {
        return fail_over(service, location, notes);
    }
    let obstacle = obstacle_to_counting(service, has_takeover);
    let mut regular: Vec<&mut Backend> =
        service.backends.iter_mut().filter(|backend| !backend.is_spare && backend.weight > 0).collect();
    let highest = regular.iter().map(|backend| backend.weight).max().unwrap_or_default();
    let has_choice = regular.len() > 1;
    regular.retain(|backend| backend.weight != highest);
    let ignores_weights = ["rr", "lc"].contains(&name.as_str()) && !regular.is_empty();
    if ignores_weights {
        regular.iter_mut().for_each(|backend| backend.weight = highest);
    }
    let hashing = if ignores_weights { "hashing with equal weights" } else { "weighted hashing" };
    let becomes = |counterpart: &str| format!("scheduler {} becomes {counterpart}", shown(name));
    let mut note: fn(&mut Notes, &Location, String) = Notes::changed;
    let difference = match name.as_str() {
        "sh" | "mh" if !server.hashes_port => {
            service.settings.affinity = Some(Affinity::Client);
            note = Notes::rerouted;
            Some(becomes("client affinity, whose hash may give a client another backend than IPVS did"))
        }
        "lc" | "wlc" | "sed" | "nq" | "twos" => match obstacle {
            Some(why) => Some(becomes(&format!("{hashing}, because {why}"))),
            None => {
                service.settings.balance = Some(Balance::LeastConnections);
                let why = "a new connection goes to the backend with the fewest for its weight";
                return notes.harmless(location, becomes("least connections"), why);
            }
        },
        _ => None,
    };
    match difference.filter(|_| has_choice) {
        Some(what) => note(notes, location, what),
        None => {
            notes.harmless(location, becomes(hashing), "the backends keep their shares of the connections")
        }
    }
}

/// Converts the scheduler `fo`, which gives all connections to the usable server with the highest weight.
fn fail_over(service: &mut Service, location: &Location, notes: &mut Notes) {
    // Among equal weights, the server that was added last wins (`ip_vs_fo_schedule`, and `list_add_rcu` in ip_vs_ctl.c).
    service.backends.reverse();
    service.backends.sort_by_key(|backend| (backend.is_sorry_server, Reverse(backend.weight)));
    let [first, second, ..] = &service.backends[..] else { return };
    if first.weight == second.weight && !second.is_sorry_server {
        let what = "of the servers with the highest weight, IPVS uses the one that was added last, and members the last \
                    in the input: raise the weight of the one that has the connections now, and import again";
        notes.review_traffic(location, what);
    }
    service.backends[1..].iter_mut().for_each(|backend| backend.is_spare = true);
    service.settings.spares = Some(Spares::First);
    notes.changed(
        location,
        "scheduler fo becomes one regular backend, and spares in the order of their weights",
    );
}

fn persist(server: &VirtualServer, service: &mut Service, notes: &mut Notes) {
    if let Some(At { value: seconds @ 1.., location }) = &server.persistence {
        service.settings.affinity = Some(Affinity::Client);
        let timeout = Duration::from_secs((*seconds).into());
        let is_stateless = server.one_packet.is_some() && service.protocol() == Protocol::Udp;
        service.settings.affinity_timeout =
            (!is_stateless).then(|| duration(timeout.min(MAX_AFFINITY_TIMEOUT)));
        if is_stateless {
            let what = "persistence becomes client affinity without a timeout, because a stateless service remembers no \
                        client: a change of the backends moves some";
            notes.changed(location, what);
        } else if timeout > MAX_AFFINITY_TIMEOUT {
            notes
                .changed(location, format!("the persistence timeout of {seconds} s is shortened to one day"));
        } else {
            let why = "a client keeps its backend for the same time, and a hash of its address chooses the first one";
            notes.harmless(location, "persistence becomes client affinity with a timeout", why);
        }
        let whole_address = if service.settings.address.is_ipv4() { 32 } else { 128 };
        if let Some(prefix) = server.granularity.clone().filter(|prefix| prefix.value != whole_address) {
            service.settings.affinity_prefix = Some(prefix.value);
            service.affinity_prefix_line = Some(prefix.location);
        }
    } else if let Some(granularity) = &server.granularity {
        notes.left_out(&granularity.location, "the persistence granularity", "persistence is off");
    }
}

fn schedule_each_packet(server: &VirtualServer, service: &mut Service, notes: &mut Notes) {
    let Some(location) = &server.one_packet else { return };
    if service.protocol() != Protocol::Udp {
        return notes.left_out(location, "one-packet scheduling", "IPVS applies it only to UDP");
    }
    service.settings.stateless = Some(true);
    if service.settings.affinity.is_none() {
        let what = "one-packet scheduling becomes a stateless service, which hashes each datagram, so all datagrams from one \
                    client port reach the same backend";
        notes.rerouted(location, what);
    }
}

fn scale_weights(service: &mut Service, notes: &mut Notes) {
    let highest = service.backends.iter().map(|backend| backend.weight).max().unwrap_or_default();
    if highest > MAX_WEIGHT {
        for backend in &mut service.backends {
            let scaled = (u64::from(backend.weight) * u64::from(MAX_WEIGHT)).div_ceil(u64::from(highest));
            backend.weight = u32::try_from(scaled).unwrap_or(MAX_WEIGHT);
        }
        notes.changed(&service.location, format!("the weights are scaled down to at most {MAX_WEIGHT}"));
    }
}

/// IPVS gives an FTP service the connections to the VIP's data ports (`ip_vs_service_find`), and with NAT translates the
/// addresses in the control connection (`ip_vs_ftp`).
fn note_ftp(service: &Service, notes: &mut Notes) {
    const FTP_PORT: u16 = 21;
    if service.protocol() != Protocol::Tcp || service.ports.single() != Some(FTP_PORT) {
        return;
    }
    let what = if service.is_nat() {
        "FTP's data connections are not translated, as they are by IPVS's ip_vs_ftp, so transfers fail: use another \
         method than NAT, and add a service for the passive ports"
    } else {
        "FTP's passive ports do not belong to the service on port 21, as they do in IPVS: they need a service of \
         their own, and both need client affinity"
    };
    notes.review_traffic(&service.location, what);
}

/// Removes the backends that an earlier NAT service has. A reply's source must identify its service.
fn claim_nat_backends(
    service: &mut Service,
    owners: &mut HashMap<(IpAddr, Option<u16>, Protocol), String>,
    notes: &mut Notes,
) {
    let (name, protocol) = (service.name(), service.protocol());
    service.backends.retain(|backend| {
        let owner = owners.entry((backend.address, backend.port, protocol)).or_insert_with(|| name.clone());
        if *owner != name {
            let why = format!(
                "with NAT, an address and port can belong to only one service, here {owner}, so let the backend listen \
                 on a second port"
            );
            notes.lost_server(&backend.location, format!("backend {} of service {name}", backend.address), why);
        }
        *owner == name
    });
}
