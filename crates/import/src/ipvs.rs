//! An IPVS director as the input and its defaults describe it. Both input formats are read into these types.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::str::FromStr;
use std::time::Duration;

use phalanx_config::{CheckProtocol, HealthDefinition, Protocol, RunAs};

use crate::floating::Group;
use crate::notes::{At, Location, Obstacle};

#[derive(Default)]
pub(crate) struct Director {
    pub(crate) virtual_servers: Vec<VirtualServer>,
    /// The number of virtual servers that were left out while reading.
    pub(crate) unusable: usize,
    /// The addresses that VRRP moves between the machines.
    pub(crate) floating: Vec<FloatingAddress>,
    /// The machines' own addresses, as far as VRRP names them.
    pub(crate) peers: Vec<At<IpAddr>>,
    /// True if the machines run the servers themselves. Only then are there `groups`.
    pub(crate) is_on_members: bool,
    pub(crate) groups: Vec<Group>,
}

pub(crate) struct FloatingAddress {
    pub(crate) location: Location,
    pub(crate) address: IpAddr,
    pub(crate) prefix: Option<u8>,
    pub(crate) interface: Option<At<String>>,
    /// True if a virtual server has this address.
    pub(crate) is_vip: bool,
}

pub(crate) struct VirtualServer {
    pub(crate) location: Location,
    /// A virtual server group has several.
    pub(crate) frontends: Vec<At<Frontend>>,
    pub(crate) protocol: Protocol,
    pub(crate) scheduler: At<String>,
    /// True if the `sh` or `mh` scheduler also hashes the client's port.
    pub(crate) hashes_port: bool,
    /// The persistence timeout, in seconds.
    pub(crate) persistence: Option<At<u32>>,
    /// The persistence granularity, as a prefix length.
    pub(crate) granularity: Option<At<u8>>,
    /// The line that enables one-packet scheduling.
    pub(crate) one_packet: Option<Location>,
    pub(crate) idle_timeout: Option<At<Duration>>,
    pub(crate) real_servers: Vec<RealServer>,
    /// The number of real servers that were left out while reading.
    pub(crate) lost_real_servers: usize,
    /// A setting without a counterpart that may restrict the clients or choose the servers.
    pub(crate) obstacle: Option<Obstacle>,
    /// A real server's only check, if it has no counterpart but only shows that the server is alive. That is an obstacle
    /// unless the servers are equal.
    pub(crate) lost_check: Option<Obstacle>,
}

impl VirtualServer {
    /// The persistence timeout, in seconds, if persistence is enabled without one.
    pub(crate) const DEFAULT_PERSISTENCE: u32 = 360;

    const DEFAULT_SCHEDULER: &str = "wlc";

    pub(crate) fn new(location: Location, frontends: Vec<At<Frontend>>, protocol: Protocol) -> Self {
        Self {
            scheduler: location.with(Self::DEFAULT_SCHEDULER.to_owned()),
            location,
            frontends,
            protocol,
            hashes_port: false,
            persistence: None,
            granularity: None,
            one_packet: None,
            idle_timeout: None,
            real_servers: Vec::new(),
            lost_real_servers: 0,
            obstacle: None,
            lost_check: None,
        }
    }
}

/// The packets that a virtual server receives.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Frontend {
    /// A VIP and a port. Port 0 stands for all ports.
    Socket(IpAddr, u16),
    /// A firewall mark.
    Mark(u32),
}

pub(crate) struct RealServer {
    pub(crate) location: Location,
    pub(crate) address: IpAddr,
    /// 0 stands for the virtual server's port.
    pub(crate) port: u16,
    pub(crate) weight: u32,
    pub(crate) method: Method,
    pub(crate) is_sorry_server: bool,
    pub(crate) check: Option<At<Check>>,
}

impl RealServer {
    /// Returns an obstacle if the check goes to another host. `is_own` accepts further addresses of this server.
    pub(crate) fn foreign_check(&self, is_own: impl Fn(IpAddr) -> bool) -> Option<Obstacle> {
        let At { value: check, location } = self.check.as_ref()?;
        check.address.filter(|address| *address != self.address && !is_own(*address))?;
        // A mail server's greeting tells no role.
        let is_smtp = check.settings.expect.as_deref() == Some(SMTP_GREETING);
        (!is_smtp).then(|| {
            location.with(
                "its check goes to another address than the server's, which needs a script check".to_owned(),
            )
        })
    }
}

/// The text that an `SMTP_CHECK` expects.
pub(crate) const SMTP_GREETING: &str = "220 ";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Method {
    DirectRouting,
    Nat,
    IpIp,
    /// GUE, with its UDP port.
    Gue(u16),
}

