//! Reads `bind` lines (configuration.txt §5.1).

use std::net::IpAddr;
use std::ops::RangeInclusive;

use super::Obstacle;
use super::keywords::{self, PAYLOAD, PROXY_PROTOCOL, TUNING, is_among};
use super::sections::Line;
use super::values::{self, Host};
use crate::ipvs::IpvsPorts;
use crate::notes::Notes;

/// The options that only tune the socket, without and with a value.
const MINOR_FLAGS: &str = "defer-accept tfo transparent";
const MINOR_SETTINGS: &str = "backlog expose-fd gid group guid-prefix id level mode name nice process severity-output shards tcp-ut thread uid user";

/// The options of TLS, without and with a value.
const TLS_FLAGS: &str = "allow-0rtt force-sslv3 force-tlsv10 force-tlsv11 force-tlsv12 force-tlsv13 generate-certificates \
    no-alpn no-ca-names no-sslv3 no-tls-tickets no-tlsv10 no-tlsv11 no-tlsv12 no-tlsv13 prefer-client-ciphers strict-sni";
const TLS_SETTINGS: &str = "alpn ca-file ca-ignore-err ca-sign-file ca-sign-pass ca-verify-file ciphers ciphersuites \
    crl-file crt crt-ignore-err crt-list curves ecdhe npn ssl-max-ver ssl-min-ver tls-ticket-keys verify";

/// One address of a `bind` line.
pub(super) struct Bind<'a> {
    pub(super) line: &'a Line,
    /// The host and its ports, or why they are of no use.
    pub(super) endpoint: Result<(Host, IpvsPorts), Obstacle>,
    /// Without this option, Linux gives `::` the IPv4 clients too.
    pub(super) is_v6_only: bool,
    /// The value of `mss`. A negative one is relative to the client's.
    pub(super) mss: Option<i32>,
}

pub(super) fn addresses<'a>(list: &str, options: &[&str], line: &'a Line) -> Vec<Bind<'a>> {
    let is_v6_only = options.contains(&"v6only") && !options.contains(&"v4v6");
    let mss = options.windows(2).rfind(|pair| pair[0] == "mss").and_then(|pair| pair[1].parse().ok());
    list.split(',').map(|text| Bind { line, endpoint: endpoint(text, line), is_v6_only, mss }).collect()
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
                return Err(line.obstacle(
                    "it admits only the clients on one interface, while members serve all of theirs: in a copy, replace \
                     the option with `tcp-request connection reject unless { src PREFIX }`",
                ));
            }
            "proto" => return Err(line.obstacle(PAYLOAD)),
            // `addresses` reads the value.
            "mss" if options.first().is_some_and(|value| value.parse::<i32>().is_ok()) => {}
            "mss" => return Err(line.obstacle("expected a number after mss")),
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

/// Converts the `mss` of a `bind` line for a service on `vip`.
pub(super) fn mss(written: i32, vip: IpAddr, line: &Line, notes: &mut Notes) -> u32 {
    /// The valid values of a service's `mss`.
    const RANGE: RangeInclusive<u32> = 536..=65_495;
    let mut mss = written.unsigned_abs();
    if written < 0 {
        let on_ethernet: u32 = if vip.is_ipv4() { 1460 } else { 1440 };
        mss = on_ethernet.saturating_sub(mss);
        notes.changed(
            &line.location,
            "a negative mss is subtracted from Ethernet's MSS, instead of each client's",
        );
    }
    values::limited(mss, RANGE, "mss", &line.location, notes)
}

fn endpoint(text: &str, line: &Line) -> Result<(Host, IpvsPorts), Obstacle> {
    let (host, ports) = values::endpoint(text).map_err(|why| line.obstacle(why))?;
    let (first, last) = ports.split_once('-').unwrap_or((ports, ports));
    let first = values::port(first, line)?;
    let last = values::port(last, line)?;
    Ok((host, if first == last { IpvsPorts::One(first) } else { IpvsPorts::Range(first, last) }))
}
