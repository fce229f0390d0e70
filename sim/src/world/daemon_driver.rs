//! Connects the core crates to the simulated world, as `crates/phalanx/src/daemon` connects them to the real one.

use std::sync::Arc;
use std::time::Duration;

use phalanx_control::Event as ControlEvent;
use phalanx_decisions::backends::LostMember;
use phalanx_flow::member::Liveness;
use phalanx_forwarder::Forwarder as _;
use phalanx_membership::{DownReason, Event as MemberEvent, Membership, View};
use phalanx_replication::Ranking as _;
use rand::RngExt as _;

use super::backend_verdicts::member_services;
use super::event::Event;
use super::{World, node};
use crate::faults::{self, Fault};
use crate::member::gossip::{Message, Pool};
use crate::member::id_of;
use crate::schedule::Change;
use crate::settings::Balancer;

/// The shortest interval at which the daemon's control task polls its forwarder. The simulator polls only while there is
/// work, and at [`idle_tick`](crate::settings::Settings::idle_tick) otherwise.
const TICK: Duration = Duration::from_millis(2);

/// The time from `Left` until the router withdraws the member's route.
const ROUTE_WITHDRAWN: Duration = Duration::from_millis(200);

impl World {
    /// Credits each flow with the activity that the forwarder of `at` saw while it had no daemon.
    fn credit_forwarder_activity(&mut self, at: usize) {
        let Some(forwarder) = self.nodes[at].forwarder.clone() else { return };
        for flow in &mut self.flows {
            if let Some(record) = phalanx_forwarder::FlowTable::get(&*forwarder, &flow.key) {
                let idle = Duration::from_millis(record.idle_ms.into());
                flow.forwarded = flow.forwarded.max(self.now.saturating_sub(idle));
            }
        }
    }

    /// Starts the daemon of node `at`, which adopts the node's forwarder if there is one.
    pub(super) fn start_daemon(&mut self, at: usize) {
        if self.settings.balancer != Balancer::Phalanx {
            self.nodes[at].life += 1;
            self.nodes[at].boot += 1;
            self.nodes[at].forwarder = None;
            self.local_tables[at].clear();
            let life = self.nodes[at].life;
            self.announce_to_router(at, true, life);
            return;
        }
        let seed = self.seeds.random();
        let is_enabled = self.backends.iter().map(|backend| backend.usable).collect();
        let dead = (0..self.backends.len()).filter(|backend| !self.backends[*backend].alive).collect();
        let (epoch, now) = (self.epoch, self.now);
        let entry = &mut self.nodes[at];
        entry.life += 1;
        if entry.forwarder.is_none() {
            entry.boot += 1;
        }
        entry.is_enabled = is_enabled;
        entry.noticed_dead = dead;
        entry.leaving = false;
        entry.stalled = None;
        entry.steady_since = now;
        entry.silent_since = None;
        match node::start(&self.settings, entry, &self.tables, epoch, now, seed) {
            Ok(process) => {
                entry.process = Some(process);
                self.credit_forwarder_activity(at);
            }
            Err(error) => return self.log(|| format!("m{} fails to start: {error}", at + 1)),
        }
        let life = self.nodes[at].life;
        self.push_in(Duration::from_secs(1), Event::Second { node: at, life });
        self.push_in(self.settings.timing.probe_period, Event::EchoTurn { node: at, life });
        if self.settings.catalog {
            self.start_catalog(at);
        }
        // With source NAT, the control plane needs the verdict on isolation.
        if self.settings.coordination || self.settings.snat {
            self.start_coordination(at);
        }
        self.after_membership(at);
        self.after_control(at);
        self.schedule_tick(at, self.settings.idle_tick);
    }

    // Membership inputs.

    pub(super) fn with_membership<R>(
        &mut self,
        at: usize,
        act: impl FnOnce(&mut Membership, std::time::Instant) -> R,
    ) -> Option<R> {
        let clock = self.nodes[at].clock(self.epoch, self.now);
        let process = self.nodes[at].process.as_mut()?;
        let result = act(&mut process.membership, clock);
        self.after_membership(at);
        Some(result)
    }

