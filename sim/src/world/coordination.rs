//! Drives the exchange of overrides, the votes on backends, the judgement of fitness and the leave sequence, as the daemon's control
//! task does. Every service has `on_failure = "reset"`.

use std::time::{Duration, Instant};

use phalanx_control::leave_sequence::LeaveStep;
use phalanx_control::overrides::{OverrideRequest, OverrideSubject, OverrideValue};
use phalanx_decisions::backends::{Output, ServiceBackend, Vote};
use phalanx_decisions::member::fitness::Isolation;
use phalanx_flow::MemberId;
use phalanx_forwarder::{BackendKey, ServiceKey};

use super::World;
use super::event::Event;
use super::node::{self, TCP_PORT, VIP_V4, WALL_MS};
use crate::coordination_schedule::CoordinationChange;
use crate::faults::Fault;
use crate::member::requests::{Exchange, Message, Reply, Request, Transport};
use crate::member::{Decisions, TURN};
use crate::settings::Settings;

/// The daemon's wait after withdrawing its VIPs.
const WITHDRAWN_FOR: Duration = Duration::from_secs(1);

/// The service that stands for all in overrides.
const SERVICE: ServiceKey =
    ServiceKey { address: std::net::IpAddr::V4(VIP_V4), port: TCP_PORT, protocol: phalanx_flow::key::TCP };

/// An input of one daemon.
#[derive(Clone, Debug)]
pub(crate) enum Input {
    Turn,
    Message(Message),
}

pub(super) fn key_of(settings: &Settings, backend: usize) -> ServiceBackend {
    (SERVICE, BackendKey::of(&node::backend_id(settings, SERVICE.address, backend)))
}

impl World {
    fn send_input(&mut self, after: Duration, node: usize, life: u64, input: Input) {
        self.push_in(after, Event::Coordination { node, life, input: Box::new(input) });
    }

    pub(super) fn start_coordination(&mut self, at: usize) {
        let Some(process) = self.nodes[at].process.as_mut() else { return };
        process.decisions.overrides.set_services([(SERVICE, "web".to_owned())]);
        self.send_input(TURN, at, self.nodes[at].life, Input::Turn);
    }

    pub(super) fn change_coordination(&mut self, change: &CoordinationChange) {
        match *change {
            CoordinationChange::Override { node, backend, is_drain } => {
                let (service, key) = key_of(&self.settings, backend);
                let request = OverrideRequest {
                    subject: OverrideSubject::Backend(service, key),
                    value: if is_drain { OverrideValue::Drain } else { OverrideValue::File },
                    author: "operator".to_owned(),
                    lasts: None,
                    deadline: None,
                };
                let wall_ms =
                    (WALL_MS + self.now.as_millis() as u64).saturating_add_signed(self.nodes[node].skew_ms);
                let Some((own, clock)) = self.decisions(node) else { return };
                own.set_overrides(clock, wall_ms, vec![request]);
                self.after_coordination(node);
            }
            CoordinationChange::Unreachable(node, ref backends) => {
                self.nodes[node].unreachable = backends.iter().copied().collect();
                for backend in 0..self.backends.len() {
                    self.decide_check(node, backend);
                }
                self.after_verdicts(node);
            }
        }
    }

    pub(super) fn coordination_input(&mut self, at: usize, life: u64, input: Input) {
        if self.nodes[at].life != life || self.nodes[at].process.is_none() {
            return;
        }
        match input {
            Input::Turn => {
                self.send_input(TURN, at, life, Input::Turn);
                self.check_backends(at);
                self.judge_fitness(at);
                if !self.settings.coordination {
                    return self.after_verdicts(at);
                }
                self.coordination_turn(at);
            }
            Input::Message(message) => {
                if !self.handle_message(at, message) {
                    return;
                }
            }
        }
        self.after_coordination(at);
    }

    /// Judges a member by its observations. Only with coordination does it ask its peers, and so step aside.
    fn judge_fitness(&mut self, at: usize) {
        let Some(contact) = self.observe(at) else { return };
        let entry = &mut self.nodes[at];
        let clock = entry.clock(self.epoch, self.now);
        let Some(process) = entry.process.as_mut() else { return };
        let own = &mut process.decisions;
        own.handle_timeout(clock);
        let mut outage = own.verdicts.outage(clock);
        if process.observer.reaches_clients == Some(false) {
            for service in process.control.planner().services() {
                outage.services.entry(service.key()).or_insert(clock);
                outage.clients.insert(service.key(), None);
            }
            outage.all = true;
        }
        let wants_flows = self.settings.coordination && !entry.leaving && entry.weight > 0;
        let query = own.judge_fitness(clock, outage, contact, wants_flows);
        let fitness = own.fitness.clone();
        process.control.set_cut_off(fitness.isolation == Isolation::CutOff);
        own.with_verdicts(clock, |verdicts, context| verdicts.handle_fitness(context, &fitness));
        if let Some((peers, request)) = query {
            self.ask(at, &peers, &request);
        }
    }

