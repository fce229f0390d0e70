//! Runs the programs of `[[hook]]` when this member takes or releases a VIP.
//!
//! The task only reads the [`Advertiser`]'s result, so no hook can delay a failover. Each VIP has a [`HookQueue`], which
//! runs one program at a time.

mod queue;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_config::{Config, HookConfig, shown};
use phalanx_flow::MemberId;
use phalanx_health::run_program;
use phalanx_status::{ChangeLevel, Code, EventKind, Problems, Reporter, Severity, Subject, condition, named};
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};

use self::queue::{HookQueue, Run};
use crate::hook_state::HookOffer;
use crate::{Advertisements, Advertiser};

/// The most programs that run at once. A member may take thousands of VIPs in one failover.
const MAX_RUNNING: usize = 32;

/// The longest that an exiting member waits for its hooks. phalanx.service gives it three minutes.
const EXIT_WAIT: Duration = Duration::from_secs(120);

/// Owns the task that runs the hooks.
pub struct Hooks {
    advertiser: Arc<Advertiser>,
    hooks: watch::Sender<Vec<HookConfig>>,
    task: JoinHandle<()>,
}

impl Hooks {
    /// Spawns the task.
    pub fn start(config: &Config, advertiser: Arc<Advertiser>, problems: Problems) -> Self {
        let (hooks, receiver) = watch::channel(config.hooks.clone());
        let task = Task {
            local: config.member.id,
            address: config.member.address,
            advertiser: Arc::clone(&advertiser),
            reporter: problems.reporter(),
            problems,
            vips: BTreeMap::new(),
            running: JoinSet::new(),
        };
        Self { advertiser, hooks, task: tokio::spawn(task.run(receiver)) }
    }

    /// Applies the hooks of a reloaded file.
    pub fn set(&self, hooks: &[HookConfig]) {
        if *self.hooks.borrow() != hooks {
            self.advertiser.set_hook_vips(advertised_by(hooks));
            self.hooks.send_replace(hooks.to_vec());
        }
    }

    /// Releases all VIPs, and waits for their hooks. Those that fail are not run again.
    pub async fn finish(self) {
        self.advertiser.leave();
        drop(self.hooks);
        let _ = tokio::time::timeout(EXIT_WAIT, self.task).await;
    }
}

/// Returns the VIPs that `hooks` advertise.
pub(crate) fn advertised_by(hooks: &[HookConfig]) -> BTreeSet<IpAddr> {
    hooks.iter().filter(|hook| hook.advertises).flat_map(|hook| hook.addresses.iter().copied()).collect()
}

struct Task {
    local: MemberId,
    address: IpAddr,
    advertiser: Arc<Advertiser>,
    problems: Problems,
    reporter: Reporter,
    vips: BTreeMap<IpAddr, Vip>,
    running: JoinSet<(IpAddr, Run, Result<(), String>)>,
}

/// A VIP that has hooks.
#[derive(Default)]
struct Vip {
    queue: HookQueue,
    /// The peer that had the VIP last.
    previous: Option<MemberId>,
    /// See [`HookOffer::takes`].
    takes: u32,
    /// The peers' counts, as far as they have been followed by a run on this member.
    takes_by_peers: BTreeMap<MemberId, u32>,
}

impl Task {
    async fn run(mut self, mut hooks: watch::Receiver<Vec<HookConfig>>) {
        let (mut changes, mut is_exiting) = (self.advertiser.subscribe(), false);
        loop {
            let now = Instant::now();
            self.follow(&self.advertiser.current(), &hooks.borrow());
            self.start_runs(now, is_exiting);
            self.publish();
            if is_exiting && self.running.is_empty() {
                return;
            }
            let retries = self.vips.values().filter_map(|vip| vip.queue.poll_timeout());
            let retry_at = retries.filter(|at| *at > now).min();
            tokio::select! {
                Ok(()) = changes.changed() => {}
                result = hooks.changed(), if !is_exiting => is_exiting = result.is_err(),
                Some(Ok((vip, run, result))) = self.running.join_next() => self.handle_result(vip, &run, result),
                () = tokio::time::sleep_until(retry_at.unwrap_or(now).into()), if retry_at.is_some() => {}
            }
        }
    }