    pub(super) fn wake(&mut self, at: usize, life: u64) {
        let now = self.now;
        let entry = &mut self.nodes[at];
        let Some(process) = entry.process.as_mut().filter(|_| entry.life == life) else { return };
        if process.wake.is_none_or(|due| due > now) {
            return;
        }
        process.wake = None;
        self.with_membership(at, |membership, clock| membership.handle_timeout(clock));
    }

    pub(super) fn gossip(&mut self, at: usize, message: Message) {
        let reply = self.with_membership(at, |membership, clock| message.deliver(clock, membership, None));
        if let Some((peer, reply)) = reply.flatten() {
            self.send_state(at, peer, reply);
        }
    }

    /// Sends one message of a push-pull exchange, which is lost only in a partition.
    fn send_state(&mut self, from: usize, to: usize, message: Message) {
        if self.linked(from, to) {
            let late = self.latency_between(from, to) * 3 + self.nodes[from].slow;
            self.push_in(late, Event::Gossip { to, message });
        }
    }

    /// Updates a member's metadata. It runs once per second.
    pub(super) fn second(&mut self, at: usize, life: u64) {
        let entry = &mut self.nodes[at];
        let (weight, backends) = (entry.weight, node::list_digest(&self.settings, entry));
        let Some(process) = entry.process.as_mut().filter(|_| entry.life == life) else { return };
        process.metadata.weight = process.decisions.fitness.flows.weight(weight);
        process.metadata.backends = backends;
        process.metadata.unprotected = process.control.replicator().unprotected() as u64;
        let metadata = process.metadata.clone();
        self.with_membership(at, |membership, clock| drop(membership.update_metadata(clock, metadata)));
        self.push_in(Duration::from_secs(1), Event::Second { node: at, life });
    }

    // Hand-off echoes.

    pub(super) fn echo_turn(&mut self, at: usize, life: u64) {
        let entry = &mut self.nodes[at];
        let clock = entry.clock(self.epoch, self.now);
        let Some(process) = entry.process.as_mut().filter(|_| entry.life == life) else { return };
        let lost: Vec<_> = std::iter::from_fn(|| process.echoes.poll_lost(clock)).collect();
        let sent =
            process.echoes.poll_due(clock, &process.last_view, |peer| process.slots.contains_key(&peer));
        let next = process.echoes.poll_timeout();
        for peer in lost {
            self.with_membership(at, |membership, clock| membership.handle_echo_result(clock, peer, false));
        }
        for (peer, token) in sent {
            if let Some(to) = self.node_of(peer)
                && self.delivers(at, to)
            {
                let late = self.latency_between(at, to);
                self.push_in(late, Event::Echo { from: at, to, token });
            }
        }
        self.push(self.nodes[at].when(self.epoch, next), Event::EchoTurn { node: at, life });
    }

    /// Handles an echo at the forwarder of `at`, which replies without its daemon.
    pub(super) fn echo(&mut self, from: usize, at: usize, token: u64) {
        if self.nodes[at].forwarder.is_some() && self.delivers(at, from) {
            let late = self.latency_between(at, from);
            self.push_in(late, Event::EchoBack { to: from, token });
        }
    }

    pub(super) fn echo_back(&mut self, at: usize, token: u64) {
        let clock = self.nodes[at].clock(self.epoch, self.now);
        let Some(process) = self.nodes[at].process.as_mut() else { return };
        let Some(peer) = process.echoes.handle_answer(clock, token) else { return };
        self.with_membership(at, |membership, clock| membership.handle_echo_result(clock, peer, true));
    }

    // Membership outputs.

