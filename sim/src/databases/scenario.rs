//! The database, the machines and the faults of one run.

use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

use phalanx_config::OnRecovery;
use rand::RngExt as _;
use rand::rngs::StdRng;

use crate::settings::stream;

/// The members have formed their cluster by this time.
pub const STARTED: Duration = Duration::from_secs(20);

const SITE_NAMES: [&str; 3] = ["a", "b", "c"];

/// One run: a database service, the hosts that it runs on, and what happens to them.
#[derive(Clone, Debug)]
pub struct Scenario {
    /// The source of all further randomness.
    pub seed: u64,
    /// How the service finds its writer.
    pub database: Database,
    /// The check's `on_recovery`. With roles and `manual`, an operator undrains each server that has returned.
    pub on_recovery: OnRecovery,
    /// The check has `on_failure = "reset"`, as an imported one may.
    pub resets_on_failure: bool,
    /// The site of each host. The members' machines come first.
    pub host_sites: Vec<usize>,
    /// The number of members.
    pub member_count: usize,
    /// The host of each server. The first server begins as the writer.
    pub server_hosts: Vec<usize>,
    /// The service is offered at this many sites, beginning with the first.
    pub serving_sites: usize,
    /// The service uses source NAT, so a connection's backup forwards the SYN for which its owner has chosen a server.
    pub has_source_nat: bool,
    /// A program on each member's machine uses the VIP too.
    pub has_local_clients: bool,
    /// A host that is unplugged loses its carrier.
    pub loses_carrier: bool,
    /// The probability that a site's clients open a connection in a tenth of a second.
    pub connect_rate: f64,
    /// The settings of the check.
    pub timers: Timers,
    /// What happens, and when.
    pub changes: Vec<(Duration, Change)>,
}

/// The two ways to run a database with one writer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Database {
    /// The servers elect a primary, and only that one passes the check.
    Roles,
    /// Every server takes writes. The first is the primary, and the others are spares in their order.
    Spares,
}

/// The settings of the health check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the fields are those of the configuration file")]
pub struct Timers {
    pub interval: Duration,
    pub retry_interval: Duration,
    pub timeout: Duration,
    pub connect_timeout: Duration,
    pub rise: u32,
    pub fall: u32,
}

/// A change of the hosts, the network or the servers.
#[derive(Clone, Debug, PartialEq)]
pub enum Change {
    /// A host gets power, or loses it. Its member starts at once, and its server with [`Self::Run`].
    Power(usize, bool),
    /// A host's link comes up, or goes down.
    Link(usize, bool),
    /// A site's router returns, or is switched off. The site's clients and its links to other sites are behind it.
    Router(usize, bool),
    /// The link between two sites fails.
    Cut(usize, usize),
    /// The members of this site reach no member of another site, whatever their checks reach.
    Apart(usize),
    /// All links between sites return.
    Heal,
    /// This share of the members' datagrams and requests is lost from now on.
    Loss(f64),
    /// A member's daemon is paused for this long.
    Pause(usize, Duration),
    /// A server's process starts, or ends. It starts as a replica.
    Run(usize, bool),
    /// A server stops responding, or continues. Its kernel still accepts connections.
    Freeze(usize, bool),
    /// A server takes this long for each check from now on.
    Slow(usize, Duration),
    /// The primary steps down, and after this time another server is promoted.
    Switchover(Duration),
    /// A replica passes the primary's check, or no longer does.
    FalsePrimary(usize, bool),
    /// A server's firewall treats one member's checks in this way from now on.
    Filter {
        /// The member whose checks are filtered.
        member: usize,
        /// The server that filters them.
        server: usize,
        /// What it does to them.
        filter: Filter,
    },
    /// A site's clients begin to connect, or stop.
    Clients(usize, bool),
    /// An operator drains a server, unless the members refuse that.
    Drain(usize, Scope),
    /// An operator undrains a server.
    Undrain(usize, Scope),
}

/// What an operator's command names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// The service and its backend, as in a planned switchover.
    Backend,
    /// The host, as in a rolling deployment. The drain has a deadline of a minute.
    Host,
}

/// What a firewall does to a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Filter {
    /// It lets the check pass.
    Accepts,
    /// It drops the SYN.
    Drops,
    /// It answers with a RST.
    Rejects,
}

