//! Reads `virtual_server` blocks with their real servers.

use std::cell::OnceCell;
use std::collections::HashMap;
use std::time::Duration;

use phalanx_config::Protocol;

use super::statement::{Scope, Statement};
use super::{Reader, checks, defaults, frontends, keywords, leading_number, scheduling, unused};
use crate::ipvs::{Director, Frontend, Method, RealServer, VirtualServer};
use crate::limits::{self, MAX_SERVICES};
use crate::notes::{At, ImportError};

const METHOD: &[&str] = &["lb_kind", "lvs_method"];

/// The most statements in one virtual server, besides its real servers. Each of those searches them for what it inherits.
const MAX_SETTINGS: usize = 200;

/// The groups by name, each with its entries once a virtual server has used it.
type Groups<'a> = HashMap<&'a str, (&'a Statement, OnceCell<Vec<At<Frontend>>>)>;

pub(super) fn read_all(
    root: &Statement,
    director: &mut Director,
    reader: &mut Reader<'_>,
) -> Result<(), ImportError> {
    let groups = root.children().iter().filter(|child| child.keyword == "virtual_server_group");
    let groups: Groups<'_> =
        groups.filter_map(|group| Some((group.peek(1)?, (group, OnceCell::new())))).collect();
    let timeouts = [Protocol::Tcp, Protocol::Udp].map(|protocol| idle_timeout(root, protocol, reader));
    let mut total = 0;
    for block in root.all(&["virtual_server"]) {
        if block.children().iter().filter(|child| !child.is_real_server()).count() > MAX_SETTINGS {
            return Err(block.location.refuse(format!("this block has more than {MAX_SETTINGS} settings")));
        }
        let found = virtual_server(block, &groups, &mut total, reader);
        unused::find_obstacle(block, reader);
        let obstacle = reader.obstacle.take();
        match found {
            Ok(mut server) => {
                server.obstacle = obstacle;
                server.idle_timeout.clone_from(&timeouts[usize::from(server.protocol == Protocol::Udp)]);
                director.virtual_servers.push(server);
            }
            Err(why) => {
                reader.leave_out(block, why);
                director.unusable += 1;
            }
        }
        limits::check(total, MAX_SERVICES, "services", &block.location)?;
    }
    Ok(())
}

/// Reads a protocol's value in `lvs_timeouts [tcp SECONDS] [tcpfin SECONDS] [udp SECONDS]`.
fn idle_timeout(root: &Statement, protocol: Protocol, reader: &mut Reader<'_>) -> Option<At<Duration>> {
    let statement =
        root.all(&["global_defs"]).filter_map(|globals| globals.last(&["lvs_timeouts"])).last()?;
    reader.refuse_if(statement.has_variable(), statement);
    if statement.arguments().iter().any(|word| word == "tcpfin") {
        reader.notes.left_out(&statement.location, "tcpfin", "a service's linger has that purpose");
    }
    let pair = statement.arguments().windows(2).find(|pair| pair[0] == protocol.as_str())?;
    let seconds = pair[1].parse().ok().filter(|seconds: &u32| *seconds > 0)?;
    Some(statement.location.with(Duration::from_secs(seconds.into())))
}

/// Adds the number of its VIPs and marks to `total` even if it is unusable, because each use of a group copies them.
fn virtual_server(
    block: &Statement,
    groups: &Groups<'_>,
    total: &mut usize,
    reader: &mut Reader<'_>,
) -> Result<VirtualServer, &'static str> {
    let default = block.last(METHOD).map_or(Ok(defaults::METHOD), |statement| method(statement, reader))?;
    let frontends = addresses(block, groups, reader)?;
    *total += frontends.len();
    let protocol = protocol(block, &frontends, reader)?;
    let mut server = VirtualServer::new(block.location.clone(), frontends, protocol);
    scheduling::read(block, &mut server, reader);

    let positive = |word: &str| leading_number(word).filter(|weight: &u32| *weight > 0);
    let inherited = reader.setting(Scope(&[block]), &["weight"], "a number above 0", positive);
    for real in block.all(&["real_server"]) {
        let found = real_server(real, real.last(&["lvs_method"]), default, reader).map(|mut found| {
            let own = reader.setting(Scope(&[real]), &["weight"], "a number", leading_number);
            found.weight = own.as_ref().or(inherited.as_ref()).map_or(found.weight, |at| at.value);
            found.check = checks::read(&found, real, block, &mut server, reader);
            found
        });
        server.lost_real_servers += usize::from(found.is_none());
        server.real_servers.extend(found);
    }
    if server.real_servers.is_empty() && block.all(&["real_server"]).next().is_some() {
        return Err("none of its real servers is left");
    }
    let sorry = sorry_server(block, default, &server.real_servers, reader);
    server.real_servers.extend(sorry);
    Ok(server)
}