    pub(super) fn after_membership(&mut self, at: usize) {
        let (epoch, now) = (self.epoch, self.now);
        self.nodes[at].last_run = now;
        let clock = self.nodes[at].clock(epoch, now);
        let Some(process) = self.nodes[at].process.as_mut() else { return };
        let from = process.membership.identity().address;
        let mut transmits = Vec::new();
        while let Some(transmit) = process.membership.poll_transmit() {
            transmits.push(transmit);
        }
        let mut events = Vec::new();
        while let Some(event) = process.membership.poll_event() {
            events.push(event);
        }
        let pause = self.settings.view_pause;
        let view = if pause.is_zero() { changed_view(process) } else { None };
        let look = !pause.is_zero() && !std::mem::replace(&mut process.view_due, true);
        // While a member is resuming, the previous process's lease stays valid until it expires.
        let left = (!process.membership.is_resuming()).then(|| process.lease_left(clock));
        let due = process.membership.poll_timeout();
        if let Some((forwarder, left)) = self.nodes[at].forwarder.as_ref().zip(left) {
            forwarder.renew_lease(left);
            forwarder.set_lease_grace(left);
        }
        if look {
            let life = self.nodes[at].life;
            self.push_in(pause, Event::View { node: at, life });
        }
        if let Some(due) = due {
            let due = self.nodes[at].when(epoch, due).max(now);
            let life = self.nodes[at].life;
            if let Some(process) = &mut self.nodes[at].process
                && process.wake.is_none_or(|known| due < known)
            {
                process.wake = Some(due);
                self.push(due, Event::Wake { node: at, life });
            }
        }
        for transmit in transmits {
            let Some(to) = self.node_at(transmit.to) else { continue };
            for _ in 0..if self.network.random_bool(self.settings.duplicates) { 2 } else { 1 } {
                if self.delivers(at, to) {
                    let late = self.latency_between(at, to);
                    let message = Message::Datagram(from, transmit.payload.clone());
                    self.push_in(late, Event::Gossip { to, message });
                }
            }
        }
        if let Some(view) = view {
            self.view(at, view);
        }
        for event in events {
            self.member_event(at, event);
        }
    }

    fn node_at(&self, address: std::net::SocketAddr) -> Option<usize> {
        let at = node::at_address(address)?;
        self.nodes.get(at)?.process.is_some().then_some(at)
    }

    /// Applies the membership view changes that have accumulated.
    pub(super) fn view_due(&mut self, at: usize, life: u64) {
        let entry = &mut self.nodes[at];
        let Some(process) = entry.process.as_mut().filter(|_| entry.life == life) else { return };
        process.view_due = false;
        if let Some(view) = changed_view(process) {
            self.view(at, view);
        }
    }

    fn member_event(&mut self, at: usize, event: MemberEvent) {
        let name = at + 1;
        match event {
            MemberEvent::PushPull { with, .. } => {
                let Some(to) = self.node_of(with) else { return };
                let Some(process) = &self.nodes[at].process else { return };
                let state = process.membership.push_pull_request();
                self.send_state(at, to, Message::State { pool: Pool::Site, state, reply_to: Some(at) });
            }
            MemberEvent::Left => {
                self.log(|| format!("m{name} has left"));
                // If no other member could take over its records, the checkers treat the leave like a crash.
                let id = self.nodes[at].id;
                let alone = self.nodes[at].process.as_ref().is_some_and(|process| {
                    process.last_view.members.iter().all(|other| other.id == id || !other.is_in_force())
                });
                let gone = Change::Leave(at);
                if alone {
                    self.check(|checker, world, findings| checker.before_change(world, &gone, findings));
                }
                self.end_daemon(at, true);
                if alone {
                    self.check(|checker, world, findings| checker.after_change(world, &gone, findings));
                }
                let life = self.nodes[at].life;
                self.push_in(ROUTE_WITHDRAWN, Event::RouterSees { node: at, up: false, life });
            }
            MemberEvent::Refused { by, reason } => {
                self.log(|| format!("m{name} is refused by m{by}: {reason:?}"));
            }
            MemberEvent::Stalled { late } => {
                self.log(|| format!("m{name} detects that it was paused for {late:?}"));
            }
            MemberEvent::ProbesUnanswered => {
                self.log(|| format!("m{name} gets no reply from any peer"));
                let clock = self.nodes[at].clock(self.epoch, self.now);
                if let Some(process) = self.nodes[at].process.as_mut() {
                    process.control.handle_isolation(clock);
                }
            }
            MemberEvent::MemberUp(id) => {
                self.log(|| format!("m{name} sees m{id} join"));
                self.note_lost(at, id, false);
            }
            MemberEvent::MemberDown { id, reason } => {
                self.note_lost(at, id, reason == DownReason::Confirmed);
                self.log(|| format!("m{name} removes m{id}: {reason:?}"));
            }
            MemberEvent::Liveness { id, liveness } => {
                if liveness == Liveness::Suspect {
                    self.suspicions.extend(self.node_of(id).map(|whom| (self.now, at, whom)));
                }
                self.log(|| format!("m{name} considers m{id} {liveness:?}"));
            }
            MemberEvent::StateChanged(state) => {
                self.log(|| format!("m{name} is {state:?}"));
                if state == phalanx_membership::MemberState::Active {
                    let life = self.nodes[at].life;
                    self.announce_to_router(at, true, life);
                }
            }
            _ => {}
        }
    }

