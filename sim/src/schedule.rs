//! Schedules: the changes that a run applies, and their times.

use std::fmt;
use std::time::Duration;

use phalanx_control::planner::REMAPPED;
use rand::rngs::StdRng;
use rand::{RngExt as _, seq::SliceRandom as _};

use crate::catalog_schedule::CatalogChange;
use crate::coordination_schedule::CoordinationChange;
use crate::settings::{Settings, pick, stream};
use crate::world::traffic::Profile;

/// A change to the cluster, the network or the traffic. A change that does not apply, such as the crash of a dead
/// member, is ignored, so that any part of a schedule can be removed.
#[derive(Clone, Debug, PartialEq)]
pub enum Change {
    /// A member's host crashes.
    Crash(usize),
    /// A member's daemon crashes, while its XDP program keeps forwarding.
    CrashDaemon(usize),
    /// A member starts with an empty flow table.
    Start(usize),
    /// A daemon restarts and adopts its forwarder's tables.
    Adopt(usize),
    /// A member begins a graceful leave.
    Leave(usize),
    /// A member gets another weight.
    Reweight(usize, u32),
    /// A member is paused for this long.
    Stall(usize, Duration),
    /// A member's daemon is paused for this long, while its XDP program keeps forwarding.
    StallDaemon(usize, Duration),
    /// A member loses all connectivity, including to the router, until [`Self::Heal`].
    Unplug(usize),
    /// These members are partitioned from the others.
    Partition(Vec<usize>),
    /// All partitions and link failures end.
    Heal,
    /// The link between two members fails.
    Cut(usize, usize),
    /// The link from the first member to the second fails in that direction only.
    CutOneWay(usize, usize),
    /// An asymmetric partition: these members still receive, but their packets do not reach the others.
    Mute(Vec<usize>),
    /// The latency between sites changes to this value.
    SiteDelay(Duration),
    /// This share of the datagrams between members is lost for this long.
    Loss(f64, Duration),
    /// A member's streams are delayed by the first duration, for the second duration.
    Slow(usize, Duration, Duration),
    /// A backend is added to the configuration.
    BackendAdd(usize),
    /// A backend gets no new flows.
    BackendDrain(usize),
    /// A backend dies, and health checks detect that.
    BackendFail(usize),
    /// A backend fails its health checks, but keeps serving its connections.
    ChecksFail(usize),
    /// A failed or drained backend returns to service.
    BackendBack(usize),
    /// The router changes its ECMP hash.
    Rehash,
    /// This many connections open at once.
    Burst(usize),
    /// This many connections open at random times during this period.
    Arrivals(usize, Duration),
    /// Like [`Self::Arrivals`], but all clients have this profile.
    Crowd(Profile, usize, Duration),
    /// Every open TCP connection gets another SYN, such as a late duplicate or a forged one.
    StraySyns,
    /// For this long, a SYN flood evicts each half-open record, on every member, before the next packet finds it.
    Flood(Duration),
    /// With source NAT, a backend refuses all SYNs for this long, which its health checks miss.
    BackendRefuses(usize, Duration),
    /// With source NAT, a backend's firewall rejects all SYNs by ICMP for this long, which its health checks miss.
    BackendRejects(usize, Duration),
    /// With source NAT, a backend drops new SYNs for this long, and passes its checks.
    BackendIgnores(usize, Duration),
    /// With source NAT, a backend accepts no connection for this long, so its accept queue fills.
    BackendPauses(usize, Duration),
    /// With source NAT, this many clients connect within a second, and only receive what their servers push.
    ListenersCome(usize),
    /// All those clients close their connections.
    ListenersGo,
    /// With source NAT, the servers end every other open connection with a RST.
    ServersReset,
    /// With source NAT, every socket's source gets a forged RST, FIN and ACK. For a second, so does that of each new SYN.
    ForgedReplies,
    /// Every open connection gets a forged RST and ACK in its client's name.
    ForgedRequests,
    /// The service catalog, a disk or a wall clock changes.
    Catalog(CatalogChange),
    /// An operator sets an override, or a member's path to the backends changes.
    Coordination(CoordinationChange),
    /// The router, the checks or a member's gateway change.
    Surrounding(crate::surroundings::SurroundingChange),
}

impl Change {
    /// Returns the duration of a change that ends by itself, or else zero.
    pub const fn length(&self) -> Duration {
        match self {
            Self::Stall(_, length)
            | Self::StallDaemon(_, length)
            | Self::Loss(_, length)
            | Self::Slow(_, _, length) => *length,
            _ => Duration::ZERO,
        }
    }

