//! Finds the backend that a frontend uses for one VIP and port, and the clients that reach it.

use super::Obstacle;
use super::address_set::AddressSet;
use super::keywords::PAYLOAD;
use super::proxies::Proxies;
use super::rules::Rules;
use super::sections::Kind;
use super::server::Setting;
use crate::notes::Notes;

pub(super) struct Route {
    /// The index of the proxy that has the servers.
    pub(super) backend: usize,
    pub(super) clients: AddressSet,
}

/// `rules` are those of the frontend with this index.
pub(super) fn find(
    index: usize,
    rules: &Rules<'_>,
    proxies: &Proxies<'_>,
    notes: &mut Notes,
) -> Result<Route, Obstacle> {
    let (section, frontend) = proxies.get(index);
    let mut remaining = AddressSet::constant(rules.socket.ip(), true);
    for phase in ["connection", "session", "content"] {
        remaining = remaining.intersection(&rules.admitted(phase, notes)?);
    }
    let named = |Setting { value, line }: Setting<'_>| {
        let why = if value.contains('%') {
            PAYLOAD
        } else {
            "the input lacks its backend: name all files that HAProxy reads"
        };
        proxies.backend(value).ok_or_else(|| line.obstacle(why))
    };
    let mut choices = Vec::new();
    for switch in &frontend.switches {
        let clients = remaining.intersection(&rules.matching(switch.line, notes)?);
        rules.spend(remaining.size() + clients.size(), switch.line)?;
        if !clients.is_empty() {
            remaining = remaining.without(&clients);
            choices.push((named(*switch)?, clients, &switch.line.location));
        }
    }
    match frontend.default_backend {
        _ if remaining.is_empty() => {}
        Some(default) => choices.push((named(default)?, remaining, &default.line.location)),
        None if section.kind == Kind::Listen => choices.push((index, remaining, &section.location)),
        None => {}
    }
    let mut found: Option<Route> = None;
    for (backend, clients, location) in choices {
        let proxy = proxies.get(backend).1;
        if let Some(obstacle) = proxy.obstacles.first() {
            return Err(obstacle.clone());
        }
        if proxy.is_disabled {
            return Err(location.with("its backend is disabled".to_owned()));
        }
        let clients = clients.intersection(&Rules { proxy, ..*rules }.admitted("content", notes)?);
        match &mut found {
            // HAProxy closes the connections that it gives to a backend without servers.
            _ if clients.is_empty() || proxy.servers.is_empty() => {}
            None => found = Some(Route { backend, clients }),
            Some(route) if route.backend == backend => route.clients = route.clients.union(&clients),
            Some(_) => {
                return Err(location.with("the client's address chooses among several backends".to_owned()));
            }
        }
        if let (Some(route), Some(switch)) = (&found, frontend.switches.first()) {
            rules.spend(route.clients.size(), switch.line)?;
        }
    }
    found.ok_or_else(|| section.location.with("no client reaches a server".to_owned()))
}
