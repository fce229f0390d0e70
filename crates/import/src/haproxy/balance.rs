//! Converts the settings that choose a server: `balance`, `stick`, `slowstart` and `retries`.

use std::collections::HashSet;
use std::time::Duration;

use phalanx_config::{Affinity, Balance, MAX_AFFINITY_TIMEOUT, ServiceDefinition};

use super::keywords::PAYLOAD;
use super::proxy::Proxy;
use super::sections::Line;
use super::server::Server;
use super::{Obstacle, values};
use crate::definition::duration;
use crate::notes::{Location, Notes};

/// HAProxy's default of `retries`.
const RETRIES: u32 = 3;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Choice {
    Hash,
    LeastConnections,
    /// The first usable server takes all connections.
    First,
    /// Like [`Self::First`], but a server that has failed does not take the connections back.
    StickyFirst,
    /// Client affinity, with its timeout.
    Client(Option<Duration>),
}

impl Choice {
    /// Returns true if one server takes all connections, and the others are spares.
    pub(super) const fn has_one_server(self) -> bool {
        matches!(self, Self::First | Self::StickyFirst)
    }
}

/// Writes the settings to `service`, except those of the spares.
pub(super) fn read(
    proxy: &Proxy<'_>,
    section: &Location,
    service: &mut ServiceDefinition,
    notes: &mut Notes,
) -> Result<Choice, Obstacle> {
    let location = proxy.balance.map_or(section, |line| &line.location);
    let mut choice = proxy.balance.map_or(Ok(Choice::Hash), |line| algorithm(line, proxy))?;
    if let Some(sticky) = stickiness(proxy, notes)? {
        match choice {
            _ if sticky.has_one_server() => {}
            Choice::First => {
                return Err(location.with("it combines balance first with a stick table".to_owned()));
            }
            Choice::LeastConnections => {
                notes.rerouted(
                    location,
                    "a hash chooses a client's first backend, because affinity excludes least connections",
                );
            }
            _ => {}
        }
        choice = sticky;
    }
    match choice {
        Choice::Hash => notes.usual(location, "balance roundrobin"),
        Choice::First => notes
            .changed(location, "all servers but the first become spares, which are used in HAProxy's order"),
        Choice::Client(timeout) => {
            service.affinity = Some(Affinity::Client);
            service.affinity_timeout = timeout.map(duration);
            notes.rerouted(location, "client affinity may give a client another backend than HAProxy did")
        }
        Choice::StickyFirst => {
            let what = "the stick rule becomes a primary with spares and on_recovery = \"stay\": members begin with the \
                        first server, so put the one that HAProxy uses now (see `show table`) first";
            notes.review_traffic(proxy.sticks.first().map_or(location, |line| &line.location), what);
        }
        Choice::LeastConnections => service.balance = Some(Balance::LeastConnections),
    }
    service.slow_start = slow_start(proxy, choice, notes)?.map(duration);
    service.retries = Some(retries(proxy, choice, section, notes)?);
    Ok(choice)
}

/// Returns the servers as `balance first` uses them: by id, with the backups last.
pub(super) fn in_order_of_use<'a, 'b>(proxy: &'a Proxy<'b>) -> Result<Vec<&'a Server<'b>>, Obstacle> {
    let explicit = |server: &Server<'_>| {
        server.options.get("id").map(|set| values::number(set.value, set.line)).transpose()
    };
    let ids: Vec<Option<u32>> = proxy.servers.iter().map(explicit).collect::<Result<_, _>>()?;
    let used: HashSet<u32> = ids.iter().flatten().copied().collect();
    let mut servers = Vec::new();
    // `check_config_validity` in src/cfgparse.c numbers the servers that have no id.
    let mut next = 1;
    for (server, id) in proxy.servers.iter().zip(ids) {
        while id.is_none() && used.contains(&next) {
            next += 1;
        }
        let is_backup = server.options.has("backup");
        // Without `option allbackups`, the order of the backups' lines decides.
        let rank = if is_backup && !proxy.uses_all_backups { 0 } else { id.unwrap_or(next) };
        servers.push(((is_backup, rank), server));
        next += 1;
    }
    servers.sort_by_key(|(order, _)| *order);
    Ok(servers.into_iter().map(|(_, server)| server).collect())
}

fn algorithm(line: &Line, proxy: &Proxy<'_>) -> Result<Choice, Obstacle> {
    let words = line.words();
    match (words.get(1).and_then(|word| word.split('(').next()), words.get(2)) {
        // Those that need an HTTP request fall back to round robin in mode tcp.
        (None | Some("roundrobin" | "static-rr" | "random" | "uri" | "url_param" | "hdr"), _) => {
            Ok(Choice::Hash)
        }
        (Some("leastconn"), _) => Ok(Choice::LeastConnections),
        (Some("source"), _) | (Some("hash"), Some(&"src")) => Ok(Choice::Client(None)),
        (Some("first"), _) if proxy.servers.iter().any(|server| server.options.has("maxconn")) => {
            Err(line.obstacle("it fills each server up to its maxconn, and Phalanx has no such limit"))
        }
        (Some("first"), _) => Ok(Choice::First),
        (Some("rdp-cookie"), _) => Err(line.obstacle(PAYLOAD)),
        _ => Err(line.obstacle("Phalanx has no counterpart of its algorithm")),
    }
}

