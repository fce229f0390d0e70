//! Timers and periodic tasks.

use std::time::{Duration, Instant};

use rand::RngExt;

use super::{
    Connectivity, DIRECTORY_ID_INTERVAL_MEMBERS, ID_INTERVAL_MEMBERS, LEAVE_REPEATS, Membership, Pool, Task,
    swim,
};
use crate::event::Event;

impl Membership {
    pub(super) fn schedule(&mut self, at: Instant, task: Task) {
        self.sequence += 1;
        self.tasks.insert((at, self.sequence), task);
    }

    /// Returns a random duration between half of `interval` and all of it.
    pub(super) fn jitter(&mut self, interval: Duration) -> Duration {
        interval.mul_f64(self.rng.random_range(0.5..=1.0))
    }

    /// Postpones all timers if this process was paused. Peers' datagrams are waiting in the socket, and must be read
    /// before any probe times out.
    pub(super) fn catch_up(&mut self, now: Instant) {
        if self.frozen.is_some() {
            return;
        }
        let Some(((deadline, _), _)) = self.tasks.first_key_value() else { return };
        let late = now.saturating_duration_since(*deadline);
        if late < self.config.timing.probe_timeout {
            return;
        }
        self.shift(late);
        self.counters.late += 1;
        if late > self.config.timing.lease {
            self.counters.stalls += 1;
            // A restored VM snapshot also looks like a long pause, and must not reuse a nonce.
            self.renew_session(now, 0);
            self.events.push_back(Event::Stalled { late });
        }
    }

    /// Postpones all timers by the time during which this member could not receive. That includes the bootstrap,
    /// because the seeds' replies could not have been seen.
    pub(super) fn shift(&mut self, by: Duration) {
        self.started += by;
        self.joining.postpone(by);
        self.incompatible_peers.postpone(by);
        self.old_members.values_mut().for_each(|old| old.postpone(by));
        if let Connectivity::Recovering(until) = &mut self.connectivity {
            *until += by;
        }
        let tasks = std::mem::take(&mut self.tasks);
        self.tasks = tasks.into_iter().map(|((at, sequence), task)| ((at + by, sequence), task)).collect();
    }

    pub(super) fn run(&mut self, now: Instant, task: Task) {
        match task {
            Task::Swim { epoch, timer } if epoch == self.epoch => {
                self.drive(now, |swim, io| swim::handle_timer(swim, io, timer));
            }
            // The timer belongs to an earlier foca instance.
            Task::Swim { .. } => {}
            _ if self.departed && !matches!(task, Task::Leave(_)) => {}
            Task::Tick => {
                self.joining.may_answer_stale = true;
                self.publish_if_due(now);
                self.check_reachability(now);
                self.rebuild |= matches!(self.connectivity, Connectivity::Recovering(until) if until <= now);
                self.schedule(now + self.config.timing.gossip_interval, Task::Tick);
            }
            Task::Hello => self.send_hellos(now),
            Task::Id => {
                self.publish(now);
                self.prune_former_members();
                let members_per_interval = match self.pool {
                    Pool::Forwarding => ID_INTERVAL_MEMBERS,
                    Pool::Directory => DIRECTORY_ID_INTERVAL_MEMBERS,
                };
                let stretch = (self.view.members.len() / members_per_interval).max(1) as u32;
                self.schedule(now + self.config.id_interval * stretch, Task::Id);
            }
            Task::PushPull => {
                self.request_push_pull();
                let next = self.jitter(self.config.timing.push_pull);
                self.schedule(now + next, Task::PushPull);
            }
            Task::Leave(0) => {
                self.drive(now, |swim, io| swim.leave_cluster(io));
                self.departed = true;
                self.schedule(now + self.config.timing.gossip_interval, Task::Leave(1));
            }
            Task::Leave(step) if step < LEAVE_REPEATS => {
                self.drive(now, |swim, io| swim.gossip(io));
                self.schedule(now + self.config.timing.gossip_interval, Task::Leave(step + 1));
            }
            Task::Leave(_) => {
                self.tasks.clear();
                self.events.push_back(Event::Left);
            }
        }
    }
}
