//! Decides which hook of one VIP runs next (sans-io).
//!
//! The hooks run one after the other, in the order of the file. One that fails does not hold up the next, and is run
//! again until it succeeds or the VIP moves. If the VIP moves away and back during a run, nothing more runs.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use phalanx_config::HookConfig;

/// The pause after a first failure. It doubles up to [`MAX_PAUSE`].
const FIRST_PAUSE: Duration = Duration::from_secs(1);

/// The longest pause, and so the longest that a repaired hook waits.
const MAX_PAUSE: Duration = Duration::from_secs(30);

/// One run of a hook's program.
#[derive(Clone, Debug)]
pub(super) struct Run {
    pub(super) hook: HookConfig,
    takes: bool,
    pub(super) reason: &'static str,
}

impl Run {
    /// The program and its arguments, or nothing if the hook has none for this event.
    pub(super) fn command(&self) -> &[String] {
        if self.takes { &self.hook.on_take } else { &self.hook.on_release }.as_deref().unwrap_or_default()
    }

    pub(super) const fn event(&self) -> &'static str {
        if self.takes { "take" } else { "release" }
    }

    pub(super) const fn advertises(&self) -> bool {
        self.takes && self.hook.advertises
    }

    const fn may_promote(&self) -> bool {
        self.takes && !self.hook.advertises
    }
}

#[derive(Debug)]
struct Failure {
    run: Run,
    error: String,
    pause: Duration,
    retry_at: Instant,
}

/// The hooks of one VIP.
#[derive(Debug, Default)]
pub(super) struct HookQueue {
    hooks: Vec<HookConfig>,
    /// Whether the member has the VIP, and why.
    wanted: Option<(bool, &'static str)>,
    /// The state to which the runs below lead.
    begun: Option<bool>,
    waiting: VecDeque<Run>,
    running: Option<Run>,
    failures: Vec<Failure>,
    /// The member's servers are drained, so none may be promoted.
    serves_nobody: bool,
}

impl HookQueue {
    pub(super) fn has_vip(&self) -> Option<bool> {
        self.wanted.map(|(has_vip, _)| has_vip)
    }

    /// Returns true if the member has the VIP, and all hooks that advertise it have succeeded.
    pub(super) fn is_advertised(&self) -> bool {
        let failed = self.failures.iter().map(|failure| &failure.run);
        self.has_vip() == Some(true)
            && self.begun == Some(true)
            && !self.waiting.iter().chain(&self.running).chain(failed).any(Run::advertises)
    }

    pub(super) fn is_idle(&self) -> bool {
        self.has_vip() == self.begun
            && self.waiting.iter().all(|run| self.serves_nobody && run.may_promote())
            && self.running.is_none()
            && self.failures.is_empty()
    }

    /// Returns the worst failure that awaits a retry.
    pub(super) fn failure(&self) -> Option<(&Run, &str)> {
        let worst = self.failures.iter().min_by_key(|failure| !failure.run.advertises())?;
        Some((&worst.run, &worst.error))
    }

    /// Replaces the hooks. A new or changed one runs for the present state.
    pub(super) fn set_hooks(&mut self, hooks: Vec<HookConfig>) {
        let before = std::mem::replace(&mut self.hooks, hooks);
        self.waiting.retain(|run| self.hooks.contains(&run.hook));
        self.failures.retain(|failure| self.hooks.contains(&failure.run.hook));
        self.queue("reload", |hook| !before.contains(hook));
    }

    pub(super) const fn set_serves_nobody(&mut self, serves_nobody: bool) {
        self.serves_nobody = serves_nobody;
    }

    pub(super) const fn set_vip(&mut self, has_vip: bool, reason: &'static str) {
        self.wanted = Some((has_vip, reason));
    }

    /// Runs the hooks that advertise the VIP again, because a peer has run its own.
    pub(super) fn advertise_again(&mut self) {
        if !self.waiting.iter().any(Run::advertises) && self.failures.iter().all(|one| !one.run.advertises())
        {
            self.queue("conflict", |hook| hook.advertises);
        }
    }

    /// Returns the next run, which [`Self::handle_result`] must follow. Without `now`, no failed one is repeated.
    pub(super) fn poll_run(&mut self, now: Option<Instant>) -> Option<Run> {
        if self.running.is_some() {
            return None;
        }
        if let Some((has_vip, reason)) = self.wanted.filter(|(has_vip, _)| self.begun != Some(*has_vip)) {
            self.begun = Some(has_vip);
            self.waiting.clear();
            self.failures.clear();
            self.queue(reason, |_| true);
        }
        // A run that may promote a drained server keeps its place until the undrain.
        let serves_nobody = self.serves_nobody;
        let may_run = |run: &Run| !(serves_nobody && run.may_promote());
        let due = || {
            let mut due = self.failures.iter().filter(|failure| Some(failure.retry_at) <= now);
            due.find(|failure| may_run(&failure.run)).map(|failure| failure.run.clone())
        };
        let next = self.waiting.iter().position(may_run);
        self.running = next.and_then(|position| self.waiting.remove(position)).or_else(due);
        self.running.clone()
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.failures.iter().map(|failure| failure.retry_at).min()
    }