    fn coordination_turn(&mut self, at: usize) {
        let clock = self.nodes[at].clock(self.epoch, self.now);
        let Some(process) = self.nodes[at].process.as_mut() else { return };
        process.decisions.overrides.handle_timeout(clock);
        let steps = process.leave.handle_timeout(clock);
        self.take_leave_steps(at, steps);
    }

    /// Puts the drains in force, and sends the overrides where they are due.
    fn after_coordination(&mut self, at: usize) {
        if self.share_overrides(at) {
            self.reload_backends(at, false);
        }
        self.after_verdicts(at);
    }

    /// Carries out the outputs of a member's verdicts.
    pub(super) fn after_verdicts(&mut self, at: usize) {
        while let Some(output) = self.decisions(at).and_then(|(own, _)| own.verdicts.poll_output()) {
            match output {
                // A new selection takes no time here.
                Output::Reselect | Output::EndEvictions(_) | Output::Withhold(_) => self.select_backends(at),
                Output::AskVotes(peer, backends) => self.ask(at, &[peer], &Request::Votes(backends)),
                Output::WithdrawVotes(peers, backends) => {
                    self.ask(at, &peers, &Request::WithdrawVotes(backends))
                }
                // The schedule says when checks end, and each backend has a result from the start.
                Output::Changed(_) | Output::CheckNow(_) | Output::RestartChecks | Output::AskResults(_) => {}
            }
        }
    }

    /// Starts the graceful leave of a running member.
    pub(super) fn begin_leave(&mut self, at: usize) {
        let Some(process) = self.nodes[at].process.as_mut() else { return };
        let steps = process.leave.handle_request();
        self.nodes[at].leaving = true;
        self.take_leave_steps(at, steps);
    }

    fn take_leave_steps(&mut self, at: usize, steps: &[LeaveStep]) {
        for step in steps {
            let (clock, life) = (self.nodes[at].clock(self.epoch, self.now), self.nodes[at].life);
            let Some(process) = self.nodes[at].process.as_mut() else { return };
            if *step == LeaveStep::Withdraw {
                // In other runs the router probes the members, which have nothing to withdraw.
                let delay = if self.settings.coordination { WITHDRAWN_FOR } else { Duration::ZERO };
                let steps = process.leave.handle_withdrawn(clock, delay);
                if self.settings.coordination {
                    self.announce_to_router(at, false, life);
                }
                self.take_leave_steps(at, steps);
                continue;
            }
            process.control.begin_leave(clock);
            if *step == LeaveStep::Transfer {
                self.with_membership(at, |membership, clock| membership.begin_leave(clock));
            }
            self.after_control(at);
        }
    }
}

impl Transport for World {
    fn decisions(&mut self, at: usize) -> Option<(&mut Decisions, Instant)> {
        let clock = self.nodes[at].clock(self.epoch, self.now);
        Some((&mut self.nodes[at].process.as_mut()?.decisions, clock))
    }

    fn life(&self, at: usize) -> u64 {
        self.nodes[at].life
    }

    /// Requests bypass the simulated streams, so one to an unreachable peer waits for its timeout.
    fn is_connected(&self, _: usize, _: usize) -> bool {
        true
    }

    fn draw_delay(&mut self, from: usize, to: usize) -> Option<Duration> {
        if !self.linked(from, to) {
            return None;
        }
        Some(self.latency_between(from, to) + self.nodes[from].slow)
    }

    fn schedule(&mut self, after: Duration, at: usize, life: u64, message: Message) {
        self.send_input(after, at, life, Input::Message(message));
    }

    fn answer(&mut self, at: usize, from: MemberId, request: Request) -> Option<Reply> {
        let fault = self.settings.fault;
        let reaches_clients = self.nodes[at].process.as_ref()?.observer.reaches_clients == Some(true);
        let (own, clock) = self.decisions(at)?;
        match (request, fault) {
            (Request::Overrides(_), Some(Fault::OverridesIgnored))
            | (Request::Serves(_), Some(Fault::ServesUnanswered)) => None,
            (Request::Votes(asked), Some(Fault::VotesForged)) => {
                Some(Reply::Votes(vec![Vote::Unhealthy; asked.len()]))
            }
            // A member that may not reach its clients reports no passed check.
            (Request::Serves(asked), _) if !reaches_clients => {
                Some(Reply::Serves(own.outage.serves(&asked, |_| None)))
            }
            (request, _) => own.answer(clock, from, request),
        }
    }

    fn handle_replies(&mut self, at: usize, exchange: Exchange) {
        if let Some((own, clock)) = self.decisions(at) {
            own.handle_replies(clock, exchange);
        }
    }
}
