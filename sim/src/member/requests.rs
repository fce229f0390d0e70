//! The requests between members, their replies and their timeouts.

use std::collections::{BTreeMap, HashSet};
use std::time::{Duration, Instant};

use phalanx_control::overrides::{OverrideEvent, WireOverrides};
use phalanx_control::peer_replies::{NoReply, Replies};
use phalanx_decisions::backends::{ServiceBackend, Verdicts, Vote};
use phalanx_decisions::member::fitness::Serves;
use phalanx_flow::MemberId;
use phalanx_forwarder::ServiceKey;

use super::{Decisions, id_of, index_of};

/// The daemon's time limit for a reply.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Debug)]
pub(crate) enum Request {
    Overrides(WireOverrides),
    Votes(Vec<ServiceBackend>),
    WithdrawVotes(Vec<ServiceBackend>),
    Results,
    Serves(Vec<ServiceKey>),
}

#[derive(Clone, Debug)]
pub(crate) enum Reply {
    Overrides(WireOverrides),
    Votes(Vec<Vote>),
    Results(Vec<(ServiceBackend, bool)>),
    Serves(Serves),
}

#[derive(Clone, Debug)]
pub(crate) enum Message {
    Request { from: usize, life: u64, number: u64, request: Request },
    Reply { from: usize, number: u64, reply: Reply },
    Timeout { number: u64 },
}

/// One daemon's requests that await replies, by their numbers.
#[derive(Default)]
pub(super) struct PendingRequests {
    exchanges: BTreeMap<u64, Exchange>,
    last_number: u64,
}

/// A request, and each recipient's reply once it has arrived.
pub(crate) struct Exchange {
    pub(crate) request: Request,
    pub(crate) replies: BTreeMap<MemberId, Option<Reply>>,
    /// The number of connected recipients that have not replied.
    awaited: usize,
}

/// A simulation that carries requests between its members, which it identifies by index.
pub(crate) trait Transport {
    /// Returns the decisions and the clock of a member that has a daemon.
    fn decisions(&mut self, member: usize) -> Option<(&mut Decisions, Instant)>;

    /// Returns the number that identifies a member's current daemon.
    fn life(&self, member: usize) -> u64;

    /// Returns true if a member sends requests to `peer`, and waits for its replies.
    fn is_connected(&self, member: usize, peer: usize) -> bool;

    /// Draws the delay of a message, or `None` if it is lost.
    fn draw_delay(&mut self, from: usize, to: usize) -> Option<Duration>;

    /// Schedules [`Self::handle_message`]. The message is dropped if the daemon `life` has ended by then.
    fn schedule(&mut self, after: Duration, member: usize, life: u64, message: Message);

    /// Calls [`Decisions::answer`], unless a planted fault replaces the reply.
    fn answer(&mut self, member: usize, from: MemberId, request: Request) -> Option<Reply>;

    /// Calls [`Decisions::handle_replies`] for a request that is complete or has timed out.
    fn handle_replies(&mut self, member: usize, exchange: Exchange);

    /// Sends a request to several peers. One without a connection counts as silent at once.
    fn ask(&mut self, member: usize, peers: &[MemberId], request: &Request) {
        let life = self.life(member);
        let connected: Vec<usize> =
            peers.iter().copied().map(index_of).filter(|peer| self.is_connected(member, *peer)).collect();
        let Some((own, _)) = self.decisions(member) else { return };
        own.requests.last_number += 1;
        let number = own.requests.last_number;
        let replies = peers.iter().map(|peer| (*peer, None)).collect();
        let exchange = Exchange { request: request.clone(), replies, awaited: connected.len() };
        own.requests.exchanges.insert(number, exchange);
        for &peer in &connected {
            if let Some(delay) = self.draw_delay(member, peer) {
                let message = Message::Request { from: member, life, number, request: request.clone() };
                self.schedule(delay, peer, self.life(peer), message);
            }
        }
        let timeout = if connected.is_empty() { Duration::ZERO } else { REQUEST_TIMEOUT };
        self.schedule(timeout, member, life, Message::Timeout { number });
    }

