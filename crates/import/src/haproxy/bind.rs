//! Reads `bind` lines (configuration.txt §5.1).

use super::Obstacle;
use super::keywords::{self, PROXY_PROTOCOL, TUNING, is_among};
use super::sections::Line;
use super::values::{self, Host};
use crate::ipvs::Ports;
use crate::notes::Notes;

/// The options that only tune the socket, without and with a value.
const MINOR_FLAGS: &str = "defer-accept tfo transparent";
const MINOR_SETTINGS: &str =
    "backlog gid group guid-prefix id mode mss name nice process shards tcp-ut thread uid user";

/// The options of TLS, without and with a value.
const TLS_FLAGS: &str = "allow-0rtt force-sslv3 force-tlsv1* generate-certificates no-alpn no-ca-names no-sslv3 \
    no-tls-tickets no-tlsv1* prefer-client-ciphers strict-sni";
const TLS_SETTINGS: &str = "alpn ca-file ca-ignore-err ca-sign-file ca-sign-pass ca-verify-file ciphers ciphersuites \
    crl-file crt crt-ignore-err crt-list curves ecdhe npn ssl-max-ver ssl-min-ver tls-ticket-keys verify";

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
            // `addresses` reads these.
            "v4v6" | "v6only" => continue,
            _ if is_among(name, MINOR_FLAGS) || is_among(name, MINOR_SETTINGS) => {
                notes.harmless(&line.location, name, TUNING)
            }
            _ if is_among(name, TLS_FLAGS) || is_among(name, TLS_SETTINGS) => {
                notes.harmless(&line.location, name, "HAProxy ignores these on a bind line without ssl");
            }
            _ => return Err(line.obstacle(keywords::unknown(name))),
        }
        if !is_among(name, MINOR_FLAGS) && !is_among(name, TLS_FLAGS) {
            options.split_off_first();
        }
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