    /// Tells a member's verdicts whether a peer is confirmed dead.
    fn note_lost(&mut self, at: usize, peer: phalanx_flow::MemberId, is_lost: bool) {
        let site = self.node_of(peer).map(|peer| self.nodes[peer].site.clone()).unwrap_or_default();
        let clock = self.nodes[at].clock(self.epoch, self.now);
        let Some(process) = self.nodes[at].process.as_mut() else { return };
        process.decisions.set_lost(peer, is_lost.then_some(LostMember { site, is_remote: false }));
        process.decisions.handle_view(clock, Arc::clone(process.control.view()), &[]);
    }

    fn view(&mut self, at: usize, view: Arc<View>) {
        let Some(before) = self.nodes[at].process.as_ref().map(|process| Arc::clone(process.control.view()))
        else {
            return;
        };
        let view = faults::view(self.settings.fault, view, &before);
        let (id, clock) = (self.nodes[at].id, self.nodes[at].clock(self.epoch, self.now));
        if self.settings.fault == Some(Fault::BackupForgets) {
            self.forget_as_backup(at, &view);
        }
        let Some(process) = self.nodes[at].process.as_mut() else { return };
        process.control.handle_view(clock, Arc::clone(&view));
        process.decisions.handle_view(clock, Arc::clone(&view), &[]);
        let gone: Vec<usize> =
            process.links.keys().copied().filter(|peer| view.get(id_of(*peer)).is_none()).collect();
        let new: Vec<usize> = view
            .members
            .iter()
            .filter(|member| member.id != id && member.known)
            .filter_map(|member| (member.id.0 as usize).checked_sub(1))
            .filter(|peer| !process.links.contains_key(peer) && process.dialling.insert(*peer))
            .collect();
        for peer in gone {
            self.hang_up(at, peer);
        }
        for peer in new {
            let late = self.latency_between(at, peer) * 2;
            self.push_in(late, Event::Dial { node: at, peer });
        }
        self.exchange_nat_replies(at);
        self.after_control(at);
    }

    /// Implements [`Fault::BackupForgets`].
    fn forget_as_backup(&mut self, at: usize, view: &View) {
        let id = self.nodes[at].id;
        let (Some(process), Some(forwarder)) = (&self.nodes[at].process, &self.nodes[at].forwarder) else {
            return;
        };
        let table = process.control.planner().rows.current();
        for record in forwarder.flows() {
            let [owner, backup, _] = table.holders(table.row_of(&record.key, record.created_at));
            if backup == Some(id) && owner.is_some_and(|owner| view.get(owner).is_none()) {
                phalanx_forwarder::FlowTable::remove(&**forwarder, &record.key, 0, Duration::ZERO);
            }
        }
    }

