//! Tries a SYN with source NAT again: on another backend if it was refused or ignored, or from another source if that
//! was occupied.
//!
//! The daemon only moves the record. The packet path then decides on its copy of the SYN, exactly as it would on the
//! client's retransmission.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use phalanx_flow::encap::BareSegment;
use phalanx_flow::packet::tcp_flags;
use phalanx_flow::source_nat::{MAX_POOL_SIZE, next_without_source};
use phalanx_flow::{BackendId, FlowEvent, FlowEventKind, FlowFlags, FlowKey, Method, RankedBackend, Record};

use super::server_probes::age;
use super::withheld_refusals::WithheldRefusals;
use crate::control::interval_timer::Interval;
use crate::control::pick_lists::owner;
use crate::control::row_summary::version_of;
use crate::control::scans::{Action, Context};
use crate::control::stale_records::is_suspected;

/// A SYN's attempts are remembered for at least this long, which covers the client's first four retransmissions.
const REMEMBERED_FOR: Duration = Duration::from_secs(30);

/// The most SYNs of that time whose handshake has not ended, in about 15 MB. The refusals of further ones pass to the clients.
const MAX_SYNS: usize = 1 << 16;

/// Unanswered SYNs get only this much of that room, because a flood's never complete.
const MAX_UNANSWERED: usize = MAX_SYNS / 2;

/// A SYN that follows the last one sooner is this member's own repeat. A client waits for a second (RFC 6298 §2.1).
const LEAST_RETRANSMISSION: Duration = Duration::from_millis(500);

/// The time that a backend has to answer a retransmitted SYN, so that a single lost packet moves no SYN.
pub(in crate::control) const ANSWER_WITHIN: Duration = Duration::from_millis(200);

/// Retry counters since startup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RetryCounters {
    /// SYNs that moved to another backend after a refusal.
    pub refused: u64,
    /// SYNs that moved to another backend because theirs did not answer.
    pub silent: u64,
    /// SYNs that were sent again from another source.
    pub occupied: u64,
}

/// The SYNs that have been tried again.
#[derive(Debug, Default)]
pub(in crate::control) struct SynRetries {
    /// The attempts of each flow's latest SYN. The second map is the older one.
    attempts: [foldhash::HashMap<FlowKey, Attempts>; 2],
    /// The retransmissions that move unless they are answered by this time.
    overdue: VecDeque<(Instant, FlowEvent)>,
    forget: Interval,
    pub(super) withheld: WithheldRefusals,
    pub(in crate::control) counters: RetryCounters,
}

#[derive(Debug, Default)]
struct Attempts {
    sequence: u32,
    /// The backends that have refused or ignored the SYN.
    tried: Vec<BackendId>,
    occupied: u8,
    /// The forwarder's timestamp of the client's latest SYN, or of the daemon's latest repeat.
    last_sent: u64,
}

impl Attempts {
    fn of(event: &FlowEvent) -> Self {
        Self { sequence: event.sequence, last_sent: event.record.created_at, ..Self::default() }
    }
}

impl SynRetries {
    /// Handles [`FlowEventKind::Occupied`]. The packet path has marked the record,
    /// so that its SYN gets the next source.
    pub(super) fn handle_occupied_source(&mut self, context: &Context<'_>, event: &FlowEvent) {
        if !is_current(context, &event.record) {
            return;
        }
        let Some(attempts) = self.attempts_of(event).filter(|attempts| attempts.occupied < MAX_POOL_SIZE)
        else {
            return;
        };
        attempts.occupied += 1;
        attempts.last_sent = context.forwarder.timestamp();
        if context.forwarder.repeat_syn(&event.record.key, event.sequence) {
            self.counters.occupied += 1;
        }
    }

