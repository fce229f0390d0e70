//! Converts the addresses of machines that run the servers themselves to services on the members.
//!
//! VRRP moves a whole address, so each gets a TCP and a UDP service for all ports. The virtual server of a database pair
//! adds a service for its own port, with its check.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::time::Duration;

use phalanx_config::{
    Active, AllDown, BackendSource, CheckProtocol, CheckTarget, DatabaseRole, Environment, ForwardingMethod,
    HealthDefinition, OnMove, Priority, Protocol, RunAs, ServiceDefinition,
};

use crate::definition::{self, duration};
use crate::ipvs::{Director, Frontend, IpvsPorts, Program, VirtualServer};
use crate::notes::{At, ImportError, Location, Notes, Obstacle};
use crate::validate::Validator;
use crate::{Imported, Options, member, render, role};

/// The longest `timeout` of a check.
const MAX_TIMEOUT: Duration = Duration::from_secs(60);

/// The instances that move together: a sync group, or one instance.
pub(crate) struct Group {
    pub(crate) priority: u32,
    pub(crate) preempt: bool,
    pub(crate) takeover_delay: Duration,
    pub(crate) trackers: Vec<At<Tracker>>,
    pub(crate) hooks: Vec<At<Hook>>,
    pub(crate) instances: Vec<Instance>,
    /// A setting without a counterpart that may restrict the clients or choose the machine.
    pub(crate) obstacle: Option<Obstacle>,
}

pub(crate) struct Instance {
    pub(crate) addresses: Vec<At<IpAddr>>,
    pub(crate) trackers: Vec<At<Tracker>>,
    pub(crate) hooks: Vec<At<Hook>>,
}

/// A `vrrp_script`, or a script that stands for a tracked process or interface.
#[derive(Clone)]
pub(crate) struct Tracker {
    pub(crate) program: Program,
    /// The script only reads what all users can, so its user does not matter.
    pub(crate) suits_any_user: bool,
    pub(crate) interval: Duration,
    pub(crate) timeout: Duration,
    pub(crate) rise: u32,
    pub(crate) fall: u32,
    /// With 0, a failure gives the address up.
    pub(crate) weight: i32,
}

pub(crate) struct Hook {
    pub(crate) on_take: Option<Vec<String>>,
    pub(crate) on_release: Option<Vec<String>>,
    pub(crate) run_as: Option<RunAs>,
}

/// Returns true if the machines themselves are the servers. Only a loopback address shows that of a real server.
pub(crate) fn applies(director: &Director, options: &Options) -> bool {
    let is_local =
        |server: &VirtualServer| matches!(&server.real_servers[..], [only] if only.address.is_loopback());
    options.on_members || director.unusable == 0 && director.virtual_servers.iter().all(is_local)
}

/// Notes a director that may be one of a database pair.
pub(crate) fn note_possible_pair(director: &Director, notes: &mut Notes) {
    let has_one = |server: &VirtualServer| server.real_servers.len() == 1;
    if let Some(first) = director.virtual_servers.first()
        && !director.floating.is_empty()
        && director.virtual_servers.iter().all(has_one)
    {
        let what = "there is only one real server: if each director lists itself, import with --on-members";
        notes.review_traffic(&first.location, what);
    }
}

pub(crate) fn import(
    director: &Director,
    options: &Options,
    host: &dyn Environment,
    file: &Location,
    notes: &mut Notes,
) -> Result<Imported, ImportError> {
    if options.previous.is_some() {
        return Err(ImportError::of_options(
            "--previous does not apply where the members run the servers themselves",
        ));
    }
    if let Some(server) = director.virtual_servers.iter().find(|server| server.real_servers.len() != 1) {
        return Err(server
            .location
            .refuse("--on-members needs exactly one real server here, which is the machine itself"));
    }
    let vips: HashSet<IpAddr> = director.floating.iter().map(|floating| floating.address).collect();
    let member = member::settings_for(director, &[], &vips, options, host, notes)?;
    let interfaces = member::vip_interfaces(director, &member, host, notes);
    let mut output = Output {
        validator: Validator::new(render::header(&member, options), host),
        services_only: options.services_only,
        site: options.site.clone(),
        body: String::new(),
        keys: HashSet::new(),
        left_out: director.unusable,
        notes,
    };
    let own_ports = output.own_ports(director, &vips);
    for group in &director.groups {
        output.group(group, &own_ports, &interfaces);
    }
    let Output { validator, body, keys, left_out, notes, .. } = output;
    if keys.is_empty() {
        return Err(file.refuse(
            "no VRRP instance has an address that can be imported; the notes above give the reasons",
        ));
    }
    let what = "stop keepalived on a machine before you start its member, which takes the packets for the addresses \
                even without advertising them";
    notes.review_traffic(file, what);
    let what = "each address gets on_move = \"reset\", so a move ends its connections, as with keepalived: for a proxy, \
                write \"keep\" to keep them";
    notes.review(file, what);
    if member.is_alone && !options.services_only {
        let what = format!(
            "the only seed is this host ({}): name all machines with --seeds, or each takes the VIP",
            member.seeds[0]
        );
        notes.review_traffic(file, what);
    }
    let whole = validator.document(&body).map_err(|reason| file.refuse(reason))?;
    let toml = if options.services_only { body.trim_start().to_owned() } else { whole };
    Ok(Imported::new(toml, keys.len(), left_out, notes))
}