    /// Tells each queue whether this member has its VIP.
    fn follow(&mut self, current: &Advertisements, hooks: &[HookConfig]) {
        let is_covered = |vip: &IpAddr| hooks.iter().any(|hook| hook.covers(*vip));
        for (address, _) in current
            .vips
            .iter()
            .filter(|(address, vip)| is_covered(address) && !vip.is_gateway && vip.source_prefix.is_none())
        {
            self.vips.entry(*address).or_default();
        }
        for (&address, vip) in &mut self.vips {
            vip.queue.set_hooks(hooks.iter().filter(|hook| hook.covers(address)).cloned().collect());
            vip.queue.set_serves_nobody(current.vips.get(&address).is_some_and(|state| state.serves_nobody));
            let takes_by_peers = current.takes_by_peers(self.local, address);
            match (vip.queue.has_vip(), current.has(address)) {
                // After a partition or a false suspicion, the address leads to whichever member ran its hook last.
                (Some(true), Some(true)) => {
                    if takes_by_peers.iter().any(|(peer, takes)| vip.takes_by_peers.get(peer) != Some(takes))
                    {
                        vip.queue.advertise_again();
                    }
                }
                (_, Some(true)) => vip.queue.set_vip(true, current.reason_to_take(address, vip.previous)),
                (Some(true), _) => vip.queue.set_vip(false, current.reason_to_release(address)),
                (None, Some(false)) => vip.queue.set_vip(false, "start"),
                (Some(false), _) | (None, None) => {}
            }
            vip.takes_by_peers = takes_by_peers;
            let holder = current.holder(address).filter(|holder| *holder != self.local);
            vip.previous = if vip.queue.has_vip() == Some(true) { None } else { holder.or(vip.previous) };
        }
    }

    fn start_runs(&mut self, now: Instant, is_exiting: bool) {
        for (&address, vip) in &mut self.vips {
            if self.running.len() >= MAX_RUNNING {
                return;
            }
            let Some(run) = vip.queue.poll_run((!is_exiting).then_some(now)) else { continue };
            let environment = [
                ("PHALANX_VIP", address.to_string()),
                ("PHALANX_EVENT", run.event().to_owned()),
                ("PHALANX_REASON", run.reason.to_owned()),
                ("PHALANX_MEMBER_ADDRESS", self.address.to_string()),
            ];
            self.running.spawn(async move {
                let result =
                    run_program(run.command(), run.hook.run_as().as_ref(), &environment, run.hook.timeout)
                        .await;
                (address, run, result)
            });
        }
    }

    fn handle_result(&mut self, address: IpAddr, run: &Run, result: Result<(), String>) {
        let Some(vip) = self.vips.get_mut(&address) else { return };
        let (program, event, reason) = (shown(&run.command()[0]), run.event(), run.reason);
        // A run that fails may have moved the address all the same.
        vip.takes = vip.takes.wrapping_add(u32::from(run.advertises()));
        if result.is_ok() {
            tracing::info!(vip = %address, %program, event, reason, "hook succeeded");
            let text = format!(
                "member {} ran hook {program} to {event} VIP {address} ({reason})",
                named(self.local)
            );
            self.problems.history().add(EventKind::Vip, ChangeLevel::Info, Subject::vip(address), &text);
        }
        vip.queue.handle_result(Instant::now(), run, result);
    }

    /// Reports the failed hooks, and publishes the state of each VIP's hooks to the peers.
    fn publish(&mut self) {
        let mut offers = BTreeMap::new();
        let mut failures = Vec::new();
        for (&address, Vip { queue, takes, .. }) in &self.vips {
            // A member that cannot tell whether it has the VIP has nothing to run.
            if let Some(has_vip) = queue.has_vip() {
                let completed = queue.is_idle().then_some(has_vip);
                offers.insert(
                    address,
                    HookOffer { takes: *takes, is_in_place: queue.is_advertised(), completed },
                );
            }
            let Some((run, error)) = queue.failure() else { continue };
            let (code, effect) = if run.advertises() {
                (Code::VipNotAdvertised, ", so clients may not reach it")
            } else {
                (Code::HookFails, "")
            };
            let (program, event) = (shown(&run.command()[0]), run.event());
            let detail = format!("hook {program} fails to {event} VIP {address}{effect}: {error}");
            let failure = condition!((code, Subject::vip(address)), Severity::Warning, "hook failed", detail, vip = %address, %program, event);
            failures.push(failure.at_once());
        }
        self.reporter.report(Instant::now(), failures);
        self.advertiser.set_hook_offers(offers);
        let current = self.advertiser.current();
        self.vips.retain(|address, vip| current.vips.contains_key(address) || !vip.queue.is_idle());
    }
}
