//! Reads `bind` lines (configuration.txt §5.1).

use super::Obstacle;
use super::keywords::{self, PROXY_PROTOCOL, is_among};
use super::sections::Line;
use super::values::{self, Host};
use crate::ipvs::Ports;
use crate::notes::Notes;

/// The options that only tune the socket, without and with a value.
const MINOR_FLAGS: &str = "defer-accept tfo transparent v4v6 v6only";
const MINOR_SETTINGS: &str =
    "backlog gid group guid-prefix id mode mss name nice process shards tcp-ut thread uid user";

/// One address of a `bind` line.
pub(super) struct Bind<'a> {
    pub(super) line: &'a Line,
    /// The host and its ports, or why they are of no use.
    pub(super) endpoint: Result<(Host, Ports), Obstacle>,
    /// Without this option, Linux gives `::` the IPv4 clients too.
    pub(super) is_v6_only: bool,
}

pub(super) fn addresses<'a>(list: &str, options: &[&str], line: &'a Line) -> Vec<Bind<'a>> {
    let is_v6_only = options.contains(&"v6only") && !options.contains(&"v4v6");
    list.split(',').map(|text| Bind { line, endpoint: endpoint(text, line), is_v6_only }).collect()
}

pub(super) fn read_options(mut options: &[&str], line: &Line, notes: &mut Notes) -> Result<(), Obstacle> {
    if options.contains(&"ssl") {
        return Err(line.obstacle("it terminates TLS, which Phalanx does not"));
    }
    while let Some(&name) = options.split_off_first() {
        match name {
            "accept-proxy" | "accept-netscaler-cip" => return Err(line.obstacle(PROXY_PROTOCOL)),
            "namespace" => return Err(line.obstacle("it listens in another network namespace")),
            "interface" => {
                let what = "only clients on this interface were admitted, but members serve all of theirs: set allowed_sources";
                notes.review_traffic(&line.location, what);
            }
            "maxconn" => notes.usual(&line.location, name),
            _ if is_among(name, MINOR_FLAGS) => continue,
            _ if is_among(name, MINOR_SETTINGS) => {}
            _ => return Err(line.obstacle(keywords::unknown(name))),
        }
        options.split_off_first();
    }
    Ok(())
}

fn endpoint(text: &str, line: &Line) -> Result<(Host, Ports), Obstacle> {
    let (host, ports) = values::endpoint(text).map_err(|why| line.obstacle(why))?;
    let (first, last) = ports.split_once('-').unwrap_or((ports, ports));
    let first = values::port(first, line)?;
    let last = values::port(last, line)?;
    Ok((host, if first == last { Ports::One(first) } else { Ports::Range(first, last) }))
}