impl Timers {
    /// The defaults for one writer. The members' files omit them.
    pub const DEFAULT: Self = Self::of(1, 1, 8, 3, 2);

    /// The general defaults of a check.
    pub const FAST: Self = Self::of(1, 1, 1, 1, 2);

    const fn of(interval: u64, retry_interval: u64, timeout: u64, connect_timeout: u64, rise: u32) -> Self {
        Self {
            interval: Duration::from_secs(interval),
            retry_interval: Duration::from_secs(retry_interval),
            timeout: Duration::from_secs(timeout),
            connect_timeout: Duration::from_secs(connect_timeout),
            rise,
            fall: 3,
        }
    }

    /// The longest time from a change of a server to the end of the first check that shows it, with the jitter of 10 %.
    pub fn first_result(&self) -> Duration {
        self.interval.mul_f64(1.1) + self.timeout
    }

    /// The longest time that a member's checks need to follow a change of a server.
    pub fn detection(&self) -> Duration {
        self.first_result() + self.retry_interval.mul_f64(1.1).max(self.timeout) * self.fall.max(self.rise)
    }
}

impl Scenario {
    /// Returns a scenario without changes, in which each server has a machine of its own.
    pub fn new(database: Database, member_sites: &[usize], server_sites: &[usize]) -> Self {
        Self {
            seed: 0,
            database,
            on_recovery: if database == Database::Spares { OnRecovery::Manual } else { OnRecovery::Auto },
            resets_on_failure: false,
            host_sites: [member_sites, server_sites].concat(),
            member_count: member_sites.len(),
            server_hosts: (member_sites.len()..).take(server_sites.len()).collect(),
            serving_sites: 1,
            has_source_nat: true,
            has_local_clients: false,
            loses_carrier: false,
            connect_rate: 1.0,
            timers: Timers::FAST,
            changes: Vec::new(),
        }
    }

    /// Draws a scenario with three faults, one after the other. The next may begin while the cluster still recovers.
    pub fn from_seed(seed: u64) -> Self {
        let mut rng = stream(seed, 40);
        let database = if rng.random() { Database::Spares } else { Database::Roles };
        let layouts: [(&[usize], &[usize]); 5] = [
            (&[0, 0], &[0, 0]),
            (&[0, 0], &[0, 0, 0]),
            (&[0, 0, 0], &[0, 0, 0]),
            (&[0, 0, 0], &[0, 0]),
            (&[0, 0, 1, 1, 2], &[1, 0, 2]),
        ];
        let (member_sites, server_sites) = layouts[rng.random_range(0..layouts.len())];
        let mut scenario = Self::new(database, member_sites, server_sites);
        let has_sites = scenario.sites() > 1;
        if !has_sites && server_sites.len() <= member_sites.len() && rng.random_bool(0.6) {
            scenario.host_sites = member_sites.into();
            scenario.server_hosts = (0..server_sites.len()).collect();
        }
        scenario.on_recovery = match (database, rng.random_range(0..6)) {
            (_, 0 | 1) | (Database::Roles, 2 | 3) => OnRecovery::Auto,
            (_, 2..=4) if database == Database::Roles || rng.random_bool(0.6) => OnRecovery::Manual,
            _ => OnRecovery::Stay,
        };
        scenario.resets_on_failure = rng.random_bool(0.3);
        // The defaults, short timeouts, Patroni's own template, and two templates with longer timeouts.
        let timers = [
            Timers::DEFAULT,
            Timers::FAST,
            Timers::of(3, 3, 3, 3, 2),
            Timers::of(1, 1, 5, 2, 2),
            Timers::of(3, 1, 10, 3, 4),
        ];
        scenario.timers = timers[rng.random_range(0..timers.len())];
        scenario.seed = seed;
        scenario.serving_sites = rng.random_range(1..=scenario.sites());
        scenario.has_source_nat = rng.random_bool(0.7);
        scenario.has_local_clients = rng.random_bool(0.5);
        scenario.loses_carrier = rng.random();
        scenario.connect_rate = [0.02, 0.3, 1.0][rng.random_range(0..3)];
        let mut at = STARTED;
        for _ in 0..3 {
            let fault = scenario.draw_fault(&mut rng);
            let length = fault.iter().map(|(after, _)| *after).max().unwrap_or_default();
            scenario.changes.extend(fault.into_iter().map(|(after, change)| (at + after, change)));
            at += length + seconds(&mut rng, 2.0, 25.0);
        }
        scenario
    }