    pub(super) fn handle_result(&mut self, now: Instant, run: &Run, result: Result<(), String>) {
        self.running = None;
        let earlier = self.failures.extract_if(.., |failure| failure.run.hook == run.hook).last();
        if let Some(error) = result.err().filter(|_| self.hooks.contains(&run.hook)) {
            let pause = earlier.map_or(FIRST_PAUSE, |earlier| MAX_PAUSE.min(earlier.pause * 2));
            self.failures.push(Failure { run: run.clone(), error, pause, retry_at: now + pause });
        }
    }

    fn queue(&mut self, reason: &'static str, is_wanted: impl Fn(&HookConfig) -> bool) {
        let Some(takes) = self.begun else { return };
        let runs = self.hooks.iter().filter(|hook| is_wanted(hook)).map(|hook| Run {
            hook: hook.clone(),
            takes,
            reason,
        });
        self.waiting.extend(runs.filter(|run| !run.command().is_empty()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hook(name: &str, advertises: bool) -> HookConfig {
        let command = Some(vec![name.to_owned()]);
        HookConfig {
            addresses: Vec::new(),
            on_take: command.clone(),
            on_release: command,
            user: None,
            group: None,
            timeout: MAX_PAUSE,
            advertises,
        }
    }

    fn holding(hooks: &[HookConfig]) -> HookQueue {
        let mut queue = HookQueue::default();
        queue.set_hooks(hooks.to_vec());
        queue.set_vip(true, "start");
        queue
    }

    /// Completes all runs that are due, of which the programs named `bad` fail.
    fn runs(queue: &mut HookQueue, now: Instant) -> Vec<String> {
        let next = || {
            let run = queue.poll_run(Some(now))?;
            assert!(queue.poll_run(Some(now)).is_none(), "two programs run at once");
            queue.handle_result(
                now,
                &run,
                if run.command() == ["bad"] { Err("failed".to_owned()) } else { Ok(()) },
            );
            Some(format!("{} {} {}", run.command()[0], run.event(), run.reason))
        };
        std::iter::from_fn(next).collect()
    }

    #[test]
    fn member_that_serves_nobody_promotes_nothing_until_it_is_undrained() {
        let now = Instant::now();
        let mut queue = holding(&[hook("promote", false), hook("move", true)]);
        queue.set_serves_nobody(true);
        assert_eq!(runs(&mut queue, now), ["move take start"]);
        assert!(queue.is_idle() && queue.is_advertised());
        queue.set_serves_nobody(false);
        assert_eq!(runs(&mut queue, now), ["promote take start"]);
        queue.set_serves_nobody(true);
        queue.set_vip(false, "drain");
        assert_eq!(runs(&mut queue, now), ["promote release drain", "move release drain"]);
    }

    #[test]
    fn failed_hook_is_repeated_with_growing_pauses_until_the_vip_moves() {
        let (mut queue, mut now) = (holding(&[hook("bad", false), hook("good", false)]), Instant::now());
        assert_eq!(runs(&mut queue, now), ["bad take start", "good take start"]);
        for seconds in [1, 2, 4, 8, 16, 30, 30] {
            now += Duration::from_secs(seconds);
            assert_eq!(queue.poll_timeout(), Some(now));
            assert!(queue.poll_run(None).is_none(), "an exiting member repeats nothing");
            assert_eq!(runs(&mut queue, now), ["bad take start"]);
        }
        queue.set_vip(false, "drain");
        assert_eq!(runs(&mut queue, now), ["bad release drain", "good release drain"]);
    }

    #[test]
    fn release_waits_for_the_running_take() {
        let (mut queue, now) = (holding(&[hook("a", false)]), Instant::now());
        let take = queue.poll_run(Some(now)).unwrap();
        queue.set_vip(false, "leave");
        assert!(queue.poll_run(Some(now)).is_none());
        queue.handle_result(now, &take, Ok(()));
        assert_eq!(runs(&mut queue, now), ["a release leave"]);
        assert!(queue.is_idle());
    }

    #[test]
    fn reload_runs_only_the_changed_hook_and_forgets_the_failure_of_its_predecessor() {
        let (mut queue, now) = (holding(&[hook("a", false), hook("bad", true)]), Instant::now());
        runs(&mut queue, now);
        assert!(queue.failure().is_some() && !queue.is_advertised());
        queue.set_hooks(vec![hook("a", false), hook("b", true)]);
        assert_eq!(runs(&mut queue, now), ["b take reload"]);
        assert!(queue.failure().is_none() && queue.is_advertised());
        queue.advertise_again();
        assert!(!queue.is_advertised());
        assert_eq!(runs(&mut queue, now), ["b take conflict"]);
    }
}
