//! Many runs, on as many threads as there are.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use crate::checks::Violation;
use crate::consistency;
use crate::faults::Fault;
use crate::schedule::{Schedule, generate};
use crate::settings::Settings;
use crate::sites::{self, Incident};
use crate::world::{Report, World};

/// What is asked of each run.
#[derive(Clone, Copy, Debug, Default)]
pub struct Options {
    /// Members at the start, instead of as many as the seed says.
    pub members: Option<usize>,
    /// Backups of every flow beyond the first.
    pub more_backups: usize,
    /// Sites.
    pub sites: usize,
    /// Only this happens, to the first of them.
    pub incident: Option<Incident>,
    /// Replication is switched off: the twin.
    pub twin: bool,
    /// Broken on purpose.
    pub fault: Option<Fault>,
    /// Instead of a minute or two, so many rounds of four hours each.
    pub rounds: Option<u32>,
    /// Instead of a few changes at any time, one after the other for so long, each once all connections have their backup.
    pub chaos: Option<Duration>,
    /// Both families, ICMP errors, a member with another list of backends.
    pub mixed: bool,
    /// Most tuples are used again and again, and many changes come.
    pub harsh: bool,
    /// The router spreads each packet anew.
    pub sprays: bool,
    /// Busy clients fall silent for nearly the idle timeout.
    pub pauses: bool,
    /// Members learn nothing of what they hand off.
    pub unlearned: bool,
    /// Tell the story.
    pub story: bool,
    /// Tell every packet of this flow in it.
    pub watched: Option<usize>,
    /// Run only the changes before this time, in seconds.
    pub until: Option<f64>,
    /// Run each seed twice: nothing but the seed may decide what happens.
    pub twice: bool,
}

impl Options {
    /// What happens under these options; a run of days lays out each round when it begins.
    pub fn schedule(&self, settings: &Settings) -> Schedule {
        let mut schedule = match self.incident {
            Some(incident) => incident.schedule(settings),
            None if self.rounds.is_some() => Schedule::new(),
            None if self.chaos.is_some() => consistency::schedule(settings, Vec::new()),
            None => generate(settings),
        };
        schedule.retain(|(at, _)| self.until.is_none_or(|until| at.as_secs_f64() < until));
        schedule
    }

    /// The settings of a seed under these options.
    pub fn settings(&self, seed: u64) -> Settings {
        // As in the lab.
        let members = self.members.or(self.chaos.map(|_| (3 * self.sites).max(4)));
        let settings = Settings::from_seed(seed, members);
        let settings = match self.rounds {
            Some(rounds) => settings.for_days(rounds),
            None => settings,
        };
        let settings = if self.incident.is_some() {
            sites::settings(seed, self.sites)
        } else {
            settings.over_sites(self.sites)
        };
        let settings = match self.chaos {
            Some(length) => settings.for_chaos(length),
            None => settings,
        };
        let settings = if self.mixed { settings.mixed() } else { settings };
        let settings = if self.harsh { settings.harsh() } else { settings };
        Settings {
            replication: !self.twin,
            backups: 1 + self.more_backups,
            fault: self.fault,
            sprays: self.sprays,
            pauses: self.pauses,
            learns: !self.unlearned,
            ..settings
        }
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "an Instant can be had in no other way; nothing of a run depends on which it is"
)]
fn epoch() -> Instant {
    Instant::now()
}

/// Runs one seed.
pub fn run(seed: u64, options: Options) -> Report {
    let settings = options.settings(seed);
    let schedule = options.schedule(&settings);
    let started = epoch();
    let mut world = World::new(settings, schedule, started, options.story);
    world.watched = options.watched;
    let report = world.run();
    Report { took: epoch().saturating_duration_since(started), ..report }
}

/// Runs a schedule of one's own.
pub fn run_schedule(settings: Settings, schedule: Schedule, story: bool) -> Report {
    World::new(settings, schedule, epoch(), story).run()
}

/// Runs seeds `from` to `from + count` on `threads` threads and gives `each` report as it comes, in no order.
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
                        let what = "another run of this seed went another way".to_owned();
                        let at = report.virtual_time;
                        report.violations.push(Violation { checker: "repeats", at, what });
                    }
                    (each.lock().unwrap_or_else(PoisonError::into_inner))(report);
                }
            });
        }
    });
}