    // Control.

    /// Schedules the tick of a busy control task, to collect the forwarder's events.
    pub(super) fn tick_soon(&mut self, at: usize) {
        if let Some(process) = &self.nodes[at].process {
            self.schedule_tick(at, process.control.busy_poll_interval());
        }
    }

    fn schedule_tick(&mut self, at: usize, within: Duration) {
        let due = self.now + within;
        let entry = &mut self.nodes[at];
        let life = entry.life;
        if let Some(process) = &mut entry.process
            && process.tick.is_none_or(|known| due < known)
        {
            process.tick = Some(due);
            self.push(due, Event::Tick { node: at, life });
        }
    }

    pub(super) fn tick(&mut self, at: usize, life: u64) {
        let (epoch, now) = (self.epoch, self.now);
        let entry = &mut self.nodes[at];
        let clock = entry.clock(epoch, now);
        let Some(process) = entry.process.as_mut().filter(|_| entry.life == life) else { return };
        if process.tick.is_none_or(|due| due > now) {
            return;
        }
        process.tick = None;
        process.control.set_site_delay(self.settings.site_delay);
        process.control.handle_timeout(clock);
        if process.next_slow_start_step.is_some_and(|due| due <= clock) {
            self.select_backends(at);
        }
        self.after_verdicts(at);
        self.deliver_sent(at);
        self.exchange_nat_replies(at);
        self.after_control(at);
        self.schedule_tick(at, self.settings.idle_tick);
    }

    pub(super) fn after_control(&mut self, at: usize) {
        let (epoch, now) = (self.epoch, self.now);
        let clock = self.nodes[at].clock(epoch, now);
        loop {
            let Some(process) = self.nodes[at].process.as_mut() else { return };
            let mut frames = Vec::new();
            while let Some(frame) = process.control.poll_message(clock) {
                frames.push(frame);
            }
            let mut events = Vec::new();
            while let Some(event) = process.control.poll_event() {
                events.push(event);
            }
            if frames.is_empty() && events.is_empty() {
                break;
            }
            for (to, frame) in frames {
                self.send_frame(at, to, frame);
            }
            for event in events {
                self.control_event(at, event);
            }
        }
        let Some(process) = self.nodes[at].process.as_ref() else { return };
        let (timeout, work) = (process.control.replicator().poll_timeout(), process.control.work_interval());
        if let Some(within) = work {
            self.schedule_tick(at, within.max(TICK));
        }
        if let Some(due) = timeout {
            let due = self.nodes[at].when(epoch, due).max(now + TICK);
            self.schedule_tick(at, due - now);
        }
    }

    fn control_event(&mut self, at: usize, event: ControlEvent) {
        let name = at + 1;
        match event {
            ControlEvent::Slots(slots) => {
                if let Some(process) = &mut self.nodes[at].process {
                    process.slots = slots.into_iter().collect();
                }
            }
            ControlEvent::ReadyToLeave => {
                self.log(|| format!("m{name} has transferred its records"));
                self.with_membership(at, |membership, clock| membership.leave(clock));
            }
            ControlEvent::Preallocated => {
                self.with_membership(at, |membership, clock| membership.report_table_reserved(clock));
            }
            ControlEvent::ReadyFor(pending) => {
                self.log(|| format!("m{name} is ready for view {:016x}", pending.0));
                self.with_membership(at, |membership, clock| membership.report_done(clock, pending));
            }
            ControlEvent::StuckFor(pending, peers) => {
                self.log(|| format!("m{name} switches to view {:016x} without {peers:?}", pending.0));
                self.with_membership(at, |membership, clock| membership.report_done(clock, pending));
            }
            ControlEvent::NotInstalled(error) => {
                let line = format!("m{name}: {error}");
                self.findings.violate_as("install", self.now, line);
            }
            ControlEvent::Unranked(error) => {
                let line = format!("m{name}: {error}");
                self.findings.violate_as("install", self.now, line);
            }
            ControlEvent::HandoverEnded(dropped) => {
                self.log(|| format!("m{name} closes its handover window, {dropped} entries dropped"));
            }
            ControlEvent::Planned(records) => {
                self.log(|| format!("m{name} has a new table and sends {records} records"));
            }
            ControlEvent::Replication(event) => self.log(|| format!("m{name}: {event:?}")),
            ControlEvent::Resynchronised(to, records) => {
                self.log(|| format!("m{name} refills m{to} with {records} records"));
            }
            ControlEvent::EventsLost(flows) | ControlEvent::Adopted(flows) => {
                self.log(|| format!("m{name} missed events of {flows} flows"))
            }
            _ => {}
        }
    }

