//! Writes the services that HAProxy's sections have become.

use std::net::IpAddr;

use ipnet::IpNet;
use phalanx_config::{BytePattern, DatabaseRole, HttpMethod, printable};

use super::{Toml, duration, number};
use crate::files::MAX_BYTES;
use crate::haproxy::balance::Choice;
use crate::haproxy::check::Check;
use crate::haproxy::convert::{Clients, Service};
use crate::haproxy::probe::{Probe, Reply, Request};
use crate::ipvs::Ports;

/// Returns a service's sections. Of a service that is too large for a configuration, it returns only enough to show that.
pub(crate) fn service(service: &Service, source: IpNet, interface: Option<&String>) -> String {
    let pool = &service.pool;
    let mut out = Toml::default();
    out.section(&format!("# From {}\n[[service]]", printable(&service.location.to_string())));
    out.field("name", &*service.name);
    out.field("address", service.socket.ip().to_string());
    out.field("port", number(service.socket.port()));
    out.field("method", "snat");
    out.field("source", source.to_string());
    out.optional("interface", interface.cloned());
    let (key, prefixes) = match &service.clients {
        Clients::Allowed(prefixes) => ("allowed_sources", prefixes),
        Clients::Denied(prefixes) => ("denied_sources", prefixes),
    };
    if !prefixes.is_empty() {
        out.field(key, prefixes.iter().map(IpNet::to_string).collect::<Vec<_>>());
    }
    match pool.balance.choice {
        Choice::Hash | Choice::First | Choice::StickyFirst => {}
        Choice::LeastConnections => out.field("balance", "least_connections"),
        Choice::Client(timeout) => {
            out.field("affinity", "client");
            out.optional("affinity_timeout", timeout.map(duration));
        }
    }
    out.optional("slow_start", pool.balance.slow_start.map(duration));
    out.field("retries", pool.balance.retries);
    // HAProxy closes new connections while no server is up.
    out.optional("all_down", pool.backends.iter().any(|backend| backend.check.is_some()).then_some("refuse"));
    let has_spare = pool.backends.iter().any(|backend| backend.is_spare);
    out.optional("spares", (has_spare && pool.uses_first_spare).then_some("first"));
    out.optional("on_move", pool.resets_spares.then_some("reset"));
    out.optional("primary_only", (pool.role == Some(DatabaseRole::Primary)).then_some(true));
    out.optional("replicas_only", (pool.role == Some(DatabaseRole::Replica)).then_some(true));
    out.optional("may_be_empty", (pool.role == Some(DatabaseRole::Optional)).then_some(true));
    out.optional("log_connections", service.logs_connections.then_some(true));

    // A backend without a check would inherit the service's.
    let checks: Option<Vec<&Check>> = pool.backends.iter().map(|backend| backend.check.as_ref()).collect();
    let shared = checks.and_then(|checks| checks.first().copied());
    if let Some(check) = shared {
        out.section("[service.health]");
        health(&mut out, check, pool.balance.choice);
    }
    for backend in &pool.backends {
        out.section("[[service.backend]]");
        out.optional("name", backend.name.as_deref());
        out.field("address", backend.address.to_string());
        out.field("port", backend.port.behind(service.socket.port()));
        out.field("weight", backend.weight);
        out.optional("drain", backend.is_drained.then_some(true));
        out.optional("spare", backend.is_spare.then_some(true));
        if let Some(check) = backend.check.as_ref().filter(|check| Some(*check) != shared) {
            out.section("[service.backend.health]");
            health(&mut out, check, pool.balance.choice);
        }
        if out.0.len() > MAX_BYTES {
            break;
        }
    }
    out.0
}

/// Returns a service that passes these ports to the HAProxy on each member.
pub(crate) fn on_members(address: IpAddr, ports: Ports) -> String {
    let mut out = Toml::default();
    out.line("[[service]]");
    out.field("name", format!("haproxy-{ports}"));
    out.field("address", address.to_string());
    out.field("port", ports.single().map_or_else(|| ports.to_string().into(), number));
    out.field("backends", "members");
    match ports {
        Ports::Range(first, _) => out.line(&format!("health = {{ kind = \"tcp\", port = {first} }}")),
        _ => out.line("health = { kind = \"tcp\" }"),
    }
    out.0
}

fn health(out: &mut Toml, check: &Check, choice: Choice) {
    match &*check.probe {
        Probe::Tcp => out.field("kind", "tcp"),
        Probe::Exchange { send, expect } => {
            out.field("kind", "tcp");
            match send {
                None => {}
                Some(Request::File(file)) => out.field("send_file", &*file.path.to_string_lossy()),
                Some(Request::Plain(bytes)) => match std::str::from_utf8(bytes) {
                    Ok(text) if !text.contains('\0') => text_field(out, "send", text),
                    _ => out.field("send_hex", BytePattern::from(&bytes[..]).to_string()),
                },
            }
            match expect {
                Reply::Contains(text) => text_field(out, "expect", text),
                Reply::Begins(digits) => out.field("expect_hex", &**digits),
                Reply::Both { start, text } => {
                    text_field(out, "expect", text);
                    out.field("expect_hex", &**start);
                }
            }
        }
        Probe::Http(probe) => {
            out.field("kind", if check.tls { "https" } else { "http" });
            out.optional("method", (probe.method != HttpMethod::Get).then_some(probe.method.as_str()));
            out.field("path", &*probe.path);
            out.optional("host", probe.host.as_deref().or(check.sni.as_deref()));
            out.statuses(&probe.statuses);
            if let Some(text) = &probe.body {
                text_field(out, "expect_body", text);
            }
        }
        Probe::Mysql { user } => {
            out.field("kind", "mysql");
            out.field("user", &**user);
        }
        Probe::Postgres { user } => {
            out.field("kind", "postgres");
            out.field("user", &**user);
            // HAProxy names no database.
            out.field("database", "");
        }
    }
    out.optional("port", check.port.map(number));
    out.field("interval", duration(check.interval));
    out.optional(
        "retry_interval",
        (check.retry_interval != check.interval).then(|| duration(check.retry_interval)),
    );
    out.field("timeout", duration(check.timeout));
    if check.connect_timeout != check.timeout {
        out.field("connect_timeout", duration(check.connect_timeout));
    }
    out.field("rise", check.rise);
    out.field("fall", check.fall);
    out.optional("on_failure", check.ends_connections.then_some("reset"));
    out.optional("on_recovery", (choice == Choice::StickyFirst).then_some("manual"));
}

/// Writes a text on one line, even if it has line breaks.
fn text_field(out: &mut Toml, key: &str, text: &str) {
    let escape = |character: char| match character {
        '"' | '\\' | '\r' | '\n' | '\t' => character.escape_default().to_string(),
        ' '..='~' => character.to_string(),
        _ => format!("\\U{:08X}", u32::from(character)),
    };
    out.line(&format!("{key} = \"{}\"", text.chars().map(escape).collect::<String>()));
}