    /// Returns the name of this kind of change, for reports.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Crash(_) => "crash",
            Self::CrashDaemon(_) => "daemon crash",
            Self::Start(_) => "join",
            Self::Adopt(_) => "restart with state",
            Self::Leave(_) => "leave",
            Self::Reweight(..) => "reweight",
            Self::Stall(..) => "stall",
            Self::StallDaemon(..) => "daemon stall",
            Self::Partition(_) | Self::Unplug(_) => "partition",
            Self::Heal => "heal",
            Self::Cut(..) => "cut link",
            Self::CutOneWay(..) | Self::Mute(_) => "cut one way",
            Self::SiteDelay(_) => "slow link",
            Self::Loss(..) => "packet loss",
            Self::Slow(..) => "slow peer",
            Self::BackendAdd(_) => "backend added",
            Self::BackendDrain(_) => "backend drained",
            Self::BackendFail(_) => "backend failed",
            Self::ChecksFail(_) => "checks failed",
            Self::BackendBack(_) => "backend back",
            Self::Rehash => "router rehash",
            Self::Burst(_) | Self::Arrivals(..) | Self::Crowd(..) | Self::ListenersCome(_) => "burst",
            Self::ListenersGo => "listeners go",
            Self::StraySyns => "stray SYNs",
            Self::Flood(_) => "SYN flood",
            Self::BackendRefuses(..) | Self::BackendRejects(..) => "backend refuses",
            Self::BackendIgnores(..) | Self::BackendPauses(..) => "backend ignores",
            Self::ServersReset => "servers reset",
            Self::ForgedReplies | Self::ForgedRequests => "forged segments",
            Self::Surrounding(_) => "surroundings",
            Self::Catalog(_) => "catalog",
            Self::Coordination(_) => "override or broken path",
        }
    }
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = |node: &usize| format!("m{}", node + 1);
        let names = |nodes: &[usize]| nodes.iter().map(name).collect::<Vec<_>>().join(", ");
        match self {
            Self::Crash(node) => write!(f, "{} crashes", name(node)),
            Self::CrashDaemon(node) => {
                write!(f, "the daemon of {} crashes, its forwarder keeps running", name(node))
            }
            Self::Start(node) => write!(f, "{} starts", name(node)),
            Self::Adopt(node) => write!(f, "the daemon of {} restarts with its pinned tables", name(node)),
            Self::Leave(node) => write!(f, "{} starts to leave", name(node)),
            Self::Reweight(node, weight) => write!(f, "{} gets weight {weight}", name(node)),
            Self::Stall(node, time) => write!(f, "{} pauses for {time:?}", name(node)),
            Self::StallDaemon(node, time) => {
                write!(f, "the daemon of {} pauses for {time:?}", name(node))
            }
            Self::Unplug(node) => write!(f, "{} is unplugged", name(node)),
            Self::Partition(nodes) => write!(f, "{} are partitioned from the others", names(nodes)),
            Self::Mute(nodes) => write!(f, "{} cannot reach the others", names(nodes)),
            Self::Heal => write!(f, "all partitions heal"),
            Self::Cut(a, b) => write!(f, "{} and {} cannot reach each other", name(a), name(b)),
            Self::CutOneWay(a, b) => write!(f, "{} cannot reach {}", name(a), name(b)),
            Self::SiteDelay(delay) => write!(f, "the delay between sites is {delay:?}"),
            Self::Loss(share, time) => write!(f, "{:.0} % of datagrams are lost for {time:?}", share * 100.0),
            Self::Slow(node, late, time) => {
                write!(f, "streams of {} are delayed by {late:?} for {time:?}", name(node))
            }
            Self::BackendAdd(backend) => write!(f, "b{backend} is added"),
            Self::BackendDrain(backend) => write!(f, "b{backend} drains"),
            Self::BackendFail(backend) => write!(f, "b{backend} fails"),
            Self::ChecksFail(backend) => write!(f, "b{backend} fails its checks"),
            Self::BackendBack(backend) => write!(f, "b{backend} recovers"),
            Self::Rehash => write!(f, "the router rehashes all flows"),
            Self::Burst(flows) => write!(f, "{flows} connections are opened"),
            Self::Arrivals(flows, time) => write!(f, "{flows} connections are opened within {time:?}"),
            Self::Crowd(profile, flows, time) => {
                write!(f, "{flows} clients ({profile:?}) come within {time:?}")
            }
            Self::StraySyns => write!(f, "every connection gets another SYN"),
            Self::Flood(time) => write!(f, "a SYN flood evicts half-open records for {time:?}"),
            Self::BackendRefuses(backend, time) => write!(f, "b{backend} refuses SYNs for {time:?}"),
            Self::BackendRejects(backend, time) => write!(f, "b{backend} rejects SYNs by ICMP for {time:?}"),
            Self::BackendIgnores(backend, time) => write!(f, "b{backend} drops SYNs for {time:?}"),
            Self::BackendPauses(backend, time) => write!(f, "b{backend} accepts no connection for {time:?}"),
            Self::ListenersCome(flows) => write!(f, "{flows} clients connect, and only listen"),
            Self::Surrounding(change) => change.fmt(f),
            Self::ListenersGo => write!(f, "the listening clients close"),
            Self::ServersReset => write!(f, "the servers reset every other connection"),
            Self::ForgedReplies => write!(f, "every source gets forged segments"),
            Self::ForgedRequests => write!(f, "every connection gets forged segments from its client"),
            Self::Catalog(change) => change.fmt(f),
            Self::Coordination(change) => change.fmt(f),
        }
    }
}