    /// Lets a backend's change reach a member: its checks decide, or its configuration enables or drains the backend.
    pub(super) fn health(&mut self, at: usize, backend: usize, usable: bool) {
        let is_dead = self.backends.get(backend).is_some_and(|backend| !backend.alive);
        let entry = &mut self.nodes[at];
        let Some(&was_enabled) = entry.is_enabled.get(backend) else { return };
        // A dead backend stays in the configuration.
        let is_enabled = if is_dead { was_enabled } else { usable };
        // A lagging member learns about a new backend through a configuration reload.
        let catches_up = entry.lacks.contains(&backend);
        if is_enabled == was_enabled && is_dead == entry.noticed_dead.contains(&backend) && !catches_up {
            return;
        }
        entry.is_enabled[backend] = is_enabled;
        if is_dead {
            entry.noticed_dead.insert(backend);
        } else {
            entry.noticed_dead.remove(&backend);
        }
        if catches_up {
            entry.lacks = 0..0;
        }
        self.decide_check(at, backend);
        self.reload_backends(at, catches_up || self.settings.nat);
    }

    /// Has a member's checks of a backend decide at once.
    pub(super) fn decide_check(&mut self, at: usize, backend: usize) {
        let entry = &mut self.nodes[at];
        let clock = entry.clock(self.epoch, self.now);
        let outcome = entry.check_outcome(backend);
        if let Some(process) = entry.process.as_mut() {
            process.checks.decide(&mut process.decisions, clock, backend, outcome);
        }
    }

    /// Puts a member's configuration and overrides in force. With `has_new_list`, its services have other backends.
    pub(super) fn reload_backends(&mut self, at: usize, has_new_list: bool) {
        let entry = &mut self.nodes[at];
        let clock = entry.clock(self.epoch, self.now);
        let planned = has_new_list.then(|| node::services(&self.settings, entry));
        let Some(process) = &entry.process else { return };
        let configured =
            member_services(&self.settings, entry, process.decisions.overrides.overrides(), clock);
        let outcomes: Vec<_> = (0..self.backends.len()).map(|backend| entry.check_outcome(backend)).collect();
        let Some(process) = entry.process.as_mut() else { return };
        if let Some(services) = planned {
            process.control.set_services(&services);
        }
        process.checks.reload(&mut process.decisions, clock, configured, |backend| outcomes[backend]);
        self.select_backends(at);
        self.after_verdicts(at);
    }

    /// Puts a new selection of backends in force on a member.
    pub(super) fn select_backends(&mut self, at: usize) {
        let clock = self.nodes[at].clock(self.epoch, self.now);
        let Some(process) = self.nodes[at].process.as_mut() else { return };
        let selection = process.decisions.select(clock);
        process.decisions.handle_in_force(clock, &selection).install(clock, &mut process.control);
        process.next_slow_start_step = selection.slow_start.poll_timeout();
        self.exchange_nat_replies(at);
        self.after_control(at);
    }
}

/// Returns the membership's view if it differs from the one last applied.
fn changed_view(process: &mut node::Process) -> Option<Arc<View>> {
    let view = process.membership.view();
    if process.membership.is_resuming() || *view == *process.last_view {
        return None;
    }
    process.last_view = Arc::new(view.clone());
    Some(Arc::clone(&process.last_view))
}
