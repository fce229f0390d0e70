//! Drives the exchange of overrides, the votes on backends, the judgement of fitness and the leave sequence, as the daemon's control
//! task does. Every service has `on_failure = "reset"`.

use std::collections::{BTreeMap, HashSet};
use std::time::{Duration, Instant};

use phalanx_control::leave_sequence::{LeaveSequence, LeaveStep};
use phalanx_control::overrides::{OverrideEvent, OverrideRequest, OverrideValue, Subject, WireOverrides};
use phalanx_control::peer_replies::{NoReply, Replies};
use phalanx_decisions::backends::{Output, Paths, ServiceBackend, Vote};
use phalanx_decisions::member::fitness::{
    Isolation, Judgement, Outage, OwnCondition, PeerServices, Queries, Serves, judge,
};
use phalanx_flow::MemberId;
use phalanx_forwarder::{BackendKey, ServiceKey};

use super::World;
use super::event::Event;
use super::node::{self, TCP_PORT, VIP_V4, WALL_MS};
use crate::coordination_schedule::CoordinationChange;
use crate::faults::Fault;
use crate::settings::Settings;

/// The daemon's intervals: of its periodic work, of a request's timeout, and of its wait after withdrawing its VIPs.
const TURN: Duration = Duration::from_millis(250);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const WITHDRAWN_FOR: Duration = Duration::from_secs(1);

/// The service that stands for all in overrides.
const SERVICE: ServiceKey =
    ServiceKey { address: std::net::IpAddr::V4(VIP_V4), port: TCP_PORT, protocol: phalanx_flow::key::TCP };

/// One daemon's state machines, and its requests that await replies.
#[derive(Default)]
pub struct Coordination {
    /// What the member concludes about itself.
    pub verdict: Judgement,
    outage: Outage,
    queries: Queries,
    reports: PeerServices,
    leave: LeaveSequence,
    pending: BTreeMap<u64, Pending>,
    next_request: u64,
}

struct Pending {
    request: Request,
    replies: BTreeMap<MemberId, Option<Reply>>,
}

#[derive(Clone, Debug)]
pub(crate) enum Request {
    Overrides(WireOverrides),
    Votes(Vec<ServiceBackend>),
    WithdrawVotes(Vec<ServiceBackend>),
    Serves(Vec<ServiceKey>),
}

#[derive(Clone, Debug)]
pub(crate) enum Reply {
    Overrides(WireOverrides),
    Votes(Vec<Vote>),
    Serves(Serves),
}

/// An input of one daemon.
#[derive(Clone, Debug)]
pub(crate) enum Input {
    Turn,
    Request { from: usize, life: u64, number: u64, request: Request },
    Reply { from: MemberId, number: u64, reply: Reply },
    Timeout { number: u64 },
}

pub(super) fn key_of(settings: &Settings, backend: usize) -> ServiceBackend {
    (SERVICE, BackendKey::of(&node::backend_id(settings, SERVICE.address, backend)))
}

/// Converts the replies to one kind of request.
fn typed<T>(replies: BTreeMap<MemberId, Option<Reply>>, of: impl Fn(Reply) -> Option<T>) -> Replies<T> {
    let silent = || NoReply::Silent("timeout".to_owned());
    replies.into_iter().map(|(member, reply)| (member, reply.and_then(&of).ok_or_else(silent))).collect()
}

impl World {
    fn coordination(&mut self, at: usize) -> Option<(&mut Coordination, Instant)> {
        let clock = self.nodes[at].clock(self.epoch, self.now);
        Some((&mut self.nodes[at].process.as_mut()?.coordination, clock))
    }

    fn send_input(&mut self, after: Duration, node: usize, life: u64, input: Input) {
        self.push_in(after, Event::Coordination { node, life, input: Box::new(input) });
    }

    pub(super) fn start_coordination(&mut self, at: usize) {
        let Some(process) = self.nodes[at].process.as_mut() else { return };
        process.backends.overrides.set_services([(SERVICE, "web".to_owned())]);
        self.send_input(TURN, at, self.nodes[at].life, Input::Turn);
    }

