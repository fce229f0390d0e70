//! One thing happens to a cluster of several sites at rest. Every connection that breaks is counted, whoever might be excused.

use std::fmt;
use std::time::Duration;

use crate::consistency;
use crate::runner::run_schedule;
use crate::schedule::{Change, Schedule};
use crate::settings::{Balancer, Settings};
use crate::world::Report;

/// When all that followed the cluster's start is over.
const AT_REST: Duration = Duration::from_secs(45);

/// Members of each site.
const MEMBERS: usize = 3;

/// Connections that are opened at each step of an incident, and as many a moment before it.
const BURST: usize = 20;

/// What happens to the first site.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Incident {
    /// One of its members crashes.
    LosesMember,
    /// All of them do.
    Dies,
    /// Its links carry nothing for so many seconds.
    Cut(u64),
    /// They lose what it sends.
    Mute(u64),
    /// They lose what it is sent.
    Deaf(u64),
    /// Packets between sites take longer than any probe waits.
    Slow(u64),
    /// A quarter of all connections enter elsewhere.
    Reroute,
}

impl Incident {
    /// Shorter than a death takes to be confirmed, longer, and longer than the idle timeout.
    pub fn all() -> impl Iterator<Item = Self> {
        let lasting = [Self::Cut, Self::Mute, Self::Deaf, Self::Slow]
            .into_iter()
            .flat_map(|kind| [3, 12, 60].map(kind));
        [Self::LosesMember, Self::Dies, Self::Reroute].into_iter().chain(lasting)
    }

    /// The one of that name.
    pub fn named(name: &str) -> Option<Self> {
        Self::all().find(|incident| incident.to_string() == name)
    }

    /// Its changes, by seconds from its beginning.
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

    /// Backends change, so that most connections are off the consistent choice; then it happens, while more are opened.
    pub fn schedule(self, settings: &Settings) -> Schedule {
        let mut schedule = consistency::schedule(settings, Vec::new());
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

    /// Runs it.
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

/// So many sites, 20 ms apart.
pub fn settings(seed: u64, sites: usize) -> Settings {
    let settings = Settings { members: MEMBERS * sites, ..consistency::settings(seed, Balancer::Phalanx) };
    settings.over_sites(sites).far_apart(Duration::from_millis(20))
}

/// What a SYN costs that is sent again by way of another site, since its answer was lost. With `near` sites prefer their own backends.
pub fn detour(settings: Settings, near: bool) -> Report {
    let answered = AT_REST + Duration::from_secs(5);
    let schedule = vec![(AT_REST, Change::Burst(settings.flows)), (answered, Change::Heal)];
    run_schedule(Settings { near, detours: true, flows: 0, ..settings }, schedule, false)
}

/// What several runs showed together.
#[derive(Clone, Copy, Debug, Default)]
pub struct Toll {
    /// Connections.
    pub opened: u64,
    /// Those that broke.
    pub broken: u64,
    /// See [`Report::longest_stall`].
    pub longest_stall: Duration,
    /// How often a member suspected one of its own site.
    pub neighbours_suspected: usize,
    /// Packets of [`Report::undecided_at`], from the incident on.
    pub undecided: usize,
}

/// Of runs with so many sites.
pub fn toll(sites: usize, reports: impl Iterator<Item = Report>) -> Toll {
    let mut toll = Toll::default();
    for report in reports {
        toll.opened += report.opened;
        toll.broken += report.broken() + report.lost();
        toll.longest_stall = toll.longest_stall.max(report.longest_stall);
        toll.undecided += report.undecided_at.iter().filter(|at| **at >= AT_REST).count();
        toll.neighbours_suspected +=
            report.suspicions.iter().filter(|(_, by, whom)| by % sites == whom % sites).count();
    }
    toll
}