/// A port of a VIP that a virtual server has.
struct OwnPort {
    address: At<IpAddr>,
    protocol: Protocol,
    ports: IpvsPorts,
    check: Option<HealthDefinition>,
    /// Its check moves the VIP, so the VIP cannot be imported without it.
    obstacle: Option<Obstacle>,
}

struct Output<'a> {
    validator: Validator<'a>,
    services_only: bool,
    site: Option<String>,
    body: String,
    /// The services in `body`.
    keys: HashSet<(IpAddr, Protocol, IpvsPorts)>,
    left_out: usize,
    notes: &'a mut Notes,
}

impl Output<'_> {
    fn own_ports(&mut self, director: &Director, vips: &HashSet<IpAddr>) -> Vec<OwnPort> {
        let mut found = Vec::new();
        for server in &director.virtual_servers {
            let real = &server.real_servers[0];
            for At { value: frontend, location } in &server.frontends {
                let (address, port) = match *frontend {
                    Frontend::Socket(address, port) if vips.contains(&address) => (address, port),
                    _ => {
                        self.lose(location, "the virtual server", "no VRRP instance has its address");
                        continue;
                    }
                };
                if ![0, port].contains(&real.port) {
                    let what = format!("ports are not translated, so the server must listen on port {port}");
                    self.notes.review_traffic(&real.location, what);
                }
                let check = real.check.as_ref().map(|At { value: check, location }| {
                    let what =
                        "the check goes to this machine's server on the VIP, and the VIP moves when it fails";
                    self.notes.changed(location, what);
                    let mut check = check.settings.clone();
                    let port = check.port.or(Some(real.port).filter(|port| *port != 0)).or(Some(port));
                    check.port = port.filter(|_| check.kind != CheckProtocol::Script);
                    check.on_failure = check.on_failure.filter(|_| server.protocol == Protocol::Tcp);
                    check
                });
                let ports = if port == 0 { IpvsPorts::All } else { IpvsPorts::One(port) };
                // A real server on a loopback address does not show the machine's other addresses.
                let foreign_check = real.foreign_check(|other| {
                    other == address || other.is_loopback() || real.address.is_loopback()
                });
                found.push(OwnPort {
                    address: location.with(address),
                    protocol: server.protocol,
                    ports,
                    check,
                    obstacle: server.obstacle.clone().or_else(|| server.lost_check.clone()).or(foreign_check),
                });
            }
        }
        found
    }

    /// Adds all sections of a group, or none.
    fn group(&mut self, group: &Group, own_ports: &[OwnPort], interfaces: &HashMap<IpAddr, String>) {
        let length = self.body.len();
        let keys = self.keys.clone();
        let Err(obstacle) = self.try_group(group, own_ports, interfaces) else { return };
        self.body.truncate(length);
        self.keys = keys;
        for address in group.instances.iter().flat_map(|instance| &instance.addresses) {
            self.lose(&obstacle.location, &format!("address {}", address.value), &obstacle.value);
        }
    }

    fn try_group(
        &mut self,
        group: &Group,
        own_ports: &[OwnPort],
        interfaces: &HashMap<IpAddr, String>,
    ) -> Result<(), Obstacle> {
        group.obstacle.clone().map_or(Ok(()), Err)?;
        let all: Vec<IpAddr> =
            group.instances.iter().flat_map(|one| &one.addresses).map(|at| at.value).collect();
        // Unlike an instance's name, the lowest address is the same in the files of all machines.
        let leader = all.iter().copied().min().filter(|_| all.len() > 1);
        let mut first_of_group = None;
        for instance in &group.instances {
            let unweighted =
                group.trackers.iter().chain(&instance.trackers).filter(|one| one.value.weight == 0);
            let tracker = combined(unweighted.collect(), self.notes)?;
            let mut first = None;
            for address in &instance.addresses {
                let template = ServiceDefinition {
                    backends: Some(BackendSource::Members),
                    active: Some(Active::One),
                    priority: Some(Priority::Own(group.priority)),
                    preempt: (!group.preempt).then_some(false),
                    group: leader.map(|leader| format!("with-{leader}").replace(':', "_")),
                    takeover_delay: Some(duration(group.takeover_delay)),
                    on_move: Some(OnMove::Reset),
                    interface: interfaces.get(&address.value).cloned(),
                    // In VRRP's state FAULT, a machine gives the address up even if no other takes it.
                    all_down: tracker.as_ref().map(|_| AllDown::Withdraw),
                    health: tracker.as_ref().map(Tracker::as_check),
                    ..definition::template(address.value, ForwardingMethod::L2)
                };
                if self.address(&address.location, &template, own_ports)? {
                    first.get_or_insert(address.value);
                }
            }
            self.hooks(&instance.hooks, first)?;
            self.trackers(&instance.trackers, first)?;
            first_of_group = first_of_group.or(first);
        }
        self.hooks(&group.hooks, first_of_group)?;
        self.trackers(&group.trackers, first_of_group)
    }

    /// Adds the services of an address, and returns true if it has any.
    fn address(
        &mut self,
        location: &Location,
        template: &ServiceDefinition,
        own_ports: &[OwnPort],
    ) -> Result<bool, Obstacle> {
        let address = template.address;
        let problem = if self.keys.contains(&(address, Protocol::Tcp, IpvsPorts::All)) {
            Some("an earlier line has it".to_owned())
        } else {
            self.validator.document(&self.text(location, Protocol::Tcp, IpvsPorts::All, template)).err()
        };
        if let Some(why) = problem {
            self.lose(location, &format!("address {address}"), &why);
            return Ok(false);
        }
        for own in own_ports.iter().filter(|own| own.address.value == address) {
            own.obstacle.clone().map_or(Ok(()), Err)?;
            let location = &own.address.location;
            let mut template = template.clone();
            if own.check.is_some() {
                template.all_down = Some(AllDown::Refuse);
                template.health.clone_from(&own.check);
            }
            match self.validator.document(&self.text(location, own.protocol, own.ports, &template)) {
                Ok(_) => self.add(location, own.protocol, own.ports, &template),
                Err(why) if own.check.is_some() => {
                    return Err(location.with(format!("its virtual server: {why}")));
                }
                Err(why) => self.lose(location, "the virtual server", &why),
            }
        }
        self.add(location, Protocol::Tcp, IpvsPorts::All, template);
        self.add(location, Protocol::Udp, IpvsPorts::All, template);
        let what = "the address carries only TCP, UDP and ping, and is on lo on every member: a program or script that looks \
                    for it there cannot tell the active machine";
        self.notes.review(location, what);
        Ok(true)
    }

    /// Returns the sections of the service that `template` becomes for these packets.
    fn text(
        &self,
        location: &Location,
        protocol: Protocol,
        ports: IpvsPorts,
        template: &ServiceDefinition,
    ) -> String {
        let mut service = definition::for_ports(protocol, ports, template.clone());
        if service.health.as_ref().is_some_and(|check| selects_primary(check, ports)) {
            role::set(&mut service, Some(DatabaseRole::Primary));
        }
        definition::keep_to_site(&mut service, self.site.as_deref());
        render::service(location, &service)
    }

    fn add(
        &mut self,
        location: &Location,
        protocol: Protocol,
        ports: IpvsPorts,
        template: &ServiceDefinition,
    ) {
        if self.keys.insert((template.address, protocol, ports)) {
            let text = self.text(location, protocol, ports, template);
            self.body += &text;
            if self.services_only
                && template.health.as_ref().is_some_and(|check| check.kind == CheckProtocol::Script)
            {
                let what =
                    "`phalanx apply` refuses script checks, so put this service into the configuration file";
                self.notes.review(location, what);
            }
        }
    }

    /// keepalived runs a script once for all addresses of its block, so its hook follows only `first`.
    fn hooks(&mut self, hooks: &[At<Hook>], first: Option<IpAddr>) -> Result<(), Obstacle> {
        hooks.iter().try_for_each(|hook| {
            self.section(&hook.location, "hook", first.map(|address| render::hook(hook, address)))
        })
    }

    /// Adds the scripts that have a weight. The address `first` stands for its group.
    fn trackers(&mut self, trackers: &[At<Tracker>], first: Option<IpAddr>) -> Result<(), Obstacle> {
        for tracker in trackers.iter().filter(|tracker| tracker.value.weight != 0) {
            let text = first.map(|address| render::tracker(tracker, address));
            self.section(&tracker.location, "tracker", text)?;
        }
        Ok(())
    }

    fn section(&mut self, location: &Location, kind: &str, text: Option<String>) -> Result<(), Obstacle> {
        let Some(text) = text else {
            self.notes.lost(location, "the script", "none of its addresses is left");
            return Ok(());
        };
        self.validator.document(&text).map_err(|why| location.with(format!("its script: {why}")))?;
        self.body += &text;
        if self.services_only {
            self.notes.review(location, format!("only the configuration file can have a {kind}"));
        }
        Ok(())
    }

    fn lose(&mut self, location: &Location, what: &str, why: &str) {
        self.notes.lost(location, what, why);
        self.left_out += 1;
    }
}