    /// Sends a member's overrides to the peers that are due. Returns true if they have changed since the last call.
    fn share_overrides(&mut self, member: usize) -> bool {
        let Some((own, now)) = self.decisions(member) else { return false };
        let events: Vec<OverrideEvent> = std::iter::from_fn(|| own.overrides.poll_event()).collect();
        let peers = own.overrides.poll_peers();
        if !peers.is_empty() {
            let request = Request::Overrides(own.overrides.overrides().to_wire(now));
            for peer in peers {
                self.ask(member, &[peer], &request);
            }
        }
        events.contains(&OverrideEvent::Changed)
    }

    /// Handles a message at a member. Returns false if it is a reply that has arrived after its timeout.
    fn handle_message(&mut self, member: usize, message: Message) -> bool {
        let Some((own, _)) = self.decisions(member) else { return false };
        let ended = match message {
            Message::Request { from, life, number, request } => {
                if let Some(reply) = self.answer(member, id_of(from), request)
                    && let Some(delay) = self.draw_delay(member, from)
                {
                    self.schedule(delay, from, life, Message::Reply { from: member, number, reply });
                }
                None
            }
            Message::Reply { from, number, reply } => {
                let Some(exchange) = own.requests.exchanges.get_mut(&number) else { return false };
                exchange.replies.insert(id_of(from), Some(reply));
                exchange.awaited -= 1;
                if exchange.awaited == 0 { own.requests.exchanges.remove(&number) } else { None }
            }
            Message::Timeout { number } => own.requests.exchanges.remove(&number),
        };
        if let Some(exchange) = ended {
            self.handle_replies(member, exchange);
        }
        true
    }
}

impl Decisions {
    /// Handles a peer's request, and returns the reply if it has one.
    pub(crate) fn answer(&mut self, now: Instant, from: MemberId, request: Request) -> Option<Reply> {
        match request {
            Request::Overrides(received) => {
                self.merge_overrides(now, received);
                Some(Reply::Overrides(self.overrides.overrides().to_wire(now)))
            }
            Request::Votes(asked) => {
                let votes = self.verdicts.votes(now, self.overrides.overrides(), &asked);
                self.with_verdicts(now, Verdicts::handle_votes_sent);
                Some(Reply::Votes(votes))
            }
            Request::WithdrawVotes(backends) => {
                self.with_verdicts(now, |verdicts, context| {
                    verdicts.handle_withdrawal(context, from, &backends)
                });
                None
            }
            Request::Results => Some(Reply::Results(self.verdicts.results())),
            Request::Serves(asked) => {
                let age_of_pass = self.verdicts.ages_of_passes(now, HashSet::new());
                Some(Reply::Serves(self.outage.serves(&asked, age_of_pass)))
            }
        }
    }

    /// Handles the replies to one of this member's requests.
    pub(crate) fn handle_replies(&mut self, now: Instant, Exchange { request, replies, .. }: Exchange) {
        match request {
            Request::Overrides(_) => {
                for reply in replies.into_values() {
                    if let Some(Reply::Overrides(received)) = reply {
                        self.merge_overrides(now, received);
                    }
                }
            }
            Request::Votes(_) => {
                let votes = |reply| if let Reply::Votes(votes) = reply { Some(votes) } else { None };
                for (peer, reply) in typed(replies, votes) {
                    self.with_verdicts(now, |verdicts, context| verdicts.handle_votes(context, peer, reply));
                }
            }
            Request::WithdrawVotes(_) => {}
            Request::Results => {
                let results =
                    |reply| if let Some(Reply::Results(results)) = reply { results } else { Vec::new() };
                self.verdicts.handle_results(replies.into_values().flat_map(results).collect());
            }
            Request::Serves(_) => {
                let serves = |reply| if let Reply::Serves(serves) = reply { Some(serves) } else { None };
                self.reports = self.queries.handle_replies(typed(replies, serves));
            }
        }
    }

    fn merge_overrides(&mut self, now: Instant, received: WireOverrides) {
        self.with_verdicts(now, |verdicts, context| {
            verdicts.merge_overrides(context, |exchange| exchange.handle_request(now, received));
        });
    }
}

/// Converts the replies to one kind of request.
fn typed<T>(replies: BTreeMap<MemberId, Option<Reply>>, of: impl Fn(Reply) -> Option<T>) -> Replies<T> {
    let silent = || NoReply::Silent("timeout".to_owned());
    replies.into_iter().map(|(member, reply)| (member, reply.and_then(&of).ok_or_else(silent))).collect()
}
