//! The settings of a run, which are fixed before virtual time starts.

use std::time::Duration;

use phalanx_flow::FlowSeed;
use phalanx_flow::row_table::SiteRule;
use phalanx_flow::score::{Best, Scoring};
use phalanx_forwarder::engine::TableLimits;
use phalanx_membership::Timing;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::faults::Fault;

/// The defaults of `cluster.replication_interval`, with one site and with `owner_site = "entry"`.
const FLUSH_INTERVAL: Duration = Duration::from_millis(50);
const FLUSH_INTERVAL_BY_SITE: Duration = Duration::from_millis(2);

/// A cluster with more members than this finishes its cold start before the schedule begins.
pub const LARGE: usize = 64;

/// The record timeouts of an ordinary run. They are short, so that records expire within a minute.
const IDLE: Duration = Duration::from_secs(12);
const LINGER: Duration = Duration::from_secs(6);
const HALF_OPEN: Duration = Duration::from_secs(5);

/// With [`Settings::wraps`], the clocks wrap this long into the run, when the first changes are under way.
const WRAP_AT_MS: u64 = 14_000;

/// The period of the 32-bit idle timers, 49 days. It is twice that of the timestamps in hand-offs.
const WRAP_PERIOD_MS: u64 = 1 << 32;

/// Returns a separate generator for each purpose, so that shrinking a schedule does not change other random choices.
pub fn stream(seed: u64, purpose: u64) -> StdRng {
    StdRng::seed_from_u64(
        seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ purpose.wrapping_mul(0xd6e8_feb8_6659_fd93),
    )
}

/// The kind of load balancer to simulate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Balancer {
    /// No load balancer: the router uses ECMP directly to the backends.
    Ecmp,
    /// Members with consistent hashing and local flow tables, without replication.
    LocalTables,
    /// Phalanx: members with replicated flow tables.
    Phalanx,
}

/// The router's ECMP algorithm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rehash {
    /// The hash modulo the number of next hops. A change moves almost every flow.
    Modulo,
    /// Resilient hashing. Only the flows of a removed next hop move, or a fair share to a new one.
    Resilient,
}

