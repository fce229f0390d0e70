//! Reads `virtual_server` blocks with their real servers.

use std::cell::OnceCell;
use std::collections::HashMap;
use std::time::Duration;

use phalanx_config::Protocol;

use super::statement::{Scope, Statement};
use super::{Reader, checks, frontends};
use crate::ipvs::{self, Director, Frontend, Method, RealServer, VirtualServer};
use crate::notes::{At, Refusal};

const METHOD: &[&str] = &["lb_kind", "lvs_method"];

/// The most VIPs and marks of all virtual servers together. Each use of a group copies its entries.
const MAX_FRONTENDS: usize = 200_000;

/// The most statements in one virtual server. Each real server searches them for the settings that it inherits.
const MAX_STATEMENTS: usize = 5000;

/// The groups by name, each with its entries once a virtual server has used it.
type Groups<'a> = HashMap<&'a str, (&'a Statement, OnceCell<Vec<At<Frontend>>>)>;

pub(super) fn read_all(
    root: &Statement,
    director: &mut Director,
    reader: &mut Reader<'_>,
) -> Result<(), Refusal> {
    let groups = root.children().iter().filter(|child| child.keyword == "virtual_server_group");
    let groups: Groups<'_> =
        groups.filter_map(|group| Some((group.peek(1)?, (group, OnceCell::new())))).collect();
    let timeouts = [Protocol::Tcp, Protocol::Udp].map(|protocol| idle_timeout(root, protocol, reader));
    let mut total = 0;
    for block in root.all(&["virtual_server"]) {
        if block.children().len() > MAX_STATEMENTS {
            return Err(block
                .location
                .refuse(format!("this block has more than {MAX_STATEMENTS} statements")));
        }
        match virtual_server(block, &groups, reader) {
            Ok(mut server) => {
                total += server.frontends.len();
                server.idle_timeout.clone_from(&timeouts[usize::from(server.protocol == Protocol::Udp)]);
                director.virtual_servers.push(server);
            }
            Err(why) => {
                reader.leave_out(block, why);
                director.unusable += 1;
            }
        }
        if total > MAX_FRONTENDS {
            return Err(block.location.refuse(format!("there are more than {MAX_FRONTENDS} services")));
        }
    }
    Ok(())
}

/// Reads a protocol's value in `lvs_timeouts [tcp SECONDS] [tcpfin SECONDS] [udp SECONDS]`.
fn idle_timeout(root: &Statement, protocol: Protocol, reader: &mut Reader<'_>) -> Option<At<Duration>> {
    let statement =
        root.all(&["global_defs"]).filter_map(|globals| globals.last(&["lvs_timeouts"])).last()?;
    reader.refuse_if(statement.has_variable(), statement);
    reader
        .notes
        .changed(&statement.location, "the tcp and udp timeouts become idle_timeout; tcpfin is left out");
    let pair = statement.arguments().windows(2).find(|pair| pair[0] == protocol.as_str())?;
    let seconds = pair[1].parse().ok().filter(|seconds: &u32| *seconds > 0)?;
    Some(statement.location.with(Duration::from_secs(seconds.into())))
}

fn virtual_server(
    block: &Statement,
    groups: &Groups<'_>,
    reader: &mut Reader<'_>,
) -> Result<VirtualServer, &'static str> {
    let protocol = reader.value(block.last(&["protocol"]), "TCP or UDP", |word| {
        match word.to_ascii_lowercase().as_str() {
            "tcp" => Some(Some(Protocol::Tcp)),
            "udp" => Some(Some(Protocol::Udp)),
            "sctp" => Some(None),
            _ => None,
        }
    });
    let protocol =
        protocol.map_or(Some(Protocol::Tcp), |at| at.value).ok_or("Phalanx balances only TCP and UDP")?;
    let default = block.last(METHOD).map_or(Ok(Method::Nat), |statement| method(statement, reader))?;
    let mut server = VirtualServer::new(block.location.clone(), addresses(block, groups, reader)?, protocol);

    server.scheduler = reader.name(block.last(&["lb_algo", "lvs_sched"]));
    if server.scheduler.as_ref().is_some_and(|name| ["sh", "mh"].contains(&&*name.value)) {
        server.hashes_port = block.all(&["sh_port", "mh_port", "flag_2"]).count() > 0;
    }
    server.persistence = match block.last(&["persistence_timeout"]) {
        Some(bare) if bare.argument(0).is_none() => {
            Some(bare.location.with(VirtualServer::DEFAULT_PERSISTENCE))
        }
        statement => reader.value(statement, "a number of seconds", ipvs::parse_number),
    };
    let granularity = block.last(&["persistence_granularity"]);
    server.granularity = reader.value(granularity, "a netmask or a prefix length", ipvs::parse_prefix);

    for real in block.all(&["real_server"]) {
        let found = real_server(real, real.last(METHOD), default, reader).map(|mut found| {
            let weight = reader.value(real.last(&["weight"]), "a number", ipvs::parse_number);
            found.weight = weight.map_or(found.weight, |at| at.value);
            found.check = checks::read(Scope(&[real, block]), reader);
            found
        });
        server.real_servers.extend(found);
    }
    if server.real_servers.is_empty() && block.all(&["real_server"]).next().is_some() {
        return Err("none of its real servers is left");
    }
    if let Some(sorry) = block.last(&["sorry_server"]) {
        let found = real_server(sorry, block.last(&["sorry_server_lvs_method"]), default, reader);
        server.real_servers.extend(found.map(|found| RealServer { is_sorry_server: true, ..found }));
    }
    Ok(server)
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
        Ok(RealServer { location, address, port, weight: 1, method, is_sorry_server: false, check: None })
    });
    found.inspect_err(|why| reader.leave_out(statement, why)).ok()
}

/// Reads `NAT`, `DR` or `TUN [type ipip|gue port PORT|gre] [nocsum|csum|remcsum]`.
fn method(statement: &Statement, reader: &mut Reader<'_>) -> Result<Method, &'static str> {
    reader.refuse_if(statement.has_variable(), statement);
    let written = statement.argument(0).unwrap_or_default();
    let name = written.to_ascii_uppercase();
    if name != written || statement.peek(0) != Some(&statement.keyword) {
        let what = "read as it is meant, but keepalived may ignore this spelling and use NAT: compare with `ipvsadm -Ln`";
        reader.notes.review(&statement.location, what);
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
        "FNAT" | "FULLNAT" => Err("Phalanx has no full NAT"),
        _ => Err("its forwarding method is not NAT, DR or TUN"),
    }
}