    /// Adds changes at this many seconds after the members have started.
    #[must_use]
    pub fn at(mut self, seconds: f64, changes: impl IntoIterator<Item = Change>) -> Self {
        self.changes
            .extend(changes.into_iter().map(|change| (STARTED + Duration::from_secs_f64(seconds), change)));
        self
    }

    /// The number of members.
    pub const fn members(&self) -> usize {
        self.member_count
    }

    /// The number of sites.
    pub fn sites(&self) -> usize {
        self.host_sites.iter().max().map_or(1, |last| last + 1)
    }

    /// The address of a host.
    pub(super) fn address(&self, host: usize) -> IpAddr {
        [10, self.host_sites[host] as u8, 0, 11 + host as u8].into()
    }

    /// Returns the server with this address.
    pub(super) fn server_at(&self, address: IpAddr) -> Option<usize> {
        self.server_hosts.iter().position(|host| self.address(*host) == address)
    }

    /// Returns the configuration file of a member.
    pub(super) fn file(&self, member: usize) -> String {
        let has_sites = self.sites() > 1;
        let of_sites = |line: String| if has_sites { line } else { String::new() };
        let site_of = |host: usize| of_sites(format!("site = {:?}", SITE_NAMES[self.host_sites[host]]));
        let serving = &SITE_NAMES[..self.serving_sites];
        let method = match (self.has_source_nat, has_sites) {
            (false, _) => "method = \"gue\"".to_owned(),
            (true, false) => "method = \"snat\"\nsource = \"10.0.0.224/29\"".to_owned(),
            (true, true) => {
                let prefixes =
                    serving.iter().enumerate().map(|(site, name)| format!("{name} = \"10.{site}.0.224/29\""));
                format!("method = \"snat\"\nsite_sources = {{ {} }}", prefixes.collect::<Vec<_>>().join(", "))
            }
        };
        let writer = if self.database == Database::Roles { "primary_only = true" } else { "" };
        let Timers { interval, retry_interval, timeout, connect_timeout, rise, fall } = self.timers;
        let timers = if self.timers == Timers::DEFAULT {
            String::new()
        } else {
            format!(
                "interval = \"{interval:?}\"\nretry_interval = \"{retry_interval:?}\"\ntimeout = \"{timeout:?}\"\n\
                 connect_timeout = \"{connect_timeout:?}\"\nrise = {rise}\nfall = {fall}"
            )
        };
        let mut text = format!(
            r#"
            [member]
            id = {id}
            address = "{address}"
            {site}
            [cluster]
            name = "databases"
            key_file = "cluster.key"
            hash_seed = "00112233445566778899aabbccddeeff"
            {owner_site}
            [forwarder]
            interfaces = ["eth0"]
            [[service]]
            name = "db"
            address = "192.0.2.1"
            port = 5432
            {method}
            {writer}
            {sites}
            [service.health]
            kind = "http"
            target = "backend"
            port = 8008
            path = "/check"
            {timers}
            on_failure = "{on_failure}"
            on_recovery = "{on_recovery}"
            "#,
            id = member + 1,
            address = self.address(member),
            site = site_of(member),
            owner_site = of_sites("owner_site = \"local\"".to_owned()),
            sites = of_sites(format!("sites = {serving:?}")),
            on_failure = if self.resets_on_failure { "reset" } else { "keep" },
            on_recovery = format!("{:?}", self.on_recovery).to_lowercase(),
        );
        for (server, host) in self.server_hosts.iter().enumerate() {
            let is_spare = self.database == Database::Spares && server > 0;
            let address = self.address(*host);
            text += &format!(
                "[[service.backend]]\naddress = \"{address}\"\nspare = {is_spare}\n{}\n",
                site_of(*host)
            );
        }
        text
    }