/// Returns the choice that the stick rules make, if they take effect.
fn stickiness(proxy: &Proxy<'_>, notes: &mut Notes) -> Result<Option<Choice>, Obstacle> {
    let mut matches = false;
    let mut stores = false;
    let mut key = None;
    for line in &proxy.sticks {
        match line.words()[1..] {
            [rule @ ("on" | "match" | "store-request"), fetch]
                if (fetch == "src" || is_constant(fetch)) && key.is_none_or(|earlier| earlier == fetch) =>
            {
                matches |= rule != "store-request";
                stores |= rule != "match";
                key = Some(fetch);
            }
            [_, fetch, _, ..] if fetch == "src" || is_constant(fetch) => {
                return Err(line.obstacle("its stick rule has a condition or another section's table"));
            }
            _ => return Err(line.obstacle("it sticks by more than the client's address or the service's")),
        }
    }
    let Some(table) = proxy.stick_table.filter(|_| matches && stores) else { return Ok(None) };
    // HAProxy stores no server with `non-stick` in the table.
    let non_stick: Vec<_> =
        proxy.servers.iter().filter_map(|server| server.options.get("non-stick")).collect();
    if non_stick.len() == proxy.servers.len() {
        notes.left_out(
            &table.location,
            "the stick table",
            "all servers have non-stick, so it stays empty in HAProxy too",
        );
        return Ok(None);
    }
    if key != Some("src") {
        return one_sticky_server(proxy).map(Some);
    }
    for set in non_stick {
        notes.left_out(&set.line.location, "non-stick", "affinity applies to all backends");
    }
    let words = table.words();
    let expire = words.windows(2).find(|pair| pair[0] == "expire").map(|pair| values::time(pair[1], table));
    let range = Duration::from_secs(1)..=MAX_AFFINITY_TIMEOUT;
    let expire = expire.unwrap_or(Ok(Duration::MAX))?;
    Ok(Some(Choice::Client(Some(values::limited(expire, range, "affinity_timeout", &table.location, notes)))))
}

/// Returns true if a sample fetch has the same value for all clients of a service.
fn is_constant(fetch: &str) -> bool {
    let number = fetch.strip_prefix("int(").and_then(|rest| rest.strip_suffix(')'));
    matches!(fetch, "dst" | "dst_port" | "always_true" | "be_id")
        || number.is_some_and(|number| number.parse::<i64>().is_ok())
}

/// Returns the choice of a stick table in which all clients share one entry, and so one server.
fn one_sticky_server(proxy: &Proxy<'_>) -> Result<Choice, Obstacle> {
    if let Some(line) = proxy.persist_rule.or(proxy.persist_option) {
        return Err(line
            .obstacle("this line decides whether a client follows the stick table, and has no counterpart"));
    }
    let servers = in_order_of_use(proxy)?;
    let Some((first, others)) = servers.split_first() else { return Ok(Choice::StickyFirst) };
    let sticks = |server: &&Server<'_>| !server.options.has("non-stick");
    match others.iter().find(|server| !sticks(server)) {
        None if sticks(first) || others.iter().all(|server| server.options.has("backup")) => {
            Ok(Choice::StickyFirst)
        }
        // The entry keeps the first server, so the clients return to it.
        Some(_) if !others.iter().any(sticks) => Ok(Choice::First),
        found => Err(found.unwrap_or(first).line.obstacle(
            "non-stick lets the clients return from some servers only, while on_recovery applies to all",
        )),
    }
}

fn slow_start(proxy: &Proxy<'_>, choice: Choice, notes: &mut Notes) -> Result<Option<Duration>, Obstacle> {
    let mut times = Vec::new();
    for set in proxy.servers.iter().filter_map(|server| server.options.get("slowstart")) {
        times.push((values::time(set.value, set.line)?, &set.line.location));
    }
    let Some(&(longest, location)) = times.iter().max().filter(|(time, _)| !time.is_zero()) else {
        return Ok(None);
    };
    if choice == Choice::Client(None) {
        notes.left_out(
            location,
            "slowstart",
            "with a hash of the client's address, each step would move clients",
        );
        return Ok(None);
    }
    if times.len() < proxy.servers.len() || times.iter().any(|(time, _)| *time != longest) {
        notes.changed(location, "the longest slowstart applies to all backends");
    }
    let range = Duration::from_secs(1)..=Duration::from_secs(3600);
    Ok(Some(values::limited(longest, range, "slow_start", location, notes)))
}

fn retries(
    proxy: &Proxy<'_>,
    choice: Choice,
    section: &Location,
    notes: &mut Notes,
) -> Result<u32, Obstacle> {
    let location = proxy.retries.map_or(section, |set| &set.line.location);
    let count = proxy.retries.map_or(Ok(RETRIES), |set| values::number(set.value, set.line))?;
    // Only `option redispatch` moves a client from its server, and a hash of its address would choose the same one again.
    let stays =
        choice == Choice::Client(None) || (matches!(choice, Choice::Client(_)) && !proxy.redispatches);
    if count > 0 && stays {
        notes.changed(
            location,
            "a client whose backend refuses it is refused at once, where HAProxy tries that server again",
        );
        return Ok(0);
    }
    // Even with `option redispatch`, only HAProxy waits for a server that restarts.
    if count > 0 {
        notes.usual(location, "retries");
    }
    Ok(values::limited(count, 0..=10, "retries", location, notes))
}
