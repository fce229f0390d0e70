//! Runs seeds, in parallel if requested.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use crate::aimed_trials::{self, Trial};
use crate::catalog_schedule;
use crate::checks::Violation;
use crate::consistency_comparison;
use crate::coordination_schedule;
use crate::faults::Fault;
use crate::schedule::{Schedule, calm_crash, generate};
use crate::settings::Settings;
use crate::site_incidents::{self, Incident};
use crate::world::{Report, World, epoch};

/// The options of a run.
#[derive(Clone, Copy, Debug, Default)]
pub struct Options {
    /// The initial number of members. By default it is derived from the seed.
    pub members: Option<usize>,
    /// The number of backups per flow beyond the first.
    pub more_backups: usize,
    /// The number of sites.
    pub sites: usize,
    /// Apply only this incident, to the first site.
    pub incident: Option<Incident>,
    /// Run this aimed trial.
    pub trial: Option<Trial>,
    /// Disable replication, as a negative control.
    pub no_replication: bool,
    /// The fault to plant.
    pub fault: Option<Fault>,
    /// Run this many rounds of four hours each.
    pub rounds: Option<u32>,
    /// Apply changes for this long, each as soon as all connections are replicated.
    pub chaos: Option<Duration>,
    /// Change the service catalog, instead of sending traffic.
    pub catalog: bool,
    /// Set overrides and break paths to backends, instead of applying random changes.
    pub coordination: bool,
    /// Apply single faults in [unusual surroundings](crate::surroundings), instead of random changes.
    pub surroundings: bool,
    /// Forward by NAT.
    pub nat: bool,
    /// See [`Settings::with_source_nat`].
    pub snat: bool,
    /// See [`Settings::firewalls`].
    pub firewalls: bool,
    /// Use client affinity.
    pub affinity: bool,
    /// The settings that spread the load.
    pub balance: crate::settings::Balance,
    /// Add IPv6, ICMP errors and a member with an outdated backend list.
    pub mixed: bool,
    /// Reuse most tuples repeatedly, and apply more changes.
    pub harsh: bool,
    /// Make the router balance per packet.
    pub sprays: bool,
    /// Start the clocks shortly before their truncated forms wrap.
    pub wraps: bool,
    /// Make busy clients pause for nearly the idle timeout.
    pub pauses: bool,
    /// Crash a member long after the last change, instead of applying random changes.
    pub calm: bool,
    /// Disable cache fill.
    pub no_cache_fill: bool,
    /// Replaces the default of `cluster.replication_interval`.
    pub flush_interval: Option<Duration>,
    /// The members' `cluster.replicate_after`.
    pub replicate_after: Duration,
    /// Record an event log.
    pub event_log: bool,
    /// Log every packet of this flow.
    pub watched: Option<usize>,
    /// Apply only the changes before this time, in seconds.
    pub until: Option<f64>,
    /// Run each seed twice, to check that it is deterministic.
    pub twice: bool,
}

impl Options {
    /// Returns the initial schedule. A multi-day run generates each round's changes when the round begins.
    pub fn schedule(&self, settings: &Settings) -> Schedule {
        let mut schedule = match self.incident {
            Some(incident) => incident.schedule(settings),
            None if let Some(trial) = self.trial => trial.schedule(settings),
            None if self.catalog => catalog_schedule::generate(settings),
            None if self.surroundings => crate::surroundings::generate(settings),
            None if self.coordination => coordination_schedule::generate(settings),
            None if self.rounds.is_some() => Schedule::new(),
            None if self.chaos.is_some() => consistency_comparison::schedule(settings, Vec::new()),
            None if self.calm => calm_crash(settings),
            None => generate(settings),
        };
        schedule.retain(|(at, _)| self.until.is_none_or(|until| at.as_secs_f64() < until));
        schedule
    }

    /// Returns the settings of a seed with these options.
    pub fn settings(&self, seed: u64) -> Settings {
        // Chaos runs use the lab's cluster size.
        let members = self.members.or(self.chaos.map(|_| (3 * self.sites).max(4)));
        let members = members.or(self.trial.map(|_| aimed_trials::MEMBERS));
        let settings = Settings::from_seed(seed, members);
        let settings = match self.rounds {
            Some(rounds) => settings.for_days(rounds),
            None => settings,
        };
        let settings = if self.incident.is_some() {
            site_incidents::settings(seed, self.sites)
        } else {
            settings.over_sites(self.sites)
        };
        let settings = match self.chaos {
            Some(length) => settings.for_chaos(length),
            None => settings,
        };
        let settings = match self.trial {
            Some(trial) => trial.settings(settings),
            None => settings,
        };
        let settings = if self.catalog { settings.for_catalog() } else { settings };
        let settings = if self.snat { settings.with_source_nat() } else { settings };
        let settings = if self.mixed { settings.mixed() } else { settings };
        let settings = if self.harsh { settings.harsh() } else { settings };
        Settings {
            replication: !self.no_replication,
            backups: 1 + self.more_backups,
            fault: self.fault,
            coordination: self.coordination || self.surroundings,
            surroundings: self.surroundings,
            nat: self.nat,
            firewalls: self.firewalls,
            affinity: self.affinity || self.balance.affinity_timeout.is_some(),
            balance: self.balance,
            sprays: self.sprays || settings.sprays,
            wraps: self.wraps,
            pauses: self.pauses,
            flush_interval: self.flush_interval.unwrap_or(settings.flush_interval),
            replicate_after: self.replicate_after,
            uses_cache_fill: !self.no_cache_fill,
            ..settings
        }
    }
}

/// Runs one seed.
pub fn run(seed: u64, options: Options) -> Report {
    let settings = options.settings(seed);
    let schedule = options.schedule(&settings);
    let started = epoch();
    let mut world = World::new(settings, schedule, started, options.event_log);
    world.watched = options.watched;
    let report = world.run();
    Report { took: epoch().saturating_duration_since(started), ..report }
}

/// Runs `count` seeds starting at `from` on `threads` threads, and passes the reports to `each` in any order.
pub fn run_many(from: u64, count: u64, threads: usize, options: Options, each: impl FnMut(Report) + Send) {
    let next = AtomicU64::new(from);
    let each = Mutex::new(each);
    std::thread::scope(|scope| {
        for _ in 0..threads.max(1) {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= from + count {
                        return;
                    }
                    let mut report = run(seed, options);
                    if options.twice && run(seed, options).trace != report.trace {
                        let what = "a second run of this seed produced a different trace".to_owned();
                        let at = report.virtual_time;
                        report.violations.push(Violation { checker: "repeats", at, what });
                    }
                    (each.lock().unwrap_or_else(PoisonError::into_inner))(report);
                }
            });
        }
    });
}