    /// Draws the changes of one fault and its end, each with its delay.
    fn draw_fault(&self, rng: &mut StdRng) -> Vec<(Duration, Change)> {
        let hosts = self.host_sites.len();
        let member = rng.random_range(0..self.members());
        let host = rng.random_range(0..hosts);
        // The first server is the most likely writer.
        let server = if rng.random() { 0 } else { rng.random_range(0..self.server_hosts.len()) };
        // A short fault ends before every member's checks have found it.
        let length = if rng.random_bool(0.3) { seconds(rng, 1.5, 6.0) } else { seconds(rng, 6.0, 30.0) };
        let during = |begin, end| vec![(Duration::ZERO, begin), (length, end)];
        let has_roles = self.database != Database::Spares;
        match rng.random_range(0..20) {
            15 => during(Change::Drain(server, Scope::Backend), Change::Undrain(server, Scope::Backend)),
            16 => self.deployment(rng),
            17 => self.rolling_restart(rng),
            18 => self.frozen_machine(server, length + seconds(rng, 0.0, 30.0)),
            19 => {
                let length = seconds(rng, 60.0, 120.0);
                vec![(Duration::ZERO, Change::Freeze(server, true)), (length, Change::Freeze(server, false))]
            }
            0 | 1 if has_roles => {
                let gap = seconds(rng, 0.0, 4.0);
                let mut changes = vec![(Duration::ZERO, Change::Switchover(gap))];
                // In a forced failover, the old primary keeps its role for a while.
                if gap < Duration::from_secs(1) {
                    changes.extend(during(
                        Change::FalsePrimary(server, true),
                        Change::FalsePrimary(server, false),
                    ));
                }
                changes
            }
            2 if has_roles => {
                let replica = rng.random_range(0..self.server_hosts.len());
                during(Change::FalsePrimary(replica, true), Change::FalsePrimary(replica, false))
            }
            0..=3 => during(Change::Run(server, false), Change::Run(server, true)),
            4 => during(Change::Freeze(server, true), Change::Freeze(server, false)),
            5 => {
                let delay = self.timers.timeout.mul_f64(rng.random_range(0.3..0.85));
                during(Change::Slow(server, delay), Change::Slow(server, Duration::ZERO))
            }
            6 | 7 => {
                let filter = if rng.random() { Filter::Drops } else { Filter::Rejects };
                during(
                    Change::Filter { member, server, filter },
                    Change::Filter { member, server, filter: Filter::Accepts },
                )
            }
            8 => during(Change::Loss(rng.random_range(0.05..0.3)), Change::Loss(0.0)),
            9 => during(Change::Link(host, false), Change::Link(host, true)),
            10 => vec![(Duration::ZERO, Change::Pause(member, length)), (length, Change::Loss(0.0))],
            11 => self.switch_reboot(rng, self.host_sites[host], length),
            12 => self.power_cut(rng, &[host], length),
            13 => {
                let site: Vec<usize> =
                    (0..hosts).filter(|other| self.host_sites[*other] == self.host_sites[host]).collect();
                self.power_cut(rng, &site, length)
            }
            _ if self.sites() > 1 => {
                let links = [(0, 1), (0, 2), (1, 2)].into_iter().filter(|_| rng.random_bool(0.6));
                let cuts = links.map(|(one, other)| (Duration::ZERO, Change::Cut(one, other)));
                cuts.chain([(length, Change::Heal)]).collect()
            }
            _ => during(Change::Link(member, false), Change::Link(member, true)),
        }
    }

    /// An operator drains each server's host in turn, and undrains it again.
    fn deployment(&self, rng: &mut StdRng) -> Vec<(Duration, Change)> {
        self.in_turn(rng, |server| [Change::Drain(server, Scope::Host), Change::Undrain(server, Scope::Host)])
    }

    /// An operator restarts each server in turn, without a drain.
    fn rolling_restart(&self, rng: &mut StdRng) -> Vec<(Duration, Change)> {
        self.in_turn(rng, |server| [Change::Run(server, false), Change::Run(server, true)])
    }

    fn in_turn(&self, rng: &mut StdRng, changes_of: fn(usize) -> [Change; 2]) -> Vec<(Duration, Change)> {
        let mut changes = Vec::new();
        let mut at = Duration::ZERO;
        for change in (0..self.server_hosts.len()).flat_map(changes_of) {
            changes.push((at, change));
            at += seconds(rng, 3.0, 20.0);
        }
        changes
    }

