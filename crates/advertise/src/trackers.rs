//! Runs the programs of `[[tracker]]`, and passes the changes of this member's priority to the [`Advertiser`].

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use phalanx_config::{RunAs, TrackerConfig, shown_program};
use phalanx_health::run_program;
use tokio::sync::{mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::MissedTickBehavior;

use crate::Advertiser;

/// What one tracker adds to the priority.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PriorityChange {
    /// The VIPs, or none for all.
    pub(crate) addresses: Vec<IpAddr>,
    pub(crate) amount: i32,
}

/// Owns the task that runs the trackers. Dropping the value kills their programs.
pub struct Trackers(watch::Sender<Vec<TrackerConfig>>);

impl Trackers {
    /// Spawns the task.
    pub fn start(trackers: &[TrackerConfig], advertiser: Arc<Advertiser>) -> Self {
        let (sender, receiver) = watch::channel(trackers.to_vec());
        // A starting member must not take a VIP by a priority that it may not have.
        advertiser.set_priority_changes(changes(trackers, |_| false));
        tokio::spawn(run(receiver, advertiser));
        Self(sender)
    }

    /// Applies the trackers of a reloaded file. Unchanged programs keep their results.
    pub fn set(&self, trackers: &[TrackerConfig]) {
        if *self.0.borrow() != trackers {
            self.0.send_replace(trackers.to_vec());
        }
    }
}

/// What determines a tracker's result. Trackers that differ only in their VIPs and weights share one.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Script {
    command: Vec<String>,
    run_as: Option<RunAs>,
    interval: Duration,
    timeout: Duration,
    rise: u32,
    fall: u32,
}

impl Script {
    fn of(tracker: &TrackerConfig) -> Self {
        let TrackerConfig { interval, timeout, rise, fall, .. } = *tracker;
        Self { command: tracker.command.clone(), run_as: tracker.run_as(), interval, timeout, rise, fall }
    }

    /// Runs the program periodically, and sends each change of its verdict.
    async fn run(self, verdicts: mpsc::Sender<(Self, bool)>) {
        let mut ticks = tokio::time::interval(self.interval);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let mut verdict = Verdict::default();
        loop {
            ticks.tick().await;
            let result = run_program(&self.command, self.run_as.as_ref(), &[], self.timeout).await;
            if verdict.handle_result(result.is_ok(), if result.is_ok() { self.rise } else { self.fall }) {
                let program = shown_program(&self.command[0]);
                match &result {
                    Ok(()) => tracing::info!(%program, "tracker passes"),
                    Err(reason) => tracing::warn!(%program, reason, "tracker fails"),
                }
                let _ = verdicts.send((self.clone(), result.is_ok())).await;
            }
        }
    }
}

#[derive(Default)]
struct Verdict {
    passes: Option<bool>,
    /// The consecutive results that contradict `passes`.
    streak: u32,
}

impl Verdict {
    /// Returns true if the verdict has changed. The first result decides, and later ones do when `needed` agree.
    fn handle_result(&mut self, passed: bool, needed: u32) -> bool {
        self.streak = if self.passes == Some(passed) { 0 } else { self.streak + 1 };
        let has_changed = self.passes.is_none() || self.streak >= needed;
        if has_changed {
            *self = Self { passes: Some(passed), streak: 0 };
        }
        has_changed
    }
}

async fn run(mut trackers: watch::Receiver<Vec<TrackerConfig>>, advertiser: Arc<Advertiser>) {
    let (sender, mut verdicts) = mpsc::channel(1);
    let mut tasks = JoinSet::new();
    let mut scripts: HashMap<Script, (AbortHandle, bool)> = HashMap::new();
    let mut is_reload = false;
    loop {
        let current = trackers.borrow_and_update().clone();
        let mut before = std::mem::take(&mut scripts);
        for script in current.iter().map(Script::of) {
            // A tracker that a reload adds passes until its first result, so that it does not move a VIP by itself.
            scripts.entry(script).or_insert_with_key(|script| {
                before
                    .remove(script)
                    .unwrap_or_else(|| (tasks.spawn(script.clone().run(sender.clone())), is_reload))
            });
        }
        before.into_values().for_each(|(task, _)| task.abort());
        while tasks.try_join_next().is_some() {}
        is_reload = true;
        advertiser.set_priority_changes(changes(&current, |tracker| scripts[&Script::of(tracker)].1));
        tokio::select! {
            result = trackers.changed() => if result.is_err() {
                return;
            },
            Some((script, passes)) = verdicts.recv() => {
                scripts.entry(script).and_modify(|(_, verdict)| *verdict = passes);
            }
        }
    }
}

fn changes(trackers: &[TrackerConfig], passes: impl Fn(&TrackerConfig) -> bool) -> Vec<PriorityChange> {
    let change = |tracker: &TrackerConfig| PriorityChange {
        addresses: tracker.addresses.clone(),
        amount: tracker.change(passes(tracker)),
    };
    trackers.iter().map(change).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_result_decides_and_later_ones_need_a_streak() {
        let mut verdict = Verdict::default();
        let results = [false, true, false, true, true, true, false, false, false];
        let changes = results.map(|passed| verdict.handle_result(passed, if passed { 2 } else { 3 }));
        assert_eq!(changes, [true, false, false, false, true, false, false, false, true]);
    }
}