    /// Handles [`FlowEventKind::Refused`].
    pub(super) fn handle_refusal(&mut self, context: &mut Context<'_>, event: &FlowEvent) {
        let record = &event.record;
        if !is_current(context, record) {
            return;
        }
        let Some(service) = context.planner.service_of(&record.key) else { return };
        let may_wait = service.retries > 0 && !service.fails_fast;
        let service = service.key();
        context.actions.push(Action::ReportRefusal(service, record.backend));
        self.withheld.handle_refusal(context.now, record);
        if self.try_next_backend(context, event) {
            self.counters.refused += 1;
            return;
        }
        context.actions.push(Action::ReportLastRefusal(service, record.backend));
        // A retransmitted SYN may try every backend again.
        let mut tried = self.forget_syn(&record.key).map(|attempts| attempts.tried).unwrap_or_default();
        tried.push(record.backend);
        if !may_wait || !self.withheld.withhold(context.now, event, &tried) {
            refuse_client(context, event);
        }
    }

    /// Handles [`FlowEventKind::New`] for a SYN that its backend has not answered. A retransmission moves to another
    /// backend unless it is answered in time.
    pub(in crate::control) fn handle_syn(&mut self, context: &Context<'_>, event: &FlowEvent) {
        let record = &event.record;
        let is_known = self.attempts.iter().any(|attempts| attempts.contains_key(&record.key));
        if !is_known && self.attempts[0].len() >= MAX_UNANSWERED {
            return;
        }
        let Some(attempts) = self.attempts_of(event) else { return };
        // The forwarder reports every retransmission, but a first SYN only if it must be replicated at once.
        let is_retransmission = if attempts.last_sent == record.created_at {
            !context.planner.replicates_syn(&record.key)
        } else {
            age(&Record { created_at: attempts.last_sent, ..*record }, record.created_at)
                >= LEAST_RETRANSMISSION
        };
        if is_retransmission {
            attempts.last_sent = record.created_at;
            self.overdue.push_back((context.now + ANSWER_WITHIN, *event));
        }
    }

    /// Forgets the attempts of a SYN whose handshake has completed.
    pub(super) fn handle_record(&mut self, record: &Record) {
        self.withheld.handle_record(record);
        if record.handshake().is_complete() {
            self.forget_syn(&record.key);
        }
    }

    /// Moves a SYN that is still unanswered. While the members may disagree about its holders, another one may have passed
    /// the answer on.
    fn handle_silence(&mut self, context: &mut Context<'_>, syn: &FlowEvent) {
        let record = &syn.record;
        let is_sole_owner = !context.activity.is_unsettled
            && !context.view.members.iter().any(is_suspected)
            && owner(&*context.planner.rows.current(), record) == Some(context.settings.local);
        let Some(service) = context.planner.service_of(&record.key).map(|service| service.key()) else {
            return;
        };
        if is_sole_owner && is_current(context, record) && self.try_next_backend(context, syn) {
            self.counters.silent += 1;
            context.actions.push(Action::ReportSilence(service, record.backend));
        }
    }

    /// Moves the event's SYN to a usable backend that it has not tried. Returns false if there is none within the retries.
    fn try_next_backend(&mut self, context: &mut Context<'_>, event: &FlowEvent) -> bool {
        let record = &event.record;
        let Some((service, usable)) = context.planner.service_with_usable(&record.key) else { return false };
        let Some(attempts) = self.attempts_of(event) else { return false };
        if !attempts.tried.contains(&record.backend) {
            attempts.tried.push(record.backend);
        }
        let hash = context.planner.secret_hash(record);
        let Some(backend) = next_backend(usable, &attempts.tried, service.retries, hash) else {
            return false;
        };
        attempts.last_sent = context.forwarder.timestamp();
        let created_at = next_without_source(record.created_at, attempts.last_sent);
        let moved = Record { backend, created_at, update: 0, flags: FlowFlags::default(), ..*record };
        context.actions.push(Action::MoveSyn { moved, sequence: event.sequence });
        true
    }

    /// Moves the overdue SYNs, passes on the refusals that have been withheld for long enough, and forgets old attempts.
    pub(super) fn handle_timeout(&mut self, context: &mut Context<'_>) {
        while let Some((_, syn)) = self.overdue.pop_front_if(|(due, _)| *due <= context.now) {
            self.handle_silence(context, &syn);
        }
        while let Some(refusal) = self.withheld.poll_due(context.now) {
            if is_current(context, &refusal.record) {
                refuse_client(context, &refusal);
            }
        }
        if self.forget.is_due(context.now, REMEMBERED_FOR) {
            self.attempts[1] = std::mem::take(&mut self.attempts[0]);
            let planner = &*context.planner;
            self.withheld.retain(|backend| planner.services().any(|one| one.backends.contains(backend)));
        }
    }

