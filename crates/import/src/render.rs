//! Writes the configuration as TOML.

use std::net::IpAddr;

use phalanx_config::{RunAs, ServiceDefinition, printable, printable_toml};
use toml::{Table, Value};

use crate::Options;
use crate::definition::duration;
use crate::floating::{Hook, Tracker};
use crate::notes::{At, Location};

/// The order of the fields of a service or a backend. Any other field comes first, because the subsections must be last.
const SERVICE_FIELDS: &str = "name sites address port protocol method source backends active priority preempt group takeover_delay \
    on_move interface gue_port gateway stateless allowed_sources denied_sources affinity affinity_prefix affinity_timeout \
    balance idle_timeout mss slow_start retries all_down spares primary_only replicas_only may_be_empty log_connections previous \
    previous_method weight drain spare health backend";

/// The order of the fields of a check.
const CHECK_FIELDS: &str = "kind method path host expect_status expect_body expect_md5 send send_hex send_file expect_reply \
    expect expect_hex expect_length query_name query_type target command user group database port interval retry_interval \
    timeout connect_timeout rise fall on_failure on_recovery";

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
    out.optional("site", options.site.clone());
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

/// Returns the sections of a service that comes from this line.
pub(crate) fn service(location: &Location, service: &ServiceDefinition) -> String {
    let mut fields = Table::try_from(service).expect("TOML can represent every field of a definition");
    if service.backends.is_some() {
        // A service on the members has a default method.
        fields.remove("method");
    }
    let mut out = Toml::from_line(location, "service");
    out.fields("service", fields, SERVICE_FIELDS);
    out.0
}

pub(crate) fn hook(At { value: hook, location }: &At<Hook>, address: IpAddr) -> String {
    let mut out = Toml::from_line(location, "hook");
    out.field("addresses", vec![address.to_string()]);
    out.optional("on_take", hook.on_take.clone());
    out.optional("on_release", hook.on_release.clone());
    out.user(hook.run_as.as_ref());
    // This is the longest timeout. keepalived has none.
    out.field("timeout", "24h");
    out.0
}

pub(crate) fn tracker(At { value: tracker, location }: &At<Tracker>, address: IpAddr) -> String {
    let mut out = Toml::from_line(location, "tracker");
    out.field("addresses", vec![address.to_string()]);
    out.field("weight", tracker.weight);
    out.field("command", tracker.program.command.clone());
    out.user(tracker.program.run_as.as_ref());
    out.field("interval", duration(tracker.interval));
    out.field("timeout", duration(tracker.timeout));
    out.field("rise", tracker.rise);
    out.field("fall", tracker.fall);
    out.0
}

#[derive(Default)]
struct Toml(String);

impl Toml {
    /// Begins an element of the array `name`, with a comment on its origin.
    fn from_line(location: &Location, name: &str) -> Self {
        Self(format!("\n# From {}\n[[{name}]]\n", printable(&location.to_string())))
    }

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

    fn user(&mut self, run_as: Option<&RunAs>) {
        self.optional("user", run_as.map(|run_as| &*run_as.user));
        self.optional("group", run_as.and_then(|run_as| run_as.group.as_deref()));
    }

    /// Writes the fields and the subsections of the section `path`.
    fn fields(&mut self, path: &str, fields: Table, order: &str) {
        let mut fields = Vec::from_iter(fields);
        fields.sort_by_cached_key(|(key, _)| order.split(' ').position(|known| known == key).unwrap_or(0));
        for (key, value) in fields {
            match value {
                Value::Table(check) if key == "health" => {
                    self.section(&format!("[{path}.health]"));
                    self.fields(path, check, CHECK_FIELDS);
                }
                Value::Array(backends) if key == "backend" => {
                    for backend in backends {
                        let Value::Table(backend) = backend else { continue };
                        self.section("[[service.backend]]");
                        self.fields("service.backend", backend, SERVICE_FIELDS);
                    }
                }
                Value::String(text) if text.contains('\n') => {
                    self.line(&format!("{key} = \"{}\"", on_one_line(&text)))
                }
                _ if key == "priority" => self.line(&format!("{key} = {value}    # this machine's")),
                _ => self.field(&key, value),
            }
        }
    }
}

/// Escapes a text for a basic string. The `toml` crate would spread a text with line breaks over several lines.
fn on_one_line(text: &str) -> String {
    let escape = |character: char| match character {
        '"' | '\\' | '\r' | '\n' | '\t' => character.escape_default().to_string(),
        ' '..='~' => character.to_string(),
        _ => format!("\\U{:08X}", u32::from(character)),
    };
    text.chars().map(escape).collect()
}