/// The settings of a run. They derive from the seed and the cluster size.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The seed, which identifies the run.
    pub seed: u64,
    /// The initial number of members.
    pub members: usize,
    /// The number of members that may join later.
    pub spares: usize,
    /// The number of rows. Production uses 65,536.
    pub rows: usize,
    /// The function that ranks members for each row.
    pub scoring: Scoring,
    /// The seed of the flow hash and the rankings.
    pub hash_seed: FlowSeed,
    /// The rule that places holders (owner and backups) in sites.
    pub site_rule: SiteRule,
    /// The number of sites, each with its own clients. With 1, the entry site is irrelevant.
    pub sites: usize,
    /// The extra one-way latency between sites.
    pub site_delay: Duration,
    /// All clients use TCP, send often, and never close.
    pub has_steady_clients: bool,
    /// All clients lose the first SYN-ACK, and then enter at the next site.
    pub detours: bool,
    /// Members prefer the backends of their own site.
    pub near: bool,
    /// The number of backups per flow.
    pub backups: usize,
    /// The membership timing profile.
    pub timing: Timing,
    /// The number of initial backends, and of those that may be added.
    pub backends: [usize; 2],
    /// The number of initial connections.
    pub flows: usize,
    /// Idle timeout of both services.
    pub idle: Duration,
    /// The time for which a record is kept after a FIN.
    pub linger: Duration,
    /// The time for which a record is kept after a RST.
    pub reset_linger: Duration,
    /// The timeout of half-open connections.
    pub half_open: Duration,
    /// The minimum and maximum one-way latency.
    pub latency: [Duration; 2],
    /// The probability of packet loss between members, and on the clients' paths.
    pub loss: [f64; 2],
    /// The probability that a datagram or packet is duplicated.
    pub duplicates: f64,
    /// The share of members with `cache = "all"`.
    pub caches: f64,
    /// Enables cache fill.
    pub uses_cache_fill: bool,
    /// Whether flows are replicated at their first packet (`replicate = "syn"`).
    pub replicate_syn: bool,
    /// Enables replication. Negative controls turn it off.
    pub replication: bool,
    /// The transfer rate of each member, in records per second.
    pub transfer_rate: u32,
    /// The router's ECMP algorithm.
    pub rehash: Rehash,
    /// The maximum offset of a wall clock, in either direction.
    pub skew: Duration,
    /// The maximum drift of a monotonic clock, in parts per million.
    pub drift_ppm: i64,
    /// The flow table sizes of ordinary members.
    pub limits: TableLimits,
    /// If set, one member's flow table holds only this many flows.
    pub cramped: Option<usize>,
    /// Weights of the members are drawn from 1 to this.
    pub weights: u32,
    /// The kind of load balancer.
    pub balancer: Balancer,
    /// The planted fault.
    pub fault: Option<Fault>,
    /// The interval of the control task's timer while no events are waiting.
    pub idle_tick: Duration,
    /// The delay before a changed membership view is applied. It coalesces changes, as the daemon's control task does.
    pub view_pause: Duration,
    /// The share of connections over IPv6.
    pub ipv6: f64,
    /// The minimum and maximum interval between ICMP errors about live connections.
    pub icmp: Option<[Duration; 2]>,
    /// One member receives backend changes this much later than the others. Until then its configuration has only the
    /// initial backends.
    pub laggard: Option<Duration>,
    /// The additional share of clients that reuse their tuple repeatedly.
    pub reuse: f64,
    /// A multiplier for the number of changes. Above 1, backends also change between them.
    pub changes: u32,
    /// The router balances per packet instead of per connection.
    pub sprays: bool,
    /// The clocks start shortly before their truncated forms wrap.
    pub wraps: bool,
    /// Busy clients occasionally pause for nearly the idle timeout, and the cluster settles for two idle timeouts.
    pub pauses: bool,
    /// The members' `cluster.replication_interval`.
    pub flush_interval: Duration,
    /// The members' `cluster.replicate_after`.
    pub replicate_after: Duration,
    /// The number of rounds, each [`schedule::ROUND`](crate::schedule::ROUND) long. An ordinary run has one, and ends
    /// as soon as its checks are done.
    pub rounds: u32,
    /// Apply changes for this long, each as soon as all connections are replicated. The router probes the daemons.
    pub chaos: Option<Duration>,
    /// The run is an [aimed trial](crate::aimed_trials): its clients are harsh, and it ends with its last change.
    pub is_trial: bool,
    /// The members have a service catalog.
    pub catalog: bool,
    /// The members exchange overrides, vote on resets, demote themselves, and withdraw their VIPs before they leave.
    pub coordination: bool,
    /// With `coordination`, the router may ignore pings, checks may fail, and gateways may die.
    pub surroundings: bool,
    /// The services use NAT instead of GUE, and the TCP services remove a backend instead of draining it.
    pub nat: bool,
    /// The services use source NAT, and all clients use TCP.
    pub snat: bool,
    /// With source NAT, two of three servers have a firewall that answers SYNs itself.
    pub firewalls: bool,
    /// The services have client affinity, and the connections come from a few clients.
    pub affinity: bool,
    /// The settings that spread the load.
    pub balance: Balance,
}

/// The services' settings that spread the load.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Balance {
    /// The TCP services balance by least connections.
    pub least_connections: bool,
    /// The services' `slow_start`.
    pub slow_start: Option<Duration>,
    /// The services' `affinity_timeout`.
    pub affinity_timeout: Option<Duration>,
}

impl Settings {
    /// How far to advance a clock that would show `start_ms` when the run starts.
    pub(crate) const fn clock_lead_ms(&self, start_ms: u64) -> u64 {
        if self.wraps { WRAP_PERIOD_MS - (start_ms + WRAP_AT_MS) % WRAP_PERIOD_MS } else { 0 }
    }

