//! The connections between members, and the requests that they carry.

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use phalanx_control::overrides::WireOverrides;
use phalanx_control::peer_replies::{NoReply, Replies};
use phalanx_decisions::backends::{ServiceBackend, Verdicts, Vote};
use phalanx_decisions::member::fitness::Serves;
use phalanx_flow::MemberId;
use phalanx_forwarder::ServiceKey;

use super::member::{Input, id_of, index_of};
use super::{Planted, World};

/// The daemon's time limits for a reply, and for a connection on which nothing arrives.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const IDLE_TIMEOUT: Duration = Duration::from_secs(6);

/// One process's connections, and its requests that await replies.
#[derive(Default)]
pub(super) struct Requests {
    /// For each connected peer, its process and when the connection last worked.
    connections: BTreeMap<usize, (u64, Duration)>,
    pending: BTreeMap<u64, Pending>,
    next_number: u64,
}

struct Pending {
    request: Request,
    replies: BTreeMap<MemberId, Option<Reply>>,
    awaited: usize,
}

#[derive(Clone)]
pub(super) enum Request {
    Overrides(WireOverrides),
    Votes(Vec<ServiceBackend>),
    WithdrawVotes(Vec<ServiceBackend>),
    Results,
    Serves(Vec<ServiceKey>),
}

pub(super) enum Reply {
    Overrides(WireOverrides),
    Votes(Vec<Vote>),
    Results(Vec<(ServiceBackend, bool)>),
    Serves(Serves),
}

pub(super) enum Message {
    Request { from: usize, life: u64, number: u64, request: Request },
    Reply { from: usize, number: u64, reply: Reply },
    Timeout { number: u64 },
}

