//! Writes the configuration as TOML.

use std::collections::HashMap;
use std::time::Duration;

use phalanx_config::{GUE_PORT, Protocol, RunAs, printable, printable_toml};
use toml::Value;

use crate::Options;
use crate::ipvs::{Check, HttpProbe, Method, Probe, Program, UdpProbe};
use crate::service::{Backend, Service};

pub(crate) mod floating;
pub(crate) mod haproxy;

/// The settings of the `[member]` and `[forwarder]` sections.
#[derive(Clone)]
pub(crate) struct Member {
    pub(crate) seeds: Vec<String>,
    /// True if the only seed is this host, for lack of a better one.
    pub(crate) is_alone: bool,
    pub(crate) answer_arp: bool,
    pub(crate) route_table: Option<u32>,
    /// Empty for the default.
    pub(crate) interfaces: Vec<String>,
}

/// Returns the sections in front of the services.
pub(crate) fn header(member: &Member, options: &Options) -> String {
    let mut out = Toml::default();
    out.line(
        "# Written by `phalanx import`. All members can use this file and the same key. Both are secret.",
    );
    out.section("[member]");
    out.field("seeds", member.seeds.clone());
    out.optional("answer_arp", member.answer_arp.then_some(true));
    out.optional("route_table", member.route_table);
    out.line("# A dry start: the members check the backends, but attract no traffic until this is true.");
    out.field("advertise", false);
    out.section("[cluster]");
    out.field("name", &*options.name);
    out.field("key_file", &*options.key_file.to_string_lossy());
    out.field("hash_seed", &*options.hash_seed);
    if !member.interfaces.is_empty() {
        out.section("[forwarder]");
        out.field("interfaces", member.interfaces.clone());
    }
    out.0
}

/// Returns a service's sections.
pub(crate) fn service(service: &Service) -> String {
    let mut out = Toml::default();
    out.section(&format!("# From {}\n[[service]]", printable(&service.location.to_string())));
    out.field("name", service.name());
    out.field("address", service.address.to_string());
    out.field("port", service.ports.single().map_or_else(|| service.ports.to_string().into(), number));
    out.optional("protocol", (service.protocol == Protocol::Udp).then_some("udp"));
    let (method, gue_port) = match service.method {
        Method::DirectRouting => ("l2", None),
        Method::Nat => ("nat", None),
        Method::IpIp => ("ipip", None),
        Method::Gue(port) => ("gue", Some(port)),
    };
    out.field("method", method);
    out.optional("interface", service.interface.as_deref());
    out.optional("gue_port", gue_port.filter(|port| *port != GUE_PORT).map(number));
    out.optional("gateway", service.gateway.as_ref().map(|at| at.value.to_string()));
    out.optional("stateless", service.is_stateless.then_some(true));
    out.optional("affinity", service.has_affinity.then_some("client"));
    out.optional("affinity_prefix", service.affinity_prefix.as_ref().map(|at| at.value));
    out.optional("affinity_timeout", service.affinity_timeout.map(duration));
    out.optional("balance", service.has_least_connections.then_some("least_connections"));
    out.optional("idle_timeout", service.idle_timeout.as_ref().map(|at| duration(at.value)));
    // IPVS rejects new connections while a service has no usable real server.
    let is_checked = service.backends.iter().any(|backend| backend.check.is_some());
    out.optional("all_down", is_checked.then_some("refuse"));
    if let Some(previous) = &service.previous {
        out.field("previous", previous.address.to_string());
        out.optional("previous_method", previous.method.as_deref());
    }

    let shared = shared_check(&service.backends);
    if let Some(check) = shared {
        out.section("[service.health]");
        out.check(check, service.method);
    }
    // The reader takes a service whose weights are all 0 for a mistake, unless the backends are drained.
    let is_drained = service.backends.iter().all(|backend| backend.weight == 0);
    for backend in &service.backends {
        out.section("[[service.backend]]");
        out.field("address", backend.address.to_string());
        out.optional("port", backend.port.map(number));
        out.field("weight", backend.weight);
        out.optional("drain", is_drained.then_some(true));
        out.optional("spare", backend.is_spare.then_some(true));
        if let Some(check) = check_of(backend).filter(|check| Some(*check) != shared) {
            out.section("[service.backend.health]");
            out.check(check, service.method);
        }
    }
    out.0
}