    /// Derives the settings from a seed. `members` overrides the cluster size.
    pub fn from_seed(seed: u64, members: Option<usize>) -> Self {
        let mut rng = stream(seed, 1);
        let members = members.unwrap_or_else(|| *pick(&mut rng, &[2, 3, 3, 4, 4, 5, 5, 6, 8]));
        let hash_seed = FlowSeed([rng.random(), rng.random()]);
        let crc8 = rng.random_bool(0.05);
        let scoring = if crc8 {
            Scoring::Crc8 { best: Best::Highest }
        } else {
            Scoring::Rendezvous { key: hash_seed.0 }
        };
        let loss = *pick(&mut rng, &[0.0, 0.0, 0.001, 0.01]);
        let cramped = (rng.random_bool(0.08)).then(|| rng.random_range(16..200));
        Self {
            seed,
            members,
            spares: (members / 2).clamp(1, 3),
            rows: if crc8 { 256 } else { *pick(&mut rng, &[16, 64, 256, 1024]) },
            scoring,
            hash_seed,
            site_rule: if rng.random_bool(0.15) { SiteRule::Other } else { SiteRule::Any },
            sites: 1,
            site_delay: Duration::ZERO,
            has_steady_clients: false,
            detours: false,
            near: false,
            backups: 1,
            timing: Timing::lan(),
            backends: [rng.random_range(3..=6), 3],
            flows: if members > 20 { 400 } else { rng.random_range(60..=140) },
            idle: IDLE,
            linger: LINGER,
            reset_linger: Duration::from_secs(1),
            half_open: HALF_OPEN,
            latency: [
                Duration::from_micros(100),
                Duration::from_micros(*pick(&mut rng, &[400, 2_000, 6_000])),
            ],
            loss: [loss, *pick(&mut rng, &[0.0, 0.0, 0.005])],
            duplicates: *pick(&mut rng, &[0.0, 0.0, 0.01]),
            caches: *pick(&mut rng, &[0.0, 0.0, 0.5, 1.0]),
            uses_cache_fill: true,
            replicate_syn: rng.random_bool(0.1),
            replication: true,
            transfer_rate: *pick(&mut rng, &[200_000, 200_000, 400]),
            rehash: if rng.random_bool(0.5) { Rehash::Modulo } else { Rehash::Resilient },
            skew: *pick(&mut rng, &[Duration::ZERO, Duration::from_millis(200), Duration::from_secs(5)]),
            drift_ppm: *pick(&mut rng, &[0, 50, 500]),
            limits: TableLimits { flows: 4096, half_open: 1024, cached: 2048 },
            cramped,
            weights: *pick(&mut rng, &[1, 1, 4]),
            balancer: Balancer::Phalanx,
            fault: None,
            idle_tick: Duration::from_millis(100),
            view_pause: if members > LARGE { Duration::from_millis(100) } else { Duration::ZERO },
            ipv6: 0.0,
            icmp: None,
            laggard: None,
            reuse: 0.0,
            changes: 1,
            sprays: false,
            wraps: false,
            pauses: false,
            flush_interval: FLUSH_INTERVAL,
            replicate_after: Duration::ZERO,
            rounds: 1,
            chaos: None,
            is_trial: false,
            catalog: false,
            coordination: false,
            surroundings: false,
            nat: false,
            snat: false,
            firewalls: false,
            affinity: false,
            balance: Balance::default(),
        }
    }

    /// Adds the heaviest stress on records: immediate tuple reuse and many changes.
    #[must_use]
    pub fn harsh(self) -> Self {
        Self { reuse: 0.7, changes: 3, ..self }
    }

    /// Spreads the cluster over several sites, with `owner_site = "entry"` and changing routes. One seed in three has
    /// WAN latency.
    #[must_use]
    pub fn over_sites(self, sites: usize) -> Self {
        if sites < 2 {
            return self;
        }
        let close = Self {
            sites,
            near: self.seed % 2 == 1,
            site_rule: SiteRule::Entry,
            scoring: Scoring::Rendezvous { key: self.hash_seed.0 },
            rows: self.rows.max(256),
            members: self.members.max(2 * sites),
            cramped: None,
            flush_interval: FLUSH_INTERVAL_BY_SITE,
            ..self
        };
        let delay = Duration::from_millis(*pick(&mut stream(close.seed, 23), &[10, 20, 70]));
        if close.seed % 3 == 2 { close.far_apart(delay) } else { close }
    }

    /// Adds latency between sites, selects the WAN profile, and scales the timeouts with its confirmation time.
    #[must_use]
    pub fn far_apart(self, site_delay: Duration) -> Self {
        let far = Self { site_delay, timing: Timing::wan(), ..self };
        Self {
            idle: far.idle.max(IDLE * far.slowness()),
            linger: far.linger.max(LINGER * far.slowness()),
            half_open: HALF_OPEN * far.slowness(),
            ..far
        }
    }

