//! Applies one incident to a settled multi-site cluster, and counts all broken connections, including excused ones.

use std::fmt;
use std::time::Duration;

use crate::consistency_comparison;
use crate::schedule::{Change, Schedule};
use crate::settings::{Balancer, Settings};
use crate::world::Report;
use crate::world::run_schedule;

/// The time by which the cluster has settled after its start.
const AT_REST: Duration = Duration::from_secs(45);

/// The number of members per site.
const MEMBERS: usize = 3;

/// The number of connections that open at each step of an incident, and also one second before it.
const BURST: usize = 20;

/// An incident at the first site. Durations are in seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Incident {
    /// One of the site's members crashes.
    LosesMember,
    /// All the site's members crash.
    Dies,
    /// The site is partitioned in both directions.
    Cut(u64),
    /// The site's outgoing packets are lost.
    Mute(u64),
    /// The site's incoming packets are lost.
    Deaf(u64),
    /// The latency between sites exceeds the probe timeout.
    Slow(u64),
    /// A quarter of all connections move to another entry site.
    Reroute,
}

impl Incident {
    /// Returns all incidents. Durations are below the confirmation time, above it, and above the idle timeout.
    pub fn all() -> impl Iterator<Item = Self> {
        let lasting = [Self::Cut, Self::Mute, Self::Deaf, Self::Slow]
            .into_iter()
            .flat_map(|kind| [3, 12, 60].map(kind));
        [Self::LosesMember, Self::Dies, Self::Reroute].into_iter().chain(lasting)
    }

    /// Looks up an incident by name.
    pub fn named(name: &str) -> Option<Self> {
        Self::all().find(|incident| incident.to_string() == name)
    }

    /// Returns the incident's changes, with their offsets in seconds.
    fn changes(self, settings: &Settings) -> Vec<(u64, Change)> {
        let (here, others): (Vec<usize>, _) =
            (0..settings.members).partition(|node| node % settings.sites == 0);
        match self {
            Self::LosesMember => vec![(0, Change::Crash(0))],
            Self::Dies => here.into_iter().map(|node| (0, Change::Crash(node))).collect(),
            Self::Cut(length) => vec![(0, Change::Partition(here)), (length, Change::Heal)],
            Self::Mute(length) => vec![(0, Change::Mute(here)), (length, Change::Heal)],
            Self::Deaf(length) => vec![(0, Change::Mute(others)), (length, Change::Heal)],
            Self::Slow(length) => vec![
                (0, Change::SiteDelay(settings.timing.probe_period)),
                (length, Change::SiteDelay(settings.site_delay)),
            ],
            Self::Reroute => vec![(0, Change::Rehash)],
        }
    }

    /// Builds the schedule. Backends change first, so that most connections are not on their hashed backend. More
    /// connections open during the incident.
    pub fn schedule(self, settings: &Settings) -> Schedule {
        let mut schedule = consistency_comparison::schedule(settings, Vec::new());
        for (after, change) in self.changes(settings) {
            let at = AT_REST + Duration::from_secs(after);
            schedule.extend([
                (at - Duration::from_secs(1), Change::Burst(BURST)),
                (at, change),
                (at, Change::Burst(BURST)),
            ]);
        }
        schedule.sort_by_key(|(at, _)| *at);
        schedule
    }

    /// Runs the incident.
    pub fn run(self, settings: Settings) -> Report {
        let schedule = self.schedule(&settings);
        run_schedule(settings, schedule, false)
    }
}

impl fmt::Display for Incident {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::LosesMember => write!(f, "crash-member"),
            Self::Dies => write!(f, "crash-site"),
            Self::Cut(length) => write!(f, "cut-{length}s"),
            Self::Mute(length) => write!(f, "mute-{length}s"),
            Self::Deaf(length) => write!(f, "deaf-{length}s"),
            Self::Slow(length) => write!(f, "slow-{length}s"),
            Self::Reroute => write!(f, "reroute"),
        }
    }
}

