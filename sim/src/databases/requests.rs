//! The connections between members, and the requests that they carry.

use std::time::{Duration, Instant};

use phalanx_decisions::backends::Vote;
use phalanx_flow::MemberId;
use rand::RngExt as _;

use super::member::Input;
use super::{Event, Planted, World};
use crate::member::requests::{Exchange, Message, Reply, Request, Transport};
use crate::member::{Decisions, IDLE_TIMEOUT, id_of};

impl World<'_> {
    /// Connects a member to the peers that have it in their view too, and ends the connections that have failed.
    pub(super) fn follow_connections(&mut self, member: usize) {
        for peer in (0..self.machines.len()).filter(|peer| *peer != member) {
            let knows = |one: usize, other: usize| {
                self.machines[one]
                    .process
                    .as_ref()
                    .is_some_and(|own| own.decisions.peers.cluster.get(id_of(other)).is_some())
            };
            let is_wanted = knows(member, peer);
            let works = is_wanted
                && knows(peer, member)
                && self.machines[peer].runs()
                && self.truth.links_members(member, peer);
            let life = self.machines[peer].life;
            let clock = self.clock();
            let Some(process) = self.machines[member].process.as_mut() else { return };
            let connections = &mut process.connections;
            if works {
                if connections.insert(peer, (life, self.now)).is_none_or(|(known, _)| known != life) {
                    process.decisions.handle_connected(clock, id_of(peer));
                    self.after_verdicts(member);
                }
            } else if connections
                .get(&peer)
                .is_some_and(|(_, at)| !is_wanted || self.now > *at + IDLE_TIMEOUT)
            {
                connections.remove(&peer);
                process.decisions.handle_disconnected(id_of(peer));
            }
        }
    }
}

impl Transport for World<'_> {
    fn decisions(&mut self, member: usize) -> Option<(&mut Decisions, Instant)> {
        let clock = self.clock();
        Some((&mut self.machines[member].process.as_mut()?.decisions, clock))
    }

    fn life(&self, member: usize) -> u64 {
        self.machines[member].life
    }

    fn is_connected(&self, member: usize, peer: usize) -> bool {
        self.machines[member].process.as_ref().is_some_and(|process| process.connections.contains_key(&peer))
    }

    fn draw_delay(&mut self, from: usize, to: usize) -> Option<Duration> {
        if !self.truth.links_members(from, to) || self.rng.random_bool(self.truth.loss) {
            return None;
        }
        Some(self.latency(from, to))
    }

    fn schedule(&mut self, after: Duration, member: usize, life: u64, message: Message) {
        self.push(after, Event::Member { member, life, input: Input::Request(message) });
    }

    fn answer(&mut self, member: usize, from: MemberId, request: Request) -> Option<Reply> {
        let planted = self.planted;
        let (own, clock) = self.decisions(member)?;
        let reply = match (request, planted) {
            (Request::Votes(asked), Some(Planted::VotesNotWithdrawn)) => {
                let results = own.verdicts.results();
                let vote = |backend| {
                    if results.contains(&(backend, false)) { Vote::Unhealthy } else { Vote::NotUnhealthy }
                };
                Some(Reply::Votes(asked.into_iter().map(vote).collect()))
            }
            (Request::Votes(asked), Some(Planted::ChangesAlone)) => {
                Some(Reply::Votes(vec![Vote::Abstain; asked.len()]))
            }
            (request, _) => own.answer(clock, from, request),
        };
        self.after_verdicts(member);
        reply
    }

    fn handle_replies(&mut self, member: usize, mut exchange: Exchange) {
        if let (Request::Votes(asked), Some(Planted::SilenceConsents)) = (&exchange.request, self.planted) {
            for reply in exchange.replies.values_mut().filter(|reply| reply.is_none()) {
                *reply = Some(Reply::Votes(vec![Vote::Unhealthy; asked.len()]));
            }
        }
        let has_reports = matches!(exchange.request, Request::Serves(_));
        let Some((own, clock)) = self.decisions(member) else { return };
        own.handle_replies(clock, exchange);
        self.after_verdicts(member);
        if has_reports {
            self.judge_fitness(member);
        }
    }
}