    /// Returns true if the schedule waits for the cold start to finish.
    pub(crate) fn waits_for_cold_start(&self) -> bool {
        self.members > LARGE || !self.site_delay.is_zero()
    }

    /// Returns true if affinity is by a prefix, which it is in half of the seeds, rather than by the whole address.
    pub(crate) const fn has_affinity_by_prefix(&self) -> bool {
        self.affinity && self.seed % 2 == 1
    }

    /// Returns the site names, or none if there is only one site.
    pub(crate) fn site_names(&self) -> Vec<String> {
        if self.sites < 2 { Vec::new() } else { (1..=self.sites).map(|site| format!("s{site}")).collect() }
    }

    /// Adds IPv6, ICMP errors and, in half of the seeds, a member with an outdated backend list.
    #[must_use]
    pub fn mixed(self) -> Self {
        let mut rng = stream(self.seed, 20);
        Self {
            ipv6: *pick(&mut rng, &[0.3, 0.5, 1.0]),
            icmp: Some([Duration::from_millis(5), Duration::from_millis(120)]),
            laggard: rng.random_bool(0.5).then(|| Duration::from_millis(rng.random_range(3_000..15_000))),
            ..self
        }
    }

    /// Adapts the settings for a multi-day run: the WAN profile, the daemon's timeouts and sparse traffic.
    #[must_use]
    pub fn for_days(self, rounds: u32) -> Self {
        Self {
            timing: Timing::wan(),
            idle: Duration::from_secs(900),
            linger: Duration::from_secs(60),
            reset_linger: Duration::from_secs(10),
            idle_tick: Duration::from_secs(1),
            flows: self.flows.div_ceil(4),
            rounds,
            ..self
        }
    }

    /// How much longer than the idle timeout a dormant record is kept.
    pub fn dormant(&self) -> Duration {
        self.idle * 2
    }

    /// Adapts the settings for a chaos run: equal members, no background loss and the daemon's linger times.
    #[must_use]
    pub fn for_chaos(self, length: Duration) -> Self {
        Self {
            chaos: Some(length),
            backends: [6, 4],
            flows: 400,
            idle: Duration::from_secs(90),
            linger: Duration::from_secs(60),
            reset_linger: Duration::from_secs(5),
            half_open: Duration::from_secs(10),
            loss: [0.0, 0.0],
            cramped: None,
            weights: 1,
            ..self
        }
    }

    /// Adapts the settings for source NAT. A trial gets few rows and a short linger time, so that sources are used again.
    #[must_use]
    pub fn with_source_nat(self) -> Self {
        let rows = if self.is_trial { 32 } else { self.rows.max(if self.chaos.is_some() { 64 } else { 16 }) };
        let linger = if self.is_trial { Duration::from_secs(40) } else { self.linger };
        Self { snat: true, linger, scoring: Scoring::Rendezvous { key: self.hash_seed.0 }, rows, ..self }
    }

    /// Adapts the settings for a run that changes the catalog. It has no traffic and few rows, which keeps it fast.
    #[must_use]
    pub fn for_catalog(self) -> Self {
        let scoring = Scoring::Rendezvous { key: self.hash_seed.0 };
        Self { catalog: true, flows: 0, rows: 16, scoring, cramped: None, ..self }
    }

    /// Returns the factor by which failure detection is slower than with the LAN profile.
    pub fn slowness(&self) -> u32 {
        let lan = Timing::lan().confirm_after.as_millis();
        (self.timing.confirm_after.as_millis() / lan.max(1)) as u32
    }

    /// Returns the factor by which clients send less often than in an ordinary run.
    pub(crate) fn sparseness(&self) -> u32 {
        if self.chaos.is_some() { 1 } else { (self.idle.as_secs() / IDLE.as_secs()) as u32 }
    }
}

/// Picks one of `choices` uniformly.
pub(crate) fn pick<'a, T>(rng: &mut StdRng, choices: &'a [T]) -> &'a T {
    &choices[rng.random_range(0..choices.len())]
}
