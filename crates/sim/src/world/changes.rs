//! How each [`Change`] is carried out.

use std::time::Duration;

use phalanx_forwarder::{Forwarder as _, STALE_AFTER};
use rand::RngExt as _;

use super::World;
use super::event::Event;
use crate::schedule::Change;
use crate::settings::{Balancer, stream};

/// Health checks and reloads reach members within this, each by itself.
const HEALTH_LAG: [Duration; 2] = [Duration::from_millis(100), Duration::from_millis(1_500)];

/// A forwarder without its daemon keeps the lease for this long, as with XDP.
const ALONE: Duration = Duration::from_millis(100);
/// And stands in for this long.
const LATE: Duration = Duration::from_millis(500);

impl World {
    pub(super) fn change(&mut self, index: usize) {
        let Some((_, change)) = self.schedule.get(index).cloned() else { return };
        self.tell(|| format!("-- {change}"));
        self.check(|checker, world, findings| checker.changing(world, &change, findings));
        self.last_change = change.kind();
        self.carry_out(&change);
        self.check(|checker, world, findings| checker.changed(world, &change, findings));
    }

    fn carry_out(&mut self, change: &Change) {
        match *change {
            Change::Crash(node) => {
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
                self.nodes[node].tell_time(self.now);
                self.stall(node, length);
                self.leave_forwarder_alone(node);
                (self.nodes[node].forwards_on, self.nodes[node].silent_since) = (true, None);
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
                self.is_meeting |= !self.all_linked();
                self.cuts.clear();
                self.nodes.iter_mut().for_each(|node| node.group = 0);
                for node in 0..self.nodes.len() {
                    if std::mem::take(&mut self.nodes[node].is_unplugged) {
                        self.announce_to_router(node, true, self.nodes[node].life);
                    }
                }
                self.unblock();
                self.hear_from_who_was_apart();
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
                self.push_in(length, Event::Calm(None));
            }
            Change::Slow(node, late, length) => {
                self.nodes[node].slow = late;
                self.push_in(length, Event::Calm(Some(node)));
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
            Change::BackendFail(backend) => {
                self.backends[backend].alive = false;
                self.backends[backend].connections.clear();
                let phalanx = self.settings.balancer == Balancer::Phalanx;
                for flow in &mut self.flows {
                    if flow.backend == Some(backend) && !(phalanx && flow.asks_on(self.now)) {
                        flow.orphaned = true;
                        flow.waiting_since = None;
                    }
                }
                self.spread_health(backend, false);
            }
            Change::Rehash => self.salt = self.salt.wrapping_add(0x1234_5678_9abc_def1),
            Change::Burst(count) => self.open(count, Duration::from_millis(50)),
        }
    }

    /// Whether `to` can be told anything by `from`. Members that were apart have no stream until they have met again.
    pub fn can_tell(&self, from: usize, to: usize) -> bool {
        let process = self.nodes[to].process.as_ref();
        let has_met = || process.is_none_or(|process| process.last_view.get(self.nodes[from].id).is_some());
        self.linked(from, to) && (!self.is_meeting || has_met())
    }

    /// What members saw while they were cut off is known to the others once all have met again.
    pub(super) fn hear_from_who_was_apart(&mut self) {
        if !self.is_meeting || !self.running().all(|from| self.running().all(|to| self.can_tell(from, to))) {
            return;
        }
        self.is_meeting = false;
        for flow in &mut self.flows {
            for (node, (life, at)) in std::mem::take(&mut flow.unheard) {
                if self.nodes[node].process.is_some() && self.nodes[node].life == life {
                    flow.forwarded = flow.forwarded.max(at);
                }
            }
        }
    }

    fn spread_health(&mut self, backend: usize, usable: bool) {
        let [least, most] = HEALTH_LAG;
        for node in 0..self.nodes.len() {
            // What changes together reaches a member together.
            let mut lag = stream(self.settings.seed ^ self.now.as_secs(), 16 + node as u64);
            let mut late = lag.random_range(least..=most);
            // It stays behind for as long as its configuration is not that of the others. Its own checks see a failure all the same.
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

    /// The daemon of `node` ends without a word; its forwarder too, or not.
    pub(super) fn end_daemon(&mut self, node: usize, forwarder: bool) {
        self.leave_forwarder_alone(node);
        let (now, entry) = (self.now, &mut self.nodes[node]);
        if let Some(process) = entry.process.take() {
            entry.note = process.control.planner().rows.snapshot();
        }
        entry.stalled = None;
        entry.stalls += 1;
        if forwarder {
            entry.forwarder = None;
            entry.silent_since.get_or_insert(now);
        }
        self.orphan_links(node);
    }

    /// The daemon of `node` renews the lease no more.
    fn leave_forwarder_alone(&self, node: usize) {
        let entry = &self.nodes[node];
        if let (Some(process), Some(forwarder)) = (&entry.process, &entry.forwarder) {
            let left = process.lease_left(entry.clock(self.epoch, self.now));
            forwarder.renew_lease(left.min(ALONE));
            forwarder.stand_in(left.min(LATE));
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
        // The router's probes are not answered either.
        self.announce_to_router(node, false, life);
    }

    pub(super) fn resume(&mut self, node: usize, stall: u64) {
        // Those of the start come as this too: a cold start is spread over a little time.
        if stall == u64::MAX {
            return self.start_daemon(node);
        }
        if self.nodes[node].stalls != stall {
            return;
        }
        let Some(mut waiting) = self.nodes[node].stalled.take() else { return };
        self.nodes[node].steady_since = self.now;
        self.nodes[node].forwards_on = false;
        let is_late =
            self.nodes[node].silent_since.take().is_some_and(|since| self.now > since + STALE_AFTER);
        self.nodes[node].tell_time(self.now);
        self.tell(|| format!("m{} runs again", node + 1));
        // What has waited for so long, or for longer than its lease, forwarders throw away.
        if is_late || self.nodes[node].forwarder.as_ref().is_some_and(|forwarder| !forwarder.is_leased()) {
            waiting.retain(|event| !matches!(event, Event::AtMember { .. }));
        }
        // A driver may look at its timers or at its sockets first; both must do.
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
            self.happen(event);
        }
        self.announce_to_router(node, true, life);
    }
}
