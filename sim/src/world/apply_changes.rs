//! Applies each [`Change`] to the simulated cluster.

use std::time::Duration;

use phalanx_decisions::backends::CheckResult;
use phalanx_forwarder::{Forwarder as _, STALE_AFTER};
use rand::RngExt as _;

use super::World;
use super::event::{Event, Reply};
use super::server_behaviour::AcceptQueue;
use crate::faults::Fault;
use crate::schedule::Change;
use crate::settings::{Balancer, stream};

/// The range of delays with which a health check result or a reload reaches each member.
const HEALTH_LAG: [Duration; 2] = [Duration::from_millis(100), Duration::from_millis(1_500)];

/// A forwarder keeps its lease for this long without its daemon, as the XDP program does.
const LEASE_WITHOUT_DAEMON: Duration = Duration::from_millis(100);
/// A forwarder without its daemon still decides for this long where no other member can (rule 10).
const STAND_IN_WITHOUT_DAEMON: Duration = Duration::from_millis(500);

impl World {
    pub(super) fn change(&mut self, index: usize) {
        let Some((_, change)) = self.schedule.get(index).cloned() else { return };
        self.log(|| format!("-- {change}"));
        self.check(|checker, world, findings| checker.before_change(world, &change, findings));
        self.last_change = change.kind();
        self.apply_change(&change);
        self.check(|checker, world, findings| checker.after_change(world, &change, findings));
    }

    fn apply_change(&mut self, change: &Change) {
        match *change {
            Change::Crash(node) => {
                self.count_crash(node);
                self.crash(node);
                self.note_orphans();
            }
            Change::CrashDaemon(node) => {
                if self.nodes[node].process.is_some() && self.settings.balancer == Balancer::Phalanx {
                    self.end_daemon(node, false);
                    if self.settings.chaos.is_some() {
                        self.announce_to_router(node, false, self.nodes[node].life);
                    }
                }
            }
            Change::Start(node) => {
                let phalanx = self.settings.balancer == Balancer::Phalanx;
                let down = self.nodes[node].process.is_none() && self.nodes[node].forwarder.is_none();
                if (phalanx && down) || (!phalanx && !self.next_hops.contains(&node)) {
                    self.nodes[node].leaving = false;
                    self.start_daemon(node);
                }
            }
            Change::Adopt(node) => {
                if self.nodes[node].process.is_none() && self.nodes[node].forwarder.is_some() {
                    self.start_daemon(node);
                }
            }
            Change::Leave(node) => {
                if self.settings.balancer != Balancer::Phalanx {
                    self.nodes[node].leaving = true;
                    let life = self.nodes[node].life;
                    self.announce_to_router(node, false, life);
                } else if self.nodes[node].runs() {
                    self.begin_leave(node);
                }
            }
            Change::Reweight(node, weight) => self.nodes[node].weight = weight,
            Change::Stall(node, length) => self.stall(node, length),
            Change::StallDaemon(node, length) => {
                self.nodes[node].sync_forwarder_clock(self.now);
                self.stall(node, length);
                self.stop_lease_renewal(node);
                (self.nodes[node].keeps_forwarding, self.nodes[node].silent_since) = (true, None);
            }
            Change::Unplug(node) => {
                (self.nodes[node].group, self.nodes[node].is_unplugged) = (1, true);
                self.announce_to_router(node, false, self.nodes[node].life);
            }
            Change::Partition(ref nodes) => {
                for node in nodes {
                    self.nodes[*node].group = 1;
                }
            }
            Change::Heal => {
                self.is_merging |= !self.all_linked();
                self.cuts.clear();
                self.nodes.iter_mut().for_each(|node| node.group = 0);
                for node in 0..self.nodes.len() {
                    if std::mem::take(&mut self.nodes[node].is_unplugged) {
                        self.announce_to_router(node, true, self.nodes[node].life);
                    }
                }
                self.unblock();
                self.credit_partitioned_activity();
            }
            Change::Cut(a, b) => {
                self.cuts.extend([(a, b), (b, a)]);
            }
            Change::CutOneWay(a, b) => {
                self.cuts.insert((a, b));
            }
            Change::Mute(ref nodes) => {
                for to in (0..self.nodes.len()).filter(|to| !nodes.contains(to)) {
                    self.cuts.extend(nodes.iter().map(|from| (*from, to)));
                }
            }
            Change::SiteDelay(delay) => self.settings.site_delay = delay,
            Change::Loss(share, length) => {
                self.extra_loss = share;
                self.push_in(length, Event::EndImpairment(None));
            }
            Change::Slow(node, late, length) => {
                self.nodes[node].slow = late;
                self.push_in(length, Event::EndImpairment(Some(node)));
            }
            Change::BackendAdd(backend) | Change::BackendBack(backend) => {
                self.backends[backend].alive = true;
                self.backends[backend].usable = true;
                self.spread_health(backend, true);
            }
            Change::BackendDrain(backend) => {
                self.backends[backend].usable = false;
                self.spread_health(backend, false);
            }
            Change::ChecksFail(backend) => {
                self.backends[backend].usable = false;
                self.backends[backend].fails_checks = true;
                for node in 0..self.nodes.len() {
                    self.push_in(self.health_lag(node), Event::FailedCheck { node, backend });
                }
            }
            Change::BackendFail(backend) => {
                self.backends[backend].alive = false;
                self.backends[backend].connections.clear();
                self.backends[backend].sockets.clear();
                let phalanx = self.settings.balancer == Balancer::Phalanx;
                for flow in &mut self.flows {
                    if flow.backend == Some(backend) && !(phalanx && flow.retries_elsewhere(self.now)) {
                        flow.orphaned = true;
                        flow.waiting_since = None;
                    }
                }
                if phalanx {
                    self.plan_retries(backend);
                }
                self.spread_health(backend, false);
            }
            Change::Rehash => self.salt = self.salt.wrapping_add(0x1234_5678_9abc_def1),
            Change::Burst(count) => self.open(count, Duration::from_millis(50)),
            Change::Arrivals(count, length) => self.open(count, length),
            Change::StraySyns => self.send_stray_syns(),
            Change::Flood(length) => self.flood_until = self.now + length,
            Change::BackendRefuses(backend, length) => {
                self.backends[backend].refusal = Some((Reply::Refusal, self.now + length));
            }
            Change::BackendRejects(backend, length) => {
                self.backends[backend].refusal = Some((Reply::Rejection, self.now + length));
            }
            Change::BackendIgnores(backend, length) => {
                self.backends[backend].ignores_until = self.now + length
            }
            Change::BackendPauses(backend, length) => {
                self.backends[backend].accept_queue = AcceptQueue::paused_until(self.now + length);
            }
            Change::Crowd(profile, count, spread) => self.open_with(Some(profile), count, spread),
            Change::ListenersCome(count) => self.open_listeners(count),
            Change::ListenersGo => self.close_listeners(),
            Change::ServersReset => self.reset_at_servers(),
            Change::ForgedReplies => self.forge_replies(),
            Change::ForgedRequests => self.forge_requests(),
            Change::Catalog(ref change) => self.change_catalog(change),
            Change::Surrounding(change) => self.change_surroundings(change),
            Change::Coordination(ref change) => self.change_coordination(change),
        }
    }