fn protocol(
    block: &Statement,
    frontends: &[At<Frontend>],
    reader: &mut Reader<'_>,
) -> Result<Protocol, &'static str> {
    let written = reader.setting(Scope(&[block]), &["protocol"], "TCP or UDP", |word| {
        match word.to_ascii_lowercase().as_str() {
            "tcp" => Some(Ok(Protocol::Tcp)),
            "udp" => Some(Ok(Protocol::Udp)),
            "sctp" => Some(Err("Phalanx balances only TCP and UDP")),
            _ => None,
        }
    });
    match written {
        Some(at) => at.value,
        None if frontends.iter().all(|at| matches!(at.value, Frontend::Mark(_))) => Ok(Protocol::Tcp),
        None => {
            let what = "there is no protocol, so keepalived balances UDP, and so does this service: if TCP is meant, \
                        add `protocol TCP` and import again";
            reader.notes.review_traffic(&block.location, what);
            Ok(defaults::PROTOCOL)
        }
    }
}

/// Reads the `sorry_server`, and the settings that say when it is used.
fn sorry_server(
    block: &Statement,
    default: Method,
    reals: &[RealServer],
    reader: &mut Reader<'_>,
) -> Option<RealServer> {
    let sorry = block.last(&["sorry_server"]);
    let quorum = block.last(&["quorum"]);
    let number = |line: Option<&Statement>| leading_number::<u32>(line?.peek(1)?);
    // A quorum of 1 allows no hysteresis.
    let needed = number(quorum)
        .filter(|quorum| *quorum > 1)
        .map_or(1, |quorum| quorum.saturating_add(number(block.last(&["hysteresis"])).unwrap_or(0)));
    let is_too_light = |real: &RealServer| (1..needed).contains(&real.weight);
    // Without a sorry server, the quorum only triggers hooks.
    if let Some(quorum) = quorum.filter(|_| sorry.is_some() && reals.iter().any(is_too_light)) {
        let why = "it takes healthy servers out of use, while a service uses its regular backends as long as one is healthy";
        reader.obstruct(quorum, why);
        block.all(&["hysteresis"]).for_each(Statement::dismiss);
    } else {
        block
            .all(&["quorum", "hysteresis"])
            .for_each(|statement| reader.skip(statement, keywords::NO_EFFECT));
    }
    let found = real_server(sorry?, block.last(&["sorry_server_lvs_method"]), default, reader)?;
    Some(RealServer { is_sorry_server: true, ..found })
}

fn addresses(
    block: &Statement,
    groups: &Groups<'_>,
    reader: &mut Reader<'_>,
) -> Result<Vec<At<Frontend>>, &'static str> {
    if block.argument(0) != Some("group") {
        let frontend =
            frontends::single(block, 1).ok_or("expected an IP address and a port, fwmark or group")?;
        return Ok(vec![block.location.with(frontend)]);
    }
    let (group, entries) =
        block.argument(1).and_then(|name| groups.get(name)).ok_or("its group is not defined")?;
    group.argument(0);
    Some(entries.get_or_init(|| frontends::group(group, reader)).clone())
        .filter(|entries| !entries.is_empty())
        .ok_or("its group is empty")
}

/// Reads the address and the forwarding method of a `real_server` or a `sorry_server`.
fn real_server(
    statement: &Statement,
    own_method: Option<&Statement>,
    default: Method,
    reader: &mut Reader<'_>,
) -> Option<RealServer> {
    let socket = frontends::socket(statement, 1).ok_or("expected an IP address and a port");
    let found = socket.and_then(|(address, port)| {
        let method = own_method.map_or(Ok(default), |own| method(own, reader))?;
        let location = statement.location.clone();
        Ok(RealServer {
            location,
            address,
            port,
            weight: defaults::WEIGHT,
            method,
            is_sorry_server: false,
            check: None,
        })
    });
    found.inspect_err(|why| reader.leave_out(statement, why)).ok()
}

/// Reads `NAT`, `DR` or `TUN [type ipip|gue port PORT|gre] [nocsum|csum|remcsum]`.
fn method(statement: &Statement, reader: &mut Reader<'_>) -> Result<Method, &'static str> {
    reader.refuse_if(statement.has_variable(), statement);
    let written = statement.argument(0).unwrap_or_default();
    let name = written.to_ascii_uppercase();
    if name != written {
        reader.notes.review(&statement.location, unused::MISSPELLED);
    }
    match name.as_str() {
        "NAT" => Ok(Method::Nat),
        "DR" => Ok(Method::DirectRouting),
        "TUN" => {
            let words = statement.arguments();
            let after =
                |name: &str| words.windows(2).find(|pair| pair[0] == name).map(|pair| pair[1].as_str());
            let is_known = |(index, word): (usize, &String)| {
                index == 0
                    || [&words[index - 1], word].iter().any(|word| ["type", "port"].contains(&word.as_str()))
            };
            if words.iter().enumerate().any(|entry| !is_known(entry) && entry.1 != "nocsum") {
                reader.notes.left_out(
                    &statement.location,
                    "the tunnel's checksum option",
                    "it has no counterpart",
                );
            }
            Method::tunnel(after("type").unwrap_or("ipip"), after("port").and_then(|port| port.parse().ok()))
        }
        "FNAT" | "FULLNAT" => {
            Err("full NAT needs a prefix of spare addresses, so write it with method = \"snat\" and source")
        }
        _ => Err("its forwarding method is not NAT, DR or TUN"),
    }
}