impl Tracker {
    fn as_check(&self) -> HealthDefinition {
        HealthDefinition {
            // The script then runs once for all services.
            target: Some(CheckTarget::Backend),
            interval: Some(duration(self.interval)),
            timeout: Some(duration(self.timeout)),
            rise: Some(self.rise),
            fall: Some(self.fall),
            ..self.program.clone().into_check()
        }
    }
}

fn selects_primary(check: &HealthDefinition, ports: IpvsPorts) -> bool {
    role::of_checks([(check, ports.single())].into_iter()) == Some(DatabaseRole::Primary)
}

/// Returns one script that passes if all of `trackers` do.
fn combined(mut trackers: Vec<&At<Tracker>>, notes: &mut Notes) -> Result<Option<Tracker>, Obstacle> {
    trackers.sort_by_key(|tracker| tracker.value.suits_any_user);
    let Some(mut all) = trackers.first().map(|first| first.value.clone()) else { return Ok(None) };
    let fits = |tracker: &Tracker| tracker.suits_any_user || tracker.program.run_as == all.program.run_as;
    if let Some(other) = trackers.iter().find(|tracker| !fits(&tracker.value)) {
        let why = "an instance's scripts without a weight become one check, so they need the same user";
        return Err(other.location.with(why.to_owned()));
    }
    if !all.suits_any_user && (trackers.len() > 1 || !selects_primary(&all.as_check(), IpvsPorts::All)) {
        let what = "if the script passes only on a primary, set primary_only = true in its services, or the other machines \
                    count as problems and `phalanx wait --safe` never ends";
        notes.review(&trackers[0].location, what);
    }
    for At { value: other, location } in trackers[1..].iter().copied() {
        let what = "an instance's scripts become one check, with their shortest interval, lowest fall and highest rise";
        notes.changed(location, what);
        all.interval = all.interval.min(other.interval);
        all.timeout = (all.timeout + other.timeout).min(MAX_TIMEOUT);
        all.rise = all.rise.max(other.rise);
        all.fall = all.fall.min(other.fall);
    }
    if trackers.len() > 1 {
        let commands: Vec<String> =
            trackers.iter().map(|one| shell_words(&one.value.program.command)).collect();
        all.program.command = shell(commands.join(" && "));
    }
    Ok(Some(all))
}

/// Returns a command that has the shell run `script`.
pub(crate) fn shell(script: String) -> Vec<String> {
    vec!["/bin/sh".to_owned(), "-c".to_owned(), script]
}

/// Returns the text that a shell splits into exactly these words.
pub(crate) fn shell_words(words: &[String]) -> String {
    let quoted = words.iter().map(|word| {
        let is_plain = word.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/_-.:".contains(&byte));
        if is_plain && !word.is_empty() { word.clone() } else { format!("'{}'", word.replace('\'', r"'\''")) }
    });
    quoted.collect::<Vec<_>>().join(" ")
}
