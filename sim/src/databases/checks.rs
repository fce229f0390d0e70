//! Runs a member's checks over the simulated network, on the schedule of the `health` crate.

use std::sync::Arc;
use std::time::Duration;

use phalanx_config::CheckKey;
use phalanx_decisions::backends::{CheckResult, Subscriber};
use rand::RngExt as _;

use super::member::Input;
use super::scenario::Filter;
use super::{Planted, STEP, World};
use crate::member::checked;

/// TCP repeats a SYN after this time, and doubles it each time.
const FIRST_RETRANSMISSION: Duration = Duration::from_secs(1);

/// One member's check of one server.
pub(super) struct Check {
    pub(super) key: Arc<CheckKey>,
    subscriber: Subscriber,
    server: usize,
    state: State,
    /// Only the timer with this number is valid.
    timer: u64,
    requested_at: Option<Duration>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Idle,
    Connecting { began: Duration },
    AwaitingReply { began: Duration },
}

/// What one step of a running check leads to.
enum Progress {
    Ends(CheckResult),
    Waits(Duration),
}

impl Check {
    pub(super) const fn new(key: Arc<CheckKey>, subscriber: Subscriber, server: usize) -> Self {
        Self { key, subscriber, server, state: State::Idle, timer: 0, requested_at: None }
    }
}

impl World<'_> {
    /// Abandons all running checks of a member, and begins each again now.
    pub(super) fn begin_checks(&mut self, member: usize) {
        let count = self.machines[member].process.as_ref().map_or(0, |process| process.checks.len());
        for index in 0..count {
            self.begin_check(member, index);
        }
    }

    fn begin_check(&mut self, member: usize, index: usize) {
        let Some(process) = self.machines[member].process.as_mut() else { return };
        process.checks[index].state = State::Idle;
        self.set_check_timer(member, index, Duration::ZERO);
    }

    /// Begins a check ahead of its schedule, at most once in each interval.
    pub(super) fn request_check(&mut self, member: usize, key: &CheckKey) {
        let Some(process) = self.machines[member].process.as_mut() else { return };
        let Some(index) = process.checks.iter().position(|check| *check.key == *key) else { return };
        let check = &mut process.checks[index];
        let is_allowed = check.requested_at.is_none_or(|at| self.now >= at + key.interval);
        if is_allowed && check.state == State::Idle && !check.subscriber.is_undecided() {
            check.requested_at = Some(self.now);
            self.begin_check(member, index);
        }
    }

    /// Sends a check's next SYN, or looks for its reply.
    pub(super) fn step_check(&mut self, member: usize, index: usize, timer: u64) {
        let now = self.now;
        let Some(process) = self.machines[member].process.as_mut() else { return };
        let check = &mut process.checks[index];
        if check.timer != timer {
            return;
        }
        if check.state == State::Idle {
            check.state = State::Connecting { began: now };
        }
        let server = &self.truth.servers[check.server];
        let filter = self.truth.filter(member, check.server);
        let is_reached = self.truth.reaches(member, server.host) && filter != Filter::Drops;
        let is_refused = filter == Filter::Rejects || !server.runs;
        let is_planted = |fault| self.planted == Some(fault);
        let connect_timeout = if is_planted(Planted::ConnectTimeoutIgnored) {
            check.key.timeout
        } else {
            check.key.connect_timeout
        };
        let refusal = if is_planted(Planted::RejectionIsLocal) && filter == Filter::Rejects {
            CheckResult::NotRun
        } else if is_planted(Planted::RefusalIsDenial) {
            CheckResult::Denied
        } else {
            CheckResult::Rejected
        };
        let (began, progress) = match check.state {
            State::Idle => return,
            State::Connecting { began } if now >= began + connect_timeout => {
                (began, Progress::Ends(CheckResult::Silent))
            }
            State::Connecting { began } if !is_reached => {
                let next_syn = now - began + FIRST_RETRANSMISSION;
                (began, Progress::Waits(next_syn.min(began + connect_timeout - now)))
            }
            State::Connecting { began } | State::AwaitingReply { began } if is_reached && is_refused => {
                (began, Progress::Ends(refusal))
            }
            State::Connecting { began } => {
                check.state = State::AwaitingReply { began };
                (began, Progress::Waits(server.delay.min(check.key.timeout) + Duration::from_millis(2)))
            }
            State::AwaitingReply { began }
                if is_reached && !server.is_frozen && server.delay < check.key.timeout =>
            {
                (
                    began,
                    Progress::Ends(if self.truth.takes_writes(check.server) {
                        CheckResult::Passed
                    } else if is_planted(Planted::WrongRoleIgnored) {
                        CheckResult::Silent
                    } else if is_planted(Planted::PromotionIgnored) {
                        CheckResult::Rejected
                    } else {
                        CheckResult::Denied
                    }),
                )
            }
            State::AwaitingReply { began } if now >= began + check.key.timeout => (
                began,
                Progress::Ends(if is_planted(Planted::StallIsWrongRole) {
                    CheckResult::Rejected
                } else {
                    CheckResult::Silent
                }),
            ),
            State::AwaitingReply { began } => {
                (began, Progress::Waits(STEP.min(began + check.key.timeout - now)))
            }
        };
        match progress {
            Progress::Ends(outcome) => self.end_check(member, index, began, outcome),
            Progress::Waits(wait) => self.set_check_timer(member, index, wait),
        }
    }

    fn end_check(&mut self, member: usize, index: usize, began: Duration, outcome: CheckResult) {
        let checked = checked(self.epoch + began, self.clock(), outcome);
        let Some(process) = self.machines[member].process.as_mut() else { return };
        let check = &mut process.checks[index];
        check.state = State::Idle;
        let change = check.subscriber.record(&checked);
        let interval =
            if check.subscriber.is_undecided() { check.key.retry_interval } else { check.key.interval };
        let next = began + interval.mul_f64(self.rng.random_range(0.9..1.1));
        self.set_check_timer(member, index, next.saturating_sub(self.now));
        self.with_verdicts(member, |verdicts, context| verdicts.handle_changes(context, change));
    }

    fn set_check_timer(&mut self, member: usize, index: usize, after: Duration) {
        let Some(process) = self.machines[member].process.as_mut() else { return };
        let check = &mut process.checks[index];
        check.timer += 1;
        let timer = check.timer;
        self.send(after, member, Input::Check { index, timer });
    }
}