    /// Returns the attempts of the event's SYN, or `None` if there is no room for them.
    fn attempts_of(&mut self, event: &FlowEvent) -> Option<&mut Attempts> {
        let key = event.record.key;
        let [newer, older] = &mut self.attempts;
        let attempts = match older.get_mut(&key) {
            Some(attempts) => attempts,
            None if newer.len() >= MAX_SYNS => newer.get_mut(&key)?,
            None => newer.entry(key).or_insert_with(|| Attempts::of(event)),
        };
        if attempts.sequence != event.sequence {
            *attempts = Attempts::of(event);
        }
        Some(attempts)
    }

    fn forget_syn(&mut self, key: &FlowKey) -> Option<Attempts> {
        self.attempts
            .iter_mut()
            .filter(|attempts| !attempts.is_empty())
            .find_map(|attempts| attempts.remove(key))
    }
}

/// Whether the event reports a SYN with source NAT that its backend has not answered.
pub(in crate::control) fn is_unanswered_syn(event: &FlowEvent) -> bool {
    event.kind == FlowEventKind::New
        && event.record.backend.uses(Method::Snat)
        && !event.record.handshake().is_answered()
}

/// Sends the client a RST in place of the refusal that the packet path has withheld, and frees the source.
fn refuse_client(context: &mut Context<'_>, refusal: &FlowEvent) {
    let reset = BareSegment {
        key: refusal.record.key.reversed(),
        sequence: 0,
        acknowledgment: refusal.sequence.wrapping_add(1),
        flags: tcp_flags::RST | tcp_flags::ACK,
    };
    // If this fails, the client retransmits its SYN.
    let _ = context.forwarder.send_to_client(&reset);
    context.actions.push(Action::End(refusal.record));
}

/// Whether the reply is to the flow's latest SYN. A retransmission or the backend's answer may have replaced the record
/// here. After a pause or a restart of this daemon, that may have happened on other members, and a retry would
/// replace the record of an open connection.
fn is_current(context: &Context<'_>, record: &Record) -> bool {
    let is_stale = |record: &Record| record.flags.has(FlowFlags::STALE);
    !context.activity.was_paused
        && context.forwarder.get(&record.key).is_some_and(|current| {
            version_of(&current) == version_of(record) && (is_stale(record) || !is_stale(&current))
        })
}

/// Chooses, by weight, a usable backend that the SYN has not tried. Returns `None` once the retries are used up.
fn next_backend(usable: &[RankedBackend], tried: &[BackendId], retries: u32, hash: u64) -> Option<BackendId> {
    if tried.len() > retries as usize {
        return None;
    }
    let candidates = || usable.iter().filter(|backend| !tried.contains(&backend.id));
    let mut position = hash.checked_rem(candidates().map(|backend| u64::from(backend.weight)).sum())?;
    for backend in candidates() {
        match position.checked_sub(backend.weight.into()) {
            Some(rest) => position = rest,
            None => return Some(backend.id),
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn next_backend_is_weighted_and_is_untried() {
        let id = |n: u8| BackendId::new([10, 0, 1, n].into(), Method::Snat, 80);
        let usable = [(1, 1), (2, 1), (3, 2), (4, 0)].map(|(n, weight)| RankedBackend { id: id(n), weight });
        // The backends that were tried, the retries, and the choices for six hashes.
        for (tried, retries, expected) in [
            (&[1][..], 2, &[2, 3, 3, 2, 3, 3][..]),
            (&[1, 3], 2, &[2; 6]),
            (&[9, 8], 2, &[1, 2, 3, 3, 1, 2]),
            (&[1], 0, &[]),
            (&[1, 2], 1, &[]),
            (&[1, 2, 3], 9, &[]),
        ] {
            let tried: Vec<_> = tried.iter().copied().map(id).collect();
            let chosen = (0..6).filter_map(|hash| next_backend(&usable, &tried, retries, hash));
            assert!(chosen.eq(expected.iter().copied().map(id)), "{tried:?}, {retries} retries");
        }
    }
}