/// Changes by virtual time since the start.
pub type Schedule = Vec<(Duration, Change)>;

/// The time at which the first connections open. A cold start takes two to four seconds.
pub const FLOWS_FROM: Duration = Duration::from_secs(5);

/// The time at which backends change, so that live flows are no longer on their hashed backend.
const REMAP_BACKENDS_AT: Duration = Duration::from_secs(8);

/// The time of the first change under test.
pub(crate) const CHANGES_FROM: Duration = Duration::from_secs(11);

/// Half of the runs leave this much time between changes, which lets the cluster settle.
pub const PACED: Duration = Duration::from_secs(9);

/// Generates a random schedule.
pub fn generate(settings: &Settings) -> Schedule {
    let mut rng = stream(settings.seed, 2);
    let mut builder = ScheduleBuilder::new(settings);
    builder.remap_backends(&mut rng);
    let paced = rng.random_bool(0.5);
    let count = if paced { rng.random_range(2..=3) } else { rng.random_range(3..=7) };
    let mut at = CHANGES_FROM;
    for _ in 0..count * settings.changes {
        if settings.changes > 1 {
            builder.churn_backends(&mut rng, at);
        }
        builder.add_random_change(&mut rng, at);
        let pause = if paced {
            PACED + Duration::from_millis(rng.random_range(0..1500))
        } else {
            Duration::from_millis(*pick(&mut rng, &[5, 80, 400, 1_500, 3_000, 6_000]))
        };
        at += pause;
    }
    builder.schedule.sort_by_key(|(at, _)| *at);
    builder.schedule
}

/// Generates a schedule in which a member crashes just after connections have opened, and so long after the last change
/// that it batches their records. In [`generate`], most crashes come too soon after another change for that.
pub fn calm_crash(settings: &Settings) -> Schedule {
    let mut rng = stream(settings.seed, 2);
    let mut builder = ScheduleBuilder::new(settings);
    builder.remap_backends(&mut rng);
    let crash_at = CHANGES_FROM + REMAPPED + Duration::from_secs(2);
    for age_ms in [900, 300, 60] {
        builder.add(crash_at - Duration::from_millis(age_ms), Change::Burst(20));
    }
    builder.add(crash_at, Change::Crash(rng.random_range(0..settings.members)));
    builder.schedule
}

/// The length of one round of a multi-day run.
pub const ROUND: Duration = Duration::from_secs(4 * 3_600);

/// The time of a round's first change under test.
pub(crate) const ROUND_FROM: Duration = Duration::from_secs(600);
const ROUND_PAUSES: [u64; 2] = [180, 1_200];