fn check_of(backend: &Backend) -> Option<&Check> {
    backend.check.as_ref().map(|at| &at.value)
}

/// Returns the most common check, unless a backend has none: it would inherit the service's.
fn shared_check(backends: &[Backend]) -> Option<&Check> {
    let checks: Vec<&Check> = backends.iter().map(check_of).collect::<Option<_>>()?;
    let mut counts: HashMap<&Check, usize> = HashMap::new();
    for check in &checks {
        *counts.entry(check).or_default() += 1;
    }
    checks.into_iter().rev().max_by_key(|check| counts[check])
}

fn number(value: u16) -> Value {
    u32::from(value).into()
}

fn duration(value: Duration) -> String {
    humantime::format_duration(value).to_string()
}

#[derive(Default)]
struct Toml(String);

impl Toml {
    fn line(&mut self, line: &str) {
        self.0.extend([line, "\n"]);
    }

    fn section(&mut self, header: &str) {
        self.0.extend(["\n", header, "\n"]);
    }

    fn field(&mut self, key: &str, value: impl Into<Value>) {
        self.line(&printable_toml(&format!("{key} = {}", value.into())));
    }

    fn optional(&mut self, key: &str, value: Option<impl Into<Value>>) {
        if let Some(value) = value {
            self.field(key, value);
        }
    }

    fn check(&mut self, check: &Check, method: Method) {
        match &check.probe {
            Probe::Tcp => self.field("kind", "tcp"),
            Probe::Smtp => {
                self.field("kind", "tcp");
                self.field("expect", "220 ");
            }
            Probe::Udp(probe) => self.udp(probe),
            Probe::Http(probe) => self.http(probe),
            Probe::Dns { name, record_type } => {
                self.field("kind", "dns");
                self.optional("query_name", name.as_deref());
                self.optional("query_type", record_type.as_deref());
            }
            Probe::Script(program) => {
                self.field("kind", "script");
                self.program(program);
            }
        }
        let has_target = method != Method::Nat && !matches!(check.probe, Probe::Script(_));
        self.optional("target", (has_target && check.address.is_none()).then_some("backend"));
        self.optional("port", check.port.map(number));
        self.field("interval", duration(check.interval));
        let retry_interval = Some(check.retry_interval).filter(|time| *time != check.interval);
        self.optional("retry_interval", retry_interval.map(duration));
        self.field("timeout", duration(check.timeout));
        // keepalived restores a real server after one success.
        self.field("rise", 1);
        self.field("fall", check.fall);
        self.optional("on_failure", check.ends_connections.then_some("reset"));
    }

    fn program(&mut self, program: &Program) {
        self.field("command", program.command.clone());
        self.user(program.run_as.as_ref());
    }

    fn user(&mut self, run_as: Option<&RunAs>) {
        self.optional("user", run_as.map(|run_as| &*run_as.user));
        self.optional("group", run_as.and_then(|run_as| run_as.group.as_deref()));
    }

    fn udp(&mut self, probe: &UdpProbe) {
        self.field("kind", "udp");
        match &probe.payload {
            Some(payload) => self.field("send_hex", &**payload),
            // Some servers take an empty datagram for an error, and keepalived sends none.
            None => self.field("send", "health check"),
        }
        self.optional("expect_reply", (probe.needs_reply && probe.start.is_none()).then_some(true));
        self.optional("expect_hex", probe.start.as_deref());
        self.optional("expect_length", probe.length.map(|(least, most)| format!("{least}-{most}")));
    }

    fn http(&mut self, probe: &HttpProbe) {
        self.field("kind", if probe.tls { "https" } else { "http" });
        self.field("path", &*probe.path);
        self.optional("host", probe.host.as_deref());
        self.statuses(&probe.statuses);
        self.optional("expect_body", probe.body.as_deref());
        self.optional("expect_md5", probe.md5.as_deref());
    }

    fn statuses(&mut self, statuses: &[(u16, u16)]) {
        let range = |&(first, last): &(u16, u16)| -> Value {
            if first == last { number(first) } else { format!("{first}-{last}").into() }
        };
        match statuses {
            [only] => self.field("expect_status", range(only)),
            several => self.field("expect_status", several.iter().map(range).collect::<Vec<_>>()),
        }
    }
}
