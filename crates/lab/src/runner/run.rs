//! The main loop of a run: applies the events and opens a measurement window for each.

use std::collections::VecDeque;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::Result;

use super::super::action::{LabAction, ScheduledAction};
use super::super::report::{EventReport, Report};
use super::super::traffic::TrafficOptions;
use super::{Lab, TICK};

/// A connection can take 30 s to be declared broken, and needs some more time to close.
const FINISH_TIMEOUT: Duration = Duration::from_secs(40);

impl Lab {
    /// Runs the whole scenario and returns the report.
    pub fn run(mut self) -> Result<Report> {
        self.start_members()?;
        self.run_started()
    }

    /// Like [`Self::run`], for a caller that has called [`Self::start_members`].
    pub fn run_started(mut self) -> Result<Report> {
        let total = self.options.long_lived();
        let options = TrafficOptions {
            target: self.world.target(),
            connections: self.options.connections,
            uploads: self.options.uploads,
            idle: self.options.idle,
            half_closed: self.options.half_closed,
            short_rate: self.options.short_rate,
            interval: self.options.interval,
            ramp: self.options.ramp,
            addresses: self.options.client_addresses(),
            reopens: self.options.checks_problems,
        };
        if let Some(traffic) = &mut self.traffic {
            let sites = self.options.sites;
            for (place, client) in (0..sites).zip(self.world.clients()) {
                traffic.start_clients(client, options.share(place, sites))?;
            }
        }
        self.start_drawn_clients(options)?;
        self.start = Instant::now();
        self.open_window("opening");
        // A connect that fails takes 30 s to be declared broken.
        let opening = Duration::from_secs(total / u64::from(self.options.ramp.max(1))) + FINISH_TIMEOUT;
        loop {
            let counts = self.counts();
            if counts.long_live + counts.broken >= total || self.is_interrupted() {
                break;
            }
            if self.start.elapsed() > opening {
                self.problems.push(format!("only {} of {total} connections opened", counts.long_live));
                break;
            }
            self.step()?;
        }
        let opened_after = self.start.elapsed();
        self.start = Instant::now();
        if let Some(first) = self.windows.first_mut() {
            first.at_s = -opened_after.as_secs_f64();
        }
        self.open_window("start");
        if self.options.checks_problems {
            self.watch_problems()?;
        }
        match (self.options.chaos, self.options.environment) {
            (Some(seed), _) => {
                self.use_fast_scraping();
                self.chaos(seed)?;
            }
            (None, Some(seed)) => self.random_faults(seed)?,
            (None, None) => self.events()?,
        }
        self.wait_for_problems(|observer| observer.current().is_empty())?;
        self.finish()
    }

    fn events(&mut self) -> Result<()> {
        let mut events: VecDeque<ScheduledAction> = self.options.events.iter().copied().collect();
        events.make_contiguous().sort_by_key(|event| event.at);
        let duration = self.options.duration();
        // Later events are postponed by the time that an upgrade or a rollout takes.
        let mut later = Duration::ZERO;
        while self.start.elapsed() < duration + later && !self.is_interrupted() {
            while events.front().is_some_and(|event| event.at + later <= self.start.elapsed()) {
                let Some(event) = events.pop_front() else { break };
                let share = self.open_window(&event.action.to_string());
                if event.action.changes_members() && self.deviating.is_none() {
                    self.deviating = share;
                }
                self.print_progress(&event.action.to_string());
                self.last_event = event.action.to_string();
                let begun = Instant::now();
                if let Err(error) = self.carry_out(event.action) {
                    self.problems.push(format!("cannot {}: {error:#}", event.action));
                }
                if matches!(
                    event.action,
                    LabAction::Upgrade(_)
                        | LabAction::Downgrade(_)
                        | LabAction::ChangeServices(_)
                        | LabAction::ChangeCatalog(_)
                ) {
                    later += begun.elapsed();
                }
            }
            self.step()?;
        }
        Ok(())
    }

    pub(super) fn step(&mut self) -> Result<()> {
        self.poll()?;
        self.print_broken();
        self.show();
        sleep(TICK);
        Ok(())
    }

    pub(super) fn open_window(&mut self, what: &str) -> Option<f64> {
        let deviating_share = self.deviating_share();
        let live = self.counts().live;
        if let Some(traffic) = &self.traffic
            && !self.windows.is_empty()
        {
            traffic.ledger().start_window();
        }
        self.windows.push(EventReport {
            at_s: self.start.elapsed().as_secs_f64(),
            what: what.to_owned(),
            live,
            deviating_share,
            ..EventReport::default()
        });
        deviating_share
    }

    /// Stops the traffic, scrapes the members a last time, stops them, and returns the report.
    pub fn finish(mut self) -> Result<Report> {
        let duration = self.start.elapsed();
        // The shutdown gets its own window, because all connections make their last exchange at once and delay each
        // other.
        let at_end = self.open_window("ending");
        if let Some(traffic) = &self.traffic {
            traffic.stop();
        }
        self.drawn.stop();
        let stopping = Instant::now();
        while let Some(traffic) = &self.traffic {
            if traffic.is_finished() && self.drawn.is_finished() || self.is_interrupted() {
                break;
            }
            if stopping.elapsed() > FINISH_TIMEOUT {
                self.problems.push("connections did not close in time".to_owned());
                break;
            }
            self.step()?;
        }
        self.print_pending_explanations();
        self.scraper.refresh();
        self.clear_line();
        let report = self.report(duration, at_end)?;
        self.stop_members();
        Ok(report)
    }
}