impl Method {
    /// Returns the method for a tunnel type, or the reason why there is none.
    pub(crate) fn tunnel(kind: &str, port: Option<u16>) -> Result<Self, &'static str> {
        match kind.to_ascii_lowercase().as_str() {
            "ipip" => Ok(Self::IpIp),
            "gue" => port.map(Self::Gue).ok_or("a GUE tunnel needs a port"),
            _ => Err("Phalanx tunnels only by IP in IP and GUE"),
        }
    }
}

#[derive(Clone)]
pub(crate) struct Check {
    /// `None` stands for the real server's own address.
    pub(crate) address: Option<IpAddr>,
    /// It has no `target`, and without a `port` it stands for the real server's.
    pub(crate) settings: HealthDefinition,
}

/// A command, and its user unless that is the daemon's.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Program {
    pub(crate) command: Vec<String>,
    pub(crate) run_as: Option<RunAs>,
}

impl Program {
    pub(crate) fn into_check(self) -> HealthDefinition {
        let (user, group) = self.run_as.map(|run_as| (run_as.user, run_as.group)).unzip();
        let command = Some(self.command);
        HealthDefinition {
            kind: CheckProtocol::Script,
            command,
            user,
            group: group.flatten(),
            ..Default::default()
        }
    }
}

/// The ports of a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum IpvsPorts {
    /// One port.
    One(u16),
    /// The first and the last port of a range.
    Range(u16, u16),
    /// All ports that no other service has.
    All,
}

impl IpvsPorts {
    pub(crate) const fn single(self) -> Option<u16> {
        if let Self::One(port) = self { Some(port) } else { None }
    }

    pub(crate) const fn contains(self, port: u16) -> bool {
        match self {
            Self::One(one) => one == port,
            Self::Range(first, last) => first <= port && port <= last,
            Self::All => true,
        }
    }
}

impl fmt::Display for IpvsPorts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::One(port) => write!(f, "{port}"),
            Self::Range(first, last) => write!(f, "{first}-{last}"),
            Self::All => f.write_str("all"),
        }
    }
}

/// The packets that the firewall gives a mark, written as `MARK=VIP:PORT`, `MARK=VIP:FIRST-LAST` or `MARK=VIP`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FirewallMark {
    /// The mark.
    pub mark: u32,
    /// The VIP.
    pub address: IpAddr,
    /// The destination ports.
    pub ports: IpvsPorts,
}

impl FromStr for FirewallMark {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parse = || {
            let (mark, socket) = text.split_once('=')?;
            let (address, ports) = split_socket(socket);
            let port = |text: &str| text.parse().ok().filter(|port| *port != 0);
            let ports = match ports.map(|ports| (ports, ports.split_once('-'))) {
                None | Some(("all", _)) => IpvsPorts::All,
                Some((_, Some((first, last)))) => IpvsPorts::Range(port(first)?, port(last)?),
                Some((one, None)) => IpvsPorts::One(port(one)?),
            };
            Some(Self { mark: parse_number(mark)?, address: parse_address(address)?, ports })
        };
        parse().ok_or("expected MARK=VIP:PORT, MARK=VIP:FIRST-LAST, or MARK=VIP for all ports")
    }
}

/// Splits `a.b.c.d:port` or `[v6]:port`. The port is optional.
pub(crate) fn split_socket(text: &str) -> (&str, Option<&str>) {
    match text.rsplit_once(':') {
        Some((host, port)) if host.ends_with(']') || !host.contains(':') => (host, Some(port)),
        _ => (text, None),
    }
}

pub(crate) fn parse_address(text: &str) -> Option<IpAddr> {
    text.trim_start_matches('[')
        .trim_end_matches(']')
        .parse()
        .ok()
        .map(|address: IpAddr| address.to_canonical())
}

/// Parses a decimal number, or a hexadecimal one with `0x`.
pub(crate) fn parse_number(text: &str) -> Option<u32> {
    text.strip_prefix("0x").map_or_else(|| text.parse().ok(), |digits| u32::from_str_radix(digits, 16).ok())
}

/// Parses a netmask or a prefix length.
pub(crate) fn parse_prefix(text: &str) -> Option<u8> {
    match text.parse::<Ipv4Addr>() {
        Ok(mask) => ipnet::ipv4_mask_to_prefix(mask).ok(),
        Err(_) => text.parse().ok().filter(|length| *length <= 128),
    }
}

/// Returns true if a word has a variable of a shell, Jinja or ERB template.
pub(crate) fn has_variable(word: &str) -> bool {
    let is_name =
        |rest: &str| rest.starts_with(|first: char| first.is_ascii_alphabetic() || "_(".contains(first));
    has_delimited_variable(word) || word.split('$').skip(1).any(is_name)
}

/// Like [`has_variable`], but ignores `$name`, which can be part of a URL, a pattern or a command.
pub(crate) fn has_delimited_variable(word: &str) -> bool {
    ["{{", "{%", "<%", "${"].iter().any(|opening| word.contains(opening))
}