impl World<'_> {
    /// Connects a member to the peers that have it in their view too, and ends the connections that have failed.
    pub(super) fn follow_connections(&mut self, member: usize) {
        for peer in (0..self.machines.len()).filter(|peer| *peer != member) {
            let knows = |one: usize, other: usize| {
                self.machines[one]
                    .process
                    .as_ref()
                    .is_some_and(|own| own.gossip.peers.cluster.get(id_of(other)).is_some())
            };
            let is_wanted = knows(member, peer);
            let works = is_wanted
                && knows(peer, member)
                && self.machines[peer].runs()
                && self.truth.links_members(member, peer);
            let life = self.machines[peer].life;
            let Some(process) = self.machines[member].process.as_mut() else { return };
            let connections = &mut process.requests.connections;
            if works {
                if connections.insert(peer, (life, self.now)).is_none_or(|(known, _)| known != life) {
                    process.overrides.handle_connected(id_of(peer));
                    self.with_verdicts(member, |verdicts, context| {
                        verdicts.handle_connected(context, id_of(peer))
                    });
                }
            } else if connections
                .get(&peer)
                .is_some_and(|(_, at)| !is_wanted || self.now > *at + IDLE_TIMEOUT)
            {
                connections.remove(&peer);
                process.overrides.handle_disconnected(id_of(peer));
                process.verdicts.handle_disconnected(id_of(peer));
            }
        }
    }

    /// Sends a request to several peers. One without a connection counts as silent at once.
    pub(super) fn ask(&mut self, member: usize, peers: &[MemberId], request: &Request) {
        let life = self.machines[member].life;
        let Some(process) = self.machines[member].process.as_mut() else { return };
        let requests = &mut process.requests;
        requests.next_number += 1;
        let number = requests.next_number;
        let connected: Vec<usize> = peers
            .iter()
            .map(|peer| index_of(*peer))
            .filter(|peer| requests.connections.contains_key(peer))
            .collect();
        let replies = peers.iter().map(|peer| (*peer, None)).collect();
        requests
            .pending
            .insert(number, Pending { request: request.clone(), replies, awaited: connected.len() });
        let timeout = if connected.is_empty() { Duration::ZERO } else { REQUEST_TIMEOUT };
        self.send(timeout, member, Input::Request(Message::Timeout { number }));
        for peer in connected {
            if let Some(delay) = self.delivery(member, peer) {
                let message = Message::Request { from: member, life, number, request: request.clone() };
                self.send(delay, peer, Input::Request(message));
            }
        }
    }

    pub(super) fn handle_message(&mut self, member: usize, message: Message) {
        match message {
            Message::Request { from, life, number, request } => {
                let Some(reply) = self.answer(member, from, request) else { return };
                if let Some(delay) = self.delivery(member, from).filter(|_| self.machines[from].life == life)
                {
                    self.send(delay, from, Input::Request(Message::Reply { from: member, number, reply }));
                }
            }
            Message::Reply { from, number, reply } => {
                let Some(process) = self.machines[member].process.as_mut() else { return };
                let Some(pending) = process.requests.pending.get_mut(&number) else { return };
                pending.replies.insert(id_of(from), Some(reply));
                pending.awaited -= 1;
                if pending.awaited == 0 {
                    self.finish_request(member, number);
                }
            }
            Message::Timeout { number } => self.finish_request(member, number),
        }
    }

    fn answer(&mut self, member: usize, from: usize, request: Request) -> Option<Reply> {
        let clock = self.clock();
        let process = self.machines[member].process.as_mut()?;
        Some(match request {
            Request::Overrides(received) => {
                self.merge_overrides(member, received);
                Reply::Overrides(self.machines[member].process.as_ref()?.overrides.overrides().to_wire(clock))
            }
            Request::Votes(asked) if self.planted == Some(Planted::VotesNotWithdrawn) => {
                let results = process.verdicts.results();
                let vote = |backend| {
                    if results.contains(&(backend, false)) { Vote::Unhealthy } else { Vote::NotUnhealthy }
                };
                Reply::Votes(asked.into_iter().map(vote).collect())
            }
            Request::Votes(asked) if self.planted == Some(Planted::ChangesAlone) => {
                Reply::Votes(vec![Vote::Abstain; asked.len()])
            }
            Request::Votes(asked) => {
                let votes = process.verdicts.votes(clock, process.overrides.overrides(), &asked);
                self.with_verdicts(member, Verdicts::handle_votes_sent);
                Reply::Votes(votes)
            }
            Request::WithdrawVotes(backends) => {
                self.with_verdicts(member, |verdicts, context| {
                    verdicts.handle_withdrawal(context, id_of(from), &backends)
                });
                return None;
            }
            Request::Results => Reply::Results(process.verdicts.results()),
            Request::Serves(asked) => Reply::Serves(
                process.outage.serves(&asked, process.verdicts.ages_of_passes(clock, HashSet::new())),
            ),
        })
    }

    fn finish_request(&mut self, member: usize, number: u64) {
        let Some(process) = self.machines[member].process.as_mut() else { return };
        let Some(Pending { request, replies, .. }) = process.requests.pending.remove(&number) else { return };
        match request {
            Request::Overrides(_) => {
                for reply in replies.into_values() {
                    if let Some(Reply::Overrides(received)) = reply {
                        self.merge_overrides(member, received);
                    }
                }
            }
            Request::Votes(asked) => {
                for (peer, mut reply) in
                    typed(replies, |reply| if let Reply::Votes(votes) = reply { Some(votes) } else { None })
                {
                    if reply.is_err() && self.planted == Some(Planted::SilenceConsents) {
                        reply = Ok(vec![Vote::Unhealthy; asked.len()]);
                    }
                    self.with_verdicts(member, |verdicts, context| {
                        verdicts.handle_votes(context, peer, reply)
                    });
                }
            }
            Request::WithdrawVotes(_) => {}
            Request::Results => {
                let replies =
                    typed(
                        replies,
                        |reply| if let Reply::Results(results) = reply { Some(results) } else { None },
                    );
                let results = replies.into_iter().filter_map(|(_, reply)| reply.ok()).flatten().collect();
                self.with_verdicts(member, |verdicts, _| verdicts.handle_results(results));
            }
            Request::Serves(_) => {
                let replies =
                    typed(
                        replies,
                        |reply| if let Reply::Serves(serves) = reply { Some(serves) } else { None },
                    );
                let reports = process.queries.handle_replies(replies);
                self.judge_fitness(member, &reports);
            }
        }
    }

    fn merge_overrides(&mut self, member: usize, received: WireOverrides) {
        let clock = self.clock();
        self.with_verdicts(member, |verdicts, context| {
            verdicts.merge_overrides(context, |exchange| exchange.handle_request(clock, received));
        });
    }
}

/// Converts the replies to one kind of request.
fn typed<T>(replies: BTreeMap<MemberId, Option<Reply>>, of: impl Fn(Reply) -> Option<T>) -> Replies<T> {
    let silent = || NoReply::Silent(String::new());
    replies.into_iter().map(|(member, reply)| (member, reply.and_then(&of).ok_or_else(silent))).collect()
}