    /// Returns true if `from` can send to `to` on a stream. After a partition, the members must first find each other
    /// again.
    pub fn can_notify(&self, from: usize, to: usize) -> bool {
        let process = self.nodes[to].process.as_ref();
        let has_met = || process.is_none_or(|process| process.last_view.get(self.nodes[from].id).is_some());
        self.linked(from, to) && (!self.is_merging || has_met())
    }

    /// Credits each flow with the activity that members saw during a partition, once all of them have reconnected.
    pub(super) fn credit_partitioned_activity(&mut self) {
        if !self.is_merging || !self.running().all(|from| self.running().all(|to| self.can_notify(from, to)))
        {
            return;
        }
        self.is_merging = false;
        for flow in &mut self.flows {
            for (node, (life, at)) in std::mem::take(&mut flow.unreported) {
                if self.nodes[node].process.is_some() && self.nodes[node].life == life {
                    flow.forwarded = flow.forwarded.max(at);
                }
            }
        }
    }

    /// Simultaneous changes reach a member together.
    fn health_lag(&self, node: usize) -> Duration {
        let [least, most] = HEALTH_LAG;
        stream(self.settings.seed ^ self.now.as_secs(), 16 + node as u64).random_range(least..=most)
    }

    /// A member's check of a backend's TCP services fails. Unless that makes the backend unhealthy, the next one fails too.
    pub(super) fn failed_check(&mut self, node: usize, backend: usize) {
        let clock = self.nodes[node].clock(self.epoch, self.now);
        let Some(process) = self.nodes[node].process.as_mut() else { return };
        process.checks.record(&mut process.decisions, clock, backend, CheckResult::Rejected, true);
        if self.settings.fault != Some(Fault::FailedCheckIgnored) {
            process.decisions.verdicts.share_undecided(clock, &mut process.control);
            self.after_control(node);
        }
        self.after_verdicts(node);
        if !self.nodes[node].finds_unhealthy(backend) {
            self.push_in(HEALTH_LAG[1], Event::FailedCheck { node, backend });
        }
    }

