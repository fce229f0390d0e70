//! Writes services on the members, hooks and trackers.

use std::net::IpAddr;

use phalanx_config::{Protocol, printable};

use super::{Toml, duration, number};
use crate::floating::{Health, Hook, Service, Tracker};
use crate::ipvs::{Check, Method, Probe};
use crate::notes::At;

pub(crate) fn service(service: &Service<'_>) -> String {
    let Service {
        address: At { value: address, location },
        protocol,
        ports,
        group,
        leader,
        interface,
        health,
    } = *service;
    let mut out = Toml::default();
    out.section(&format!("# From {}\n[[service]]", printable(&location.to_string())));
    out.field("name", format!("{}-{address}-{ports}", protocol.as_str()).replace(':', "_"));
    out.field("address", address.to_string());
    out.field("port", ports.single().map_or_else(|| ports.to_string().into(), number));
    out.optional("protocol", (protocol == Protocol::Udp).then_some("udp"));
    out.field("backends", "members");
    out.field("active", "one");
    out.line(&format!("priority = {}    # this machine's", group.priority));
    out.optional("preempt", (!group.preempt).then_some(false));
    out.optional("group", leader.map(|leader| format!("with-{leader}").replace(':', "_")));
    out.field("takeover_delay", duration(group.takeover_delay));
    out.optional("on_move", group.has_hooks().then_some("reset"));
    out.optional("interface", interface);
    match health {
        Some(Health::Tracker(tracker)) => {
            // In VRRP's state FAULT, a machine gives the address up even if no other takes it.
            out.field("all_down", "withdraw");
            out.section("[service.health]");
            out.field("kind", "script");
            // The script then runs once for all services.
            out.field("target", "backend");
            out.tracker(tracker);
        }
        Some(Health::RealServer(check)) => {
            out.field("all_down", "refuse");
            out.section("[service.health]");
            let port = check.port.filter(|_| !matches!(check.probe, Probe::Script(_)));
            out.check(&Check { port, ..check.clone() }, Method::DirectRouting);
        }
        None => {}
    }
    out.0
}

pub(crate) fn hook(hook: &At<Hook>, address: IpAddr) -> String {
    let mut out = Toml::default();
    out.section(&format!("# From {}\n[[hook]]", printable(&hook.location.to_string())));
    out.field("addresses", vec![address.to_string()]);
    out.optional("on_take", hook.value.on_take.clone());
    out.optional("on_release", hook.value.on_release.clone());
    out.user(hook.value.run_as.as_ref());
    // This is the longest timeout. keepalived has none.
    out.field("timeout", "24h");
    out.0
}

pub(crate) fn tracker(tracker: &At<Tracker>, address: IpAddr) -> String {
    let mut out = Toml::default();
    out.section(&format!("# From {}\n[[tracker]]", printable(&tracker.location.to_string())));
    out.field("addresses", vec![address.to_string()]);
    out.field("weight", tracker.value.weight);
    out.tracker(&tracker.value);
    out.0
}

impl Toml {
    fn tracker(&mut self, tracker: &Tracker) {
        self.program(&tracker.program);
        self.field("interval", duration(tracker.interval));
        self.field("timeout", duration(tracker.timeout));
        self.field("rise", tracker.rise);
        self.field("fall", tracker.fall);
    }
}