    pub(super) fn change_coordination(&mut self, change: &CoordinationChange) {
        match *change {
            CoordinationChange::Override { node, backend, is_drain } => {
                let (service, key) = key_of(&self.settings, backend);
                let request = OverrideRequest {
                    subject: Subject::Backend(service, key),
                    value: if is_drain { OverrideValue::Drain } else { OverrideValue::File },
                    author: "operator".to_owned(),
                    lasts: None,
                    deadline: None,
                };
                let id = self.nodes[node].id;
                let wall_ms =
                    (WALL_MS + self.now.as_millis() as u64).saturating_add_signed(self.nodes[node].skew_ms);
                let clock = self.nodes[node].clock(self.epoch, self.now);
                let Some(process) = self.nodes[node].process.as_mut() else { return };
                process.backends.overrides.set(clock, wall_ms, id, vec![request]);
                process.backends.overrides.share();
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
            Input::Request { from, life, number, request } => {
                if let Some(reply) = self.answer(at, from, request).filter(|_| self.linked(at, from)) {
                    let late = self.latency_between(at, from) + self.nodes[at].slow;
                    self.send_input(
                        late,
                        from,
                        life,
                        Input::Reply { from: self.nodes[at].id, number, reply },
                    );
                }
            }
            Input::Reply { from, number, reply } => {
                let Some(pending) = self.coordination(at).and_then(|(own, _)| own.pending.get_mut(&number))
                else {
                    return;
                };
                pending.replies.insert(from, Some(reply));
                if pending.replies.values().all(Option::is_some) {
                    self.finish_request(at, number);
                }
            }
            Input::Timeout { number } => self.finish_request(at, number),
        }
        self.after_coordination(at);
    }

    /// Judges a member by its observations. Only with coordination does it ask its peers, and so step aside.
    fn judge_fitness(&mut self, at: usize) {
        let Some(contact) = self.observe(at) else { return };
        let entry = &mut self.nodes[at];
        let clock = entry.clock(self.epoch, self.now);
        let Some(process) = entry.process.as_mut() else { return };
        let own = &mut process.coordination;
        process.backends.with(clock, |verdicts, context| verdicts.handle_timeout(context, Paths::default()));
        own.outage = process.backends.verdicts.outage(clock);
        if process.observer.reaches_clients == Some(false) {
            for service in process.control.planner().services() {
                own.outage.services.entry(service.key()).or_insert(clock);
                own.outage.clients.insert(service.key(), None);
            }
            own.outage.all = true;
        }
        let evidence = OwnCondition {
            local: entry.id,
            view: process.control.view(),
            wants_flows: self.settings.coordination && !entry.leaving && entry.weight > 0,
            owns_at_entry: false,
            outage: &own.outage,
            contact,
        };
        own.verdict = judge(clock, &evidence, &std::mem::take(&mut own.reports), &own.verdict);
        let query = own.queries.poll_query(clock, &evidence);
        process.control.set_cut_off(own.verdict.isolation == Isolation::CutOff);
        process.backends.with(clock, |verdicts, context| verdicts.handle_fitness(context, &own.verdict));
        if let Some((members, query)) = query {
            self.ask(at, &members, &Request::Serves(query.services));
        }
    }

    fn coordination_turn(&mut self, at: usize) {
        let clock = self.nodes[at].clock(self.epoch, self.now);
        let Some(process) = self.nodes[at].process.as_mut() else { return };
        process.backends.overrides.handle_timeout(clock);
        let steps = process.coordination.leave.handle_timeout(clock);
        self.take_leave_steps(at, steps);
    }

    fn ask(&mut self, at: usize, members: &[MemberId], request: &Request) {
        let life = self.nodes[at].life;
        let Some((own, _)) = self.coordination(at) else { return };
        own.next_request += 1;
        let (number, replies) = (own.next_request, members.iter().map(|member| (*member, None)).collect());
        own.pending.insert(number, Pending { request: request.clone(), replies });
        for member in members {
            let Some(peer) = self.node_of(*member).filter(|peer| self.linked(at, *peer)) else { continue };
            let late = self.latency_between(at, peer) + self.nodes[at].slow;
            let input = Input::Request { from: at, life, number, request: request.clone() };
            self.send_input(late, peer, self.nodes[peer].life, input);
        }
        let timeout = if members.is_empty() { Duration::ZERO } else { REQUEST_TIMEOUT };
        self.send_input(timeout, at, life, Input::Timeout { number });
    }

    fn answer(&mut self, at: usize, from: usize, request: Request) -> Option<Reply> {
        let fault = self.settings.fault;
        let sender = self.nodes[from].id;
        let clock = self.nodes[at].clock(self.epoch, self.now);
        let process = self.nodes[at].process.as_mut()?;
        let own = &mut process.backends;
        match request {
            Request::Overrides(_) if fault == Some(Fault::OverridesIgnored) => None,
            Request::Serves(_) if fault == Some(Fault::ServesUnanswered) => None,
            Request::Overrides(received) => {
                own.overrides.handle_request(clock, received);
                Some(Reply::Overrides(own.overrides.overrides().to_wire(clock)))
            }
            Request::Votes(asked) if fault == Some(Fault::VotesForged) => {
                Some(Reply::Votes(vec![Vote::Unhealthy; asked.len()]))
            }
            Request::Votes(asked) => {
                Some(Reply::Votes(own.verdicts.votes(clock, own.overrides.overrides(), &asked)))
            }
            Request::WithdrawVotes(backends) => {
                own.with(clock, |verdicts, context| verdicts.handle_withdrawal(context, sender, &backends));
                None
            }
            Request::Serves(asked) => {
                let reaches_clients = process.observer.reaches_clients == Some(true);
                let age_of_pass = own.verdicts.ages_of_passes(clock, HashSet::new());
                let serves = process
                    .coordination
                    .outage
                    .serves(&asked, |key| age_of_pass(key).filter(|_| reaches_clients));
                Some(Reply::Serves(serves))
            }
        }
    }

    fn finish_request(&mut self, at: usize, number: u64) {
        let clock = self.nodes[at].clock(self.epoch, self.now);
        let Some(process) = self.nodes[at].process.as_mut() else { return };
        let own = &mut process.coordination;
        let Some(Pending { request, replies }) = own.pending.remove(&number) else { return };
        match request {
            Request::Overrides(_) => {
                let of = |reply| if let Reply::Overrides(overrides) = reply { Some(overrides) } else { None };
                typed(replies, of)
                    .into_iter()
                    .for_each(|(_, reply)| process.backends.overrides.handle_reply(clock, reply));
            }
            Request::Votes(_) => {
                let of = |reply| if let Reply::Votes(votes) = reply { Some(votes) } else { None };
                for (peer, reply) in typed(replies, of) {
                    process
                        .backends
                        .with(clock, |verdicts, context| verdicts.handle_votes(context, peer, reply));
                }
            }
            Request::WithdrawVotes(_) => {}
            Request::Serves(_) => {
                let of = |reply| if let Reply::Serves(serves) = reply { Some(serves) } else { None };
                own.reports = own.queries.handle_replies(typed(replies, of));
            }
        }
    }

    /// Puts the drains in force, and sends the overrides where they are due.
    fn after_coordination(&mut self, at: usize) {
        let clock = self.nodes[at].clock(self.epoch, self.now);
        let Some(process) = self.nodes[at].process.as_mut() else { return };
        let overrides = &mut process.backends.overrides;
        let events: Vec<OverrideEvent> = std::iter::from_fn(|| overrides.poll_event()).collect();
        let request = Request::Overrides(overrides.overrides().to_wire(clock));
        for peer in overrides.poll_peers() {
            self.ask(at, &[peer], &request);
        }
        if events.contains(&OverrideEvent::Changed) {
            self.reload_backends(at, false);
        }
        self.after_verdicts(at);
    }

    /// Carries out the outputs of a member's verdicts.
    pub(super) fn after_verdicts(&mut self, at: usize) {
        while let Some(output) =
            self.nodes[at].process.as_mut().and_then(|process| process.backends.verdicts.poll_output())
        {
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
        let Some((own, _)) = self.coordination(at) else { return };
        let steps = own.leave.handle_request();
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
                let steps = process.coordination.leave.handle_withdrawn(clock, delay);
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