    fn spread_health(&mut self, backend: usize, usable: bool) {
        for node in 0..self.nodes.len() {
            let mut late = self.health_lag(node);
            // A lagging member stays behind until its configuration is reloaded. Its own health checks still detect
            // failures on time.
            let lacks = &self.nodes[node].lacks;
            if lacks.contains(&backend) || !lacks.is_empty() && self.backends[backend].alive {
                late += self.settings.laggard.unwrap_or_default();
            }
            self.push_in(late, Event::Health { node, backend, usable });
        }
    }

    fn crash(&mut self, node: usize) {
        let entry = &mut self.nodes[node];
        let life = entry.life;
        if self.settings.balancer != Balancer::Phalanx {
            entry.leaving = true;
            self.local_tables[node].clear();
        } else if entry.process.is_none() && entry.forwarder.is_none() {
            return;
        }
        self.end_daemon(node, true);
        self.announce_to_router(node, false, life);
    }

    /// Kills the daemon of `node`, and its forwarder too if `forwarder` is true.
    pub(super) fn end_daemon(&mut self, node: usize, forwarder: bool) {
        self.stop_lease_renewal(node);
        let (now, entry) = (self.now, &mut self.nodes[node]);
        if let Some(process) = entry.process.take() {
            entry.checkpoint = process.control.planner().rows.snapshot();
            entry.saved_holds = Some((process.control.saved_holds(), now));
        }
        entry.stalled = None;
        entry.stalls += 1;
        if forwarder {
            entry.forwarder = None;
            entry.silent_since.get_or_insert(now);
        }
        self.orphan_links(node);
    }

    /// Shortens the forwarder's lease to what remains once the daemon stops renewing it.
    fn stop_lease_renewal(&self, node: usize) {
        let entry = &self.nodes[node];
        if let (Some(process), Some(forwarder)) = (&entry.process, &entry.forwarder) {
            let left = process.lease_left(entry.clock(self.epoch, self.now));
            forwarder.renew_lease(left.min(LEASE_WITHOUT_DAEMON));
            forwarder.set_lease_grace(left.min(STAND_IN_WITHOUT_DAEMON));
        }
    }

    fn stall(&mut self, node: usize, length: Duration) {
        let phalanx = self.settings.balancer == Balancer::Phalanx;
        let now = self.now;
        let entry = &mut self.nodes[node];
        if entry.stalled.is_some() || (phalanx && entry.process.is_none()) {
            return;
        }
        entry.stalled = Some(Vec::new());
        entry.silent_since = Some(now);
        entry.stalls += 1;
        let (stall, life) = (entry.stalls, entry.life);
        self.push_in(length, Event::Resume { node, stall });
        // A paused member does not reply to the router's probes either.
        self.announce_to_router(node, false, life);
    }

    pub(super) fn resume(&mut self, node: usize, stall: u64) {
        // The staggered cold start uses this event too.
        if stall == u64::MAX {
            return self.start_daemon(node);
        }
        if self.nodes[node].stalls != stall {
            return;
        }
        let Some(mut waiting) = self.nodes[node].stalled.take() else { return };
        self.nodes[node].steady_since = self.now;
        self.nodes[node].keeps_forwarding = false;
        let is_late =
            self.nodes[node].silent_since.take().is_some_and(|since| self.now > since + STALE_AFTER);
        self.nodes[node].sync_forwarder_clock(self.now);
        self.log(|| format!("m{} resumes", node + 1));
        // Forwarders discard their backlog after a long pause, or if the lease has expired.
        if is_late || self.nodes[node].forwarder.as_ref().is_some_and(|forwarder| !forwarder.is_leased()) {
            waiting.retain(|event| !matches!(event, Event::AtMember { .. }));
        }
        // A daemon may check its timers or its sockets first. Both orders must work.
        if self.network.random() {
            waiting.sort_by_key(|event| !matches!(event, Event::Wake { .. } | Event::Tick { .. }));
        } else if self.network.random() {
            waiting.sort_by_key(|event| !matches!(event, Event::AtMember { .. }));
        }
        let life = self.nodes[node].life;
        for event in waiting {
            if self.nodes[node].stalled.is_some() || self.nodes[node].life != life {
                break;
            }
            self.dispatch(event);
        }
        self.announce_to_router(node, true, life);
    }
}