/// Generates one round of a multi-day run, with times relative to its start. `up` and `usable` give the current state
/// of each member and backend.
pub fn round(settings: &Settings, round: u32, up: &[bool], usable: &[bool]) -> Schedule {
    let mut rng = stream(settings.seed, 1_000 + u64::from(round));
    let mut builder = ScheduleBuilder::new(settings);
    for (member, up) in builder.members.iter_mut().zip(up) {
        *member = if *up { ExpectedState::Up } else { ExpectedState::Down };
    }
    builder.backends = usable.to_vec();
    builder.spare_backends.clear();
    // Swap the backends, so that existing flows are no longer on their hashed backend.
    for (backend, usable) in usable.iter().enumerate() {
        builder.backends[backend] = !usable;
        let change = if *usable { Change::BackendDrain } else { Change::BackendBack };
        builder.add(ROUND_FROM / 2, change(backend));
    }
    let mut at = ROUND_FROM;
    for _ in 0..rng.random_range(4..=7) {
        builder.add_random_change(&mut rng, at);
        let [least, most] = ROUND_PAUSES;
        at += Duration::from_secs(rng.random_range(least..most));
    }
    builder.schedule.sort_by_key(|(at, _)| *at);
    builder.schedule
}

/// Builds a schedule, and tracks the expected state of members and backends.
struct ScheduleBuilder {
    schedule: Schedule,
    members: Vec<ExpectedState>,
    backends: Vec<bool>,
    spare_backends: Vec<usize>,
    weights: u32,
    /// The number of sites. A node's site is its index modulo this number.
    sites: usize,
}

#[derive(Clone, Copy, PartialEq)]
enum ExpectedState {
    Never,
    Up,
    Down,
    DaemonDown,
}

impl ScheduleBuilder {
    fn new(settings: &Settings) -> Self {
        let mut members = vec![ExpectedState::Up; settings.members];
        members.resize(settings.members + settings.spares, ExpectedState::Never);
        let [now, later] = settings.backends;
        Self {
            schedule: Vec::new(),
            members,
            backends: vec![true; now],
            spare_backends: (now..now + later).collect(),
            weights: settings.weights,
            sites: settings.sites,
        }
    }

    fn add(&mut self, at: Duration, change: Change) {
        self.schedule.push((at, change));
    }

    /// Drains about half of the backends and adds others, so that existing flows are no longer on their hashed backend.
    fn remap_backends(&mut self, rng: &mut StdRng) {
        let mut all: Vec<usize> = (0..self.backends.len()).collect();
        all.shuffle(rng);
        let count = (self.backends.len()).div_ceil(2);
        for backend in all.into_iter().take(count) {
            self.backends[backend] = false;
            self.add(REMAP_BACKENDS_AT, Change::BackendDrain(backend));
        }
        for backend in self.spare_backends.split_off(1) {
            self.backends.resize(self.backends.len().max(backend + 1), false);
            self.backends[backend] = true;
            self.add(REMAP_BACKENDS_AT + Duration::from_millis(200), Change::BackendAdd(backend));
        }
    }

    /// Drains or restores random backends, so that most live flows are not on their hashed backend.
    fn churn_backends(&mut self, rng: &mut StdRng, at: Duration) {
        for backend in 0..self.backends.len() {
            if rng.random_bool(0.3) {
                self.backends[backend] = !self.backends[backend];
                let change = if self.backends[backend] { Change::BackendBack } else { Change::BackendDrain };
                self.add(at, change(backend));
            }
        }
    }

    fn nodes_in(&self, state: ExpectedState) -> Vec<usize> {
        (0..self.members.len()).filter(|node| self.members[*node] == state).collect()
    }