/// Returns the settings for a cluster whose sites are 20 ms apart.
pub fn settings(seed: u64, sites: usize) -> Settings {
    let settings =
        Settings { members: MEMBERS * sites, ..consistency_comparison::settings(seed, Balancer::Phalanx) };
    settings.over_sites(sites).far_apart(Duration::from_millis(20))
}

/// Runs connections whose first SYN-ACK is lost and whose SYN is retransmitted through another site. With `near`, sites
/// prefer their own backends.
pub fn detour(settings: Settings, near: bool) -> Report {
    let answered = AT_REST + Duration::from_secs(5);
    let schedule = vec![(AT_REST, Change::Burst(settings.flows)), (answered, Change::Heal)];
    let settings = Settings { near, has_steady_clients: true, detours: true, flows: 0, ..settings };
    run_schedule(settings, schedule, false)
}

/// Crashes the members of the first site, `gap` apart, each at the end of a burst of new connections. Sites prefer their
/// own backends, so the connections whose records are lost need a guess among that site's.
pub fn crash_during_handshakes(settings: Settings, gap: Duration) -> Report {
    const SPREAD: Duration = Duration::from_millis(50);
    let mut schedule = Vec::new();
    for (nth, node) in (0..).zip((0..settings.members).step_by(settings.sites)) {
        let at = AT_REST + gap * nth;
        schedule.extend([(at - SPREAD, Change::Arrivals(60, SPREAD)), (at, Change::Crash(node))]);
    }
    schedule.sort_by_key(|(at, _)| *at);
    run_schedule(Settings { near: true, has_steady_clients: true, flows: 0, ..settings }, schedule, false)
}

/// Cuts only the link between the first two sites for a minute, and opens connections throughout. With `restarts`, a member
/// of the first site leaves and starts again meanwhile. The report has only the repeated queries since the cut was detected.
pub fn cut_one_link(settings: Settings, restarts: bool) -> Report {
    let after = |seconds| AT_REST + Duration::from_secs(seconds);
    let members_of = |site| (site..settings.members).step_by(settings.sites);
    let pairs = members_of(0).flat_map(|one| members_of(1).map(move |other| Change::Cut(one, other)));
    let mut schedule: Schedule = pairs.map(|cut| (AT_REST, cut)).collect();
    let detected = after(5);
    schedule.push((detected, Change::Arrivals(400, Duration::from_secs(50))));
    if restarts {
        schedule.extend([(after(10), Change::Leave(0)), (after(35), Change::Start(0))]);
    }
    schedule.push((after(60), Change::Heal));
    let mut report = run_schedule(Settings { near: true, ..settings }, schedule, false);
    report.queries_repeated_at.retain(|at| *at >= detected);
    report
}

/// The totals of several runs.
#[derive(Clone, Copy, Debug, Default)]
pub struct Totals {
    /// Connections opened.
    pub opened: u64,
    /// Connections broken.
    pub broken: u64,
    /// The longest time that a TCP client waited for a reply. See [`Report::longest_stall`].
    pub longest_stall: Duration,
    /// The number of times a member suspected a peer in its own site.
    pub neighbours_suspected: usize,
    /// The packets in [`Report::undecided_at`] since the start of the incident.
    pub undecided: usize,
}

/// Sums up the reports of runs with this number of sites.
pub fn totals(sites: usize, reports: impl Iterator<Item = Report>) -> Totals {
    let mut totals = Totals::default();
    for report in reports {
        totals.opened += report.opened;
        totals.broken += report.broken() + report.lost();
        totals.longest_stall = totals.longest_stall.max(report.longest_stall);
        totals.undecided += report.undecided_at.iter().filter(|at| **at >= AT_REST).count();
        totals.neighbours_suspected +=
            report.suspicions.iter().filter(|(_, by, whom)| by % sites == whom % sites).count();
    }
    totals
}