    /// A server's machine is frozen, with its member if it has one. A primary that has been replaced meanwhile resumes as one,
    /// and notices within a second.
    pub fn frozen_machine(&self, server: usize, length: Duration) -> Vec<(Duration, Change)> {
        let host = self.server_hosts[server];
        let mut changes =
            vec![(Duration::ZERO, Change::Freeze(server, true)), (length, Change::Freeze(server, false))];
        if host < self.members() {
            changes.push((Duration::ZERO, Change::Pause(host, length)));
        }
        if self.database == Database::Roles {
            changes.push((length, Change::FalsePrimary(server, true)));
            changes.push((length + Duration::from_secs(1), Change::FalsePrimary(server, false)));
        }
        changes
    }

    /// All ports of a site's switch go down, and return within four seconds of each other.
    fn switch_reboot(&self, rng: &mut StdRng, site: usize, length: Duration) -> Vec<(Duration, Change)> {
        let mut changes = vec![(Duration::ZERO, Change::Router(site, false))];
        changes.push((length + seconds(rng, 0.0, 4.0), Change::Router(site, true)));
        for host in (0..self.host_sites.len()).filter(|host| self.host_sites[*host] == site) {
            changes.push((Duration::ZERO, Change::Link(host, false)));
            changes.push((length + seconds(rng, 0.0, 4.0), Change::Link(host, true)));
        }
        changes
    }

    /// The hosts lose power, and return in any order. A server starts some time after its host.
    fn power_cut(&self, rng: &mut StdRng, hosts: &[usize], length: Duration) -> Vec<(Duration, Change)> {
        let spread = if rng.random() { 2.0 } else { 15.0 };
        let mut changes = Vec::new();
        for &host in hosts {
            let boot = length + seconds(rng, 0.0, spread);
            changes.push((Duration::ZERO, Change::Power(host, false)));
            changes.push((boot, Change::Power(host, true)));
            if let Some(server) = self.server_hosts.iter().position(|own| *own == host) {
                changes.push((boot + seconds(rng, 0.1, 2.0), Change::Run(server, true)));
            }
        }
        changes
    }
}

fn seconds(rng: &mut StdRng, least: f64, most: f64) -> Duration {
    Duration::from_secs_f64(rng.random_range(least..most))
}

/// Hosts, members and servers are numbered from 1. Member `m1` runs on host `h1`.
impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let either = |is_first: bool, first, second| if is_first { first } else { second };
        match *self {
            Self::Power(host, is_on) => write!(f, "h{} {} power", host + 1, either(is_on, "gets", "loses")),
            Self::Link(host, is_up) => {
                write!(f, "the link of h{} is {}", host + 1, either(is_up, "up", "down"))
            }
            Self::Router(site, is_up) => {
                write!(f, "the router of {} is {}", SITE_NAMES[site], either(is_up, "up", "down"))
            }
            Self::Cut(one, other) => {
                write!(f, "sites {} and {} are cut apart", SITE_NAMES[one], SITE_NAMES[other])
            }
            Self::Apart(site) => write!(f, "the members of {} reach no other site's", SITE_NAMES[site]),
            Self::Heal => write!(f, "all sites are linked"),
            Self::Loss(share) => write!(f, "the members lose {:.0} % of their messages", share * 100.0),
            Self::Pause(member, length) => write!(f, "m{} pauses for {length:.1?}", member + 1),
            Self::Run(server, runs) => write!(f, "s{} {}", server + 1, either(runs, "starts", "stops")),
            Self::Freeze(server, freezes) => {
                write!(f, "s{} {}", server + 1, either(freezes, "freezes", "continues"))
            }
            Self::Slow(server, delay) => write!(f, "s{} answers checks after {delay:.1?}", server + 1),
            Self::Switchover(gap) => write!(f, "a switchover begins, with {gap:.1?} without a primary"),
            Self::FalsePrimary(server, claims) => {
                write!(
                    f,
                    "s{} {} be the primary",
                    server + 1,
                    either(claims, "claims to", "no longer claims to")
                )
            }
            Self::Filter { member, server, filter } => {
                write!(f, "s{} {filter:?} the checks of m{}", server + 1, member + 1)
            }
            Self::Drain(server, scope) => write!(f, "an operator drains s{} ({scope:?})", server + 1),
            Self::Undrain(server, scope) => write!(f, "an operator undrains s{} ({scope:?})", server + 1),
            Self::Clients(site, connect) => {
                write!(f, "the clients of {} {}", SITE_NAMES[site], either(connect, "connect", "rest"))
            }
        }
    }
}
