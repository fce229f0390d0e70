//! Injects the faults of the environment, and watches the members' problems meanwhile.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use phalanx_admin::Subject;

use super::super::action::LabAction;
use super::super::environment::{
    CLEARED_WITHIN, Cause, FAULT_LENGTH, Fault, Injected, Observer, ProblemCheck, Timeline, schedule,
    set_disk_hung,
};
use super::super::traffic::ConnectionLedger;
use super::Lab;

/// The time after a fault in which a member may still raise a problem because of it.
const AFTERMATH: Duration = Duration::from_secs(5);
/// How often the members' current problems are read.
const POLL_PERIOD: Duration = Duration::from_millis(250);

/// The faults and problems of a run so far.
#[derive(Debug, Default)]
pub(super) struct State {
    observer: Option<Observer>,
    faults: Vec<Injected>,
    /// The indexes of the faults that have not been removed yet.
    active: Vec<usize>,
    /// The current problems by code and subject, each with its detail.
    listed: BTreeMap<(String, Subject), String>,
    listed_at: Option<Instant>,
}

impl Lab {
    pub(super) fn watch_problems(&mut self) -> Result<()> {
        let members = &self.world.members[..self.options.members as usize];
        self.environment.observer = Some(Observer::start(members)?);
        Ok(())
    }

    pub(super) fn begin_fault(&mut self, fault: Fault, length: Duration) -> Result<()> {
        let State { faults, active, .. } = &self.environment;
        let overlaps = |other: Fault| {
            other.name() == fault.name() && other.target().zip(fault.target()).is_none_or(|(a, b)| a == b)
        };
        ensure!(!active.iter().any(|index| overlaps(faults[*index].cause.fault)), "it is still active");
        let now = Instant::now();
        self.set_fault(fault, true)?;
        let injected = Injected { cause: self.cause(fault), active: now..now + length };
        self.environment.active.push(self.environment.faults.len());
        self.environment.faults.push(injected);
        Ok(())
    }

    fn set_fault(&self, fault: Fault, is_active: bool) -> Result<()> {
        let Fault::HangDisk(id) = fault else { return self.world.set_fault(fault, is_active) };
        let member = self.members.iter().find(|member| member.id == id);
        set_disk_hung(member.context("there is no such member in this lab")?, is_active)
    }

    /// Removes the faults that have expired, and prints the problems that have begun or ended.
    pub(super) fn poll_environment(&mut self, now: Instant) -> Result<()> {
        let State { faults, active, .. } = &mut self.environment;
        let expired = active.extract_if(.., |index| faults[*index].active.end <= now);
        for fault in expired.map(|index| faults[index].cause.fault).collect::<Vec<_>>() {
            self.set_fault(fault, false)?;
            self.print_progress(&format!("{fault} ended"));
        }
        let state = &mut self.environment;
        let is_due = state.listed_at.is_none_or(|at| now - at >= POLL_PERIOD);
        let Some(observer) = state.observer.as_ref().filter(|_| is_due) else { return Ok(()) };
        let current = observer.current().into_iter().map(|it| ((it.code, it.subject), it.detail)).collect();
        state.listed_at = Some(now);
        let (before, after) = (std::mem::replace(&mut state.listed, current), &self.environment.listed);
        for (these, others, what) in [(after, &before, "problem"), (&before, after, "resolved")] {
            for ((code, _), detail) in these.iter().filter(|(key, _)| !others.contains_key(key)) {
                self.print_progress(&format!("{what} {code}: {detail}"));
            }
        }
        Ok(())
    }

    /// Injects one random fault after another until the run's time is up.
    pub(super) fn random_faults(&mut self, seed: u64) -> Result<()> {
        for fault in schedule(seed, self.options.members, self.options.backends) {
            if !self.world.supports(fault) {
                continue;
            }
            // A problem of an earlier fault must not pass for this one's.
            let cause = self.cause(fault);
            self.wait_for_problems(|observer| !observer.current().iter().any(|it| cause.is_named_by(it)))?;
            if !self.wait_until_protected()? || self.start.elapsed() >= self.options.duration() {
                break;
            }
            let action = LabAction::Environment(fault, FAULT_LENGTH);
            self.open_window(&action.to_string());
            self.print_progress(&action.to_string());
            self.last_event = action.to_string();
            self.carry_out(action)?;
        }
        Ok(())
    }

    /// Runs until the faults have ended, and then until the problems are as `wanted` or have outlasted the faults too long.
    pub(super) fn wait_for_problems(&mut self, wanted: impl Fn(&Observer) -> bool) -> Result<()> {
        let Some(end) = self.environment.faults.iter().map(|fault| fault.active.end).max() else {
            return Ok(());
        };
        self.run_for((end + AFTERMATH).saturating_duration_since(Instant::now()))?;
        while self.environment.observer.as_ref().is_some_and(|observer| !wanted(observer))
            && end.elapsed() < CLEARED_WITHIN + AFTERMATH
            && !self.is_interrupted()
        {
            self.run_for(POLL_PERIOD)?;
        }
        Ok(())
    }

    /// Checks the problems of a run that has lasted for `duration`, and adds the violations to the lab's own problems.
    pub(super) fn check_problems(
        &mut self,
        duration: Duration,
        ledger: &ConnectionLedger,
    ) -> Option<ProblemCheck> {
        let observer = self.environment.observer.take()?;
        let (run, faults) = (self.start..self.start + duration, &self.environment.faults);
        let (check, violations) =
            Timeline { run, faults, failures: ledger.failures(), samples: &observer.samples() }.check();
        self.problems.extend(violations);
        Some(check)
    }

    fn cause(&self, fault: Fault) -> Cause {
        let backend = fault.target().filter(|_| fault.is_at_backend()).map(|number| self.backend_key(number));
        Cause {
            fault,
            topology: self.world.options.topology,
            service: self.services.name(),
            vip: self.world.service(),
            backend,
        }
    }
}