    fn add_random_change(&mut self, rng: &mut StdRng, at: Duration) {
        let up = self.nodes_in(ExpectedState::Up);
        let down: Vec<usize> =
            [self.nodes_in(ExpectedState::Down), self.nodes_in(ExpectedState::Never)].concat();
        let without_daemon = self.nodes_in(ExpectedState::DaemonDown);
        let later =
            |rng: &mut StdRng, from: u64, to: u64| at + Duration::from_millis(rng.random_range(from..to));
        if !without_daemon.is_empty() && rng.random_bool(0.7) {
            let node = *pick(rng, &without_daemon);
            let change = if rng.random_bool(0.8) { Change::Adopt(node) } else { Change::Crash(node) };
            self.members[node] =
                if matches!(change, Change::Adopt(_)) { ExpectedState::Up } else { ExpectedState::Down };
            return self.add(at, change);
        }
        if up.len() < 2 {
            if let Some(node) = down.first() {
                self.members[*node] = ExpectedState::Up;
                self.add(at, Change::Start(*node));
            }
            return;
        }
        let node = *pick(rng, &up);
        if self.sites > 1 && rng.random_bool(0.3) {
            return self.site(rng, at, node % self.sites);
        }
        match rng.random_range(0..100) {
            0..=19 => {
                self.members[node] = ExpectedState::Down;
                self.add(at, Change::Crash(node));
                if rng.random_bool(0.4) {
                    self.members[node] = ExpectedState::Up;
                    let back = later(rng, 200, 8_000);
                    self.add(back, Change::Start(node));
                }
            }
            20..=37 if !down.is_empty() => {
                let node = *pick(rng, &down);
                self.members[node] = ExpectedState::Up;
                self.add(at, Change::Start(node));
            }
            38..=49 => {
                self.members[node] = ExpectedState::Down;
                self.add(at, Change::Leave(node));
            }
            50..=55 => {
                let weight = rng.random_range(0..=self.weights.max(3));
                self.add(at, Change::Reweight(node, weight));
            }
            56..=65 => {
                let time = Duration::from_millis(*pick(rng, &[300, 900, 1_800, 4_000, 9_000]));
                self.add(at, Change::Stall(node, time));
            }
            66..=71 => {
                let count = rng.random_range(1..up.len());
                let mut cut = up.clone();
                cut.shuffle(rng);
                cut.truncate(count);
                cut.sort_unstable();
                self.add(at, Change::Partition(cut));
                let back = later(rng, 300, 9_000);
                self.add(back, Change::Heal);
            }
            72..=75 => {
                let other = *pick(rng, &up);
                let one_way = rng.random_bool(0.3);
                self.add(at, if one_way { Change::CutOneWay(node, other) } else { Change::Cut(node, other) });
                let back = later(rng, 300, 9_000);
                self.add(back, Change::Heal);
            }
            76..=78 => {
                let share = *pick(rng, &[0.05, 0.2, 0.4]);
                self.add(at, Change::Loss(share, Duration::from_millis(rng.random_range(500..4_000))));
            }
            79..=81 => {
                let late = Duration::from_millis(*pick(rng, &[50, 500, 2_000]));
                self.add(at, Change::Slow(node, late, Duration::from_millis(rng.random_range(500..5_000))));
            }
            82..=90 => self.backend(rng, at),
            91..=93 => self.add(at, Change::Rehash),
            94..=96 => {
                self.members[node] = ExpectedState::DaemonDown;
                self.add(at, Change::CrashDaemon(node));
            }
            _ => {
                let flows = rng.random_range(10..60);
                self.add(at, Change::Burst(flows));
            }
        }
    }

    /// Crashes a whole site and possibly restarts it, or partitions it temporarily in one or both directions.
    fn site(&mut self, rng: &mut StdRng, at: Duration, site: usize) {
        let mut there = self.nodes_in(ExpectedState::Up);
        there.retain(|node| node % self.sites == site);
        let back = at + Duration::from_millis(rng.random_range(300..9_000));
        if rng.random_bool(0.5) {
            let others = (0..self.members.len()).filter(|node| node % self.sites != site);
            let cut = match rng.random_range(0..4) {
                0 => Change::Mute(there),
                1 => Change::Mute(others.collect()),
                _ => Change::Partition(there),
            };
            self.add(at, cut);
            self.add(back, Change::Heal);
            return;
        }
        let returns = rng.random_bool(0.5);
        for node in there {
            self.add(at, Change::Crash(node));
            if returns {
                self.add(back, Change::Start(node));
            } else {
                self.members[node] = ExpectedState::Down;
            }
        }
    }

    fn backend(&mut self, rng: &mut StdRng, at: Duration) {
        let good: Vec<usize> = (0..self.backends.len()).filter(|b| self.backends[*b]).collect();
        let bad: Vec<usize> = (0..self.backends.len()).filter(|b| !self.backends[*b]).collect();
        if good.len() > 1 && rng.random_bool(0.5) {
            let backend = *pick(rng, &good);
            self.backends[backend] = false;
            let fails = rng.random_bool(0.4);
            self.add(at, if fails { Change::BackendFail(backend) } else { Change::BackendDrain(backend) });
        } else if let Some(backend) = self.spare_backends.pop() {
            self.backends.resize(self.backends.len().max(backend + 1), false);
            self.backends[backend] = true;
            self.add(at, Change::BackendAdd(backend));
        } else if !bad.is_empty() {
            let backend = *pick(rng, &bad);
            self.backends[backend] = true;
            self.add(at, Change::BackendBack(backend));
        }
    }
}
