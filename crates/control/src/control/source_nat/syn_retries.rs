//! Tries a SYN with source NAT again: on another backend if it was refused, or from another source if that was occupied.
//!
//! The daemon only moves the record. The packet path then decides on its copy of the SYN, exactly as it would on the
//! client's retransmission.

use std::collections::HashMap;
use std::time::Duration;

use phalanx_flow::encap::BareSegment;
use phalanx_flow::packet::tcp_flags;
use phalanx_flow::source_nat::{MAX_POOL_SIZE, next_without_source};
use phalanx_flow::{BackendId, FlowEvent, FlowFlags, FlowKey, RankedBackend, Record};

use super::withheld_refusals::WithheldRefusals;
use crate::control::interval_timer::Interval;
use crate::control::row_summary::version_of;
use crate::control::scans::{Action, Context};

/// A SYN's attempts are remembered for at least this long, which covers the client's first retransmissions.
const REMEMBERED_FOR: Duration = Duration::from_secs(5);

/// The most SYNs that are tried again within that time, in about 15 MB. The refusals of further ones pass to the clients.
const MAX_SYNS: usize = 1 << 16;

/// Retry counters since startup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RetryCounters {
    /// SYNs that moved to another backend.
    pub refused: u64,
    /// SYNs that were sent again from another source.
    pub occupied: u64,
}

/// The SYNs that have been tried again.
#[derive(Debug, Default)]
pub(in crate::control) struct SynRetries {
    /// By flow and sequence number. The second map is the older one.
    attempts: [HashMap<(FlowKey, u32), Attempts>; 2],
    forget: Interval,
    pub(super) withheld: WithheldRefusals,
    pub(in crate::control) counters: RetryCounters,
}

#[derive(Debug, Default)]
struct Attempts {
    refused_by: Vec<BackendId>,
    occupied: u8,
}

impl SynRetries {
    /// Handles [`FlowEventKind::Occupied`](phalanx_flow::FlowEventKind::Occupied). The packet path has marked the record,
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
        if context.forwarder.repeat_syn(&event.record.key, event.sequence) {
            self.counters.occupied += 1;
        }
    }

    /// Handles [`FlowEventKind::Refused`](phalanx_flow::FlowEventKind::Refused).
    pub(super) fn handle_refusal(&mut self, context: &mut Context<'_>, event: &FlowEvent) {
        let record = &event.record;
        if !is_current(context, record) {
            return;
        }
        let Some((service, usable)) = context.planner.service_with_usable(&record.key) else { return };
        context.actions.push(Action::ReportRefusal(service.key(), record.backend));
        self.withheld.handle_refusal(context.now, record);

        let next = self.attempts_of(event).and_then(|attempts| {
            attempts.refused_by.push(record.backend);
            next_backend(usable, &attempts.refused_by, service.retries, context.planner.secret_hash(record))
        });
        if let Some(backend) = next {
            let created_at = next_without_source(record.created_at, context.forwarder.timestamp());
            let moved = Record { backend, created_at, update: 0, flags: FlowFlags::default(), ..*record };
            context.actions.push(Action::MoveSyn { moved, sequence: event.sequence });
            self.counters.refused += 1;
            return;
        }
        // A retransmitted SYN may try every backend again.
        let refused_by = self.take_attempts(event).refused_by;
        let may_wait = service.retries > 0 && !service.fails_fast;
        if !may_wait || !self.withheld.withhold(context.now, event, &refused_by) {
            refuse_client(context, event);
        }
    }

    /// Passes on the refusals that have been withheld for long enough, and forgets old attempts.
    pub(super) fn handle_timeout(&mut self, context: &mut Context<'_>) {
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
        let syn = (event.record.key, event.sequence);
        let [newer, older] = &mut self.attempts;
        if let Some(attempts) = older.get_mut(&syn) {
            return Some(attempts);
        }
        if newer.len() >= MAX_SYNS {
            return newer.get_mut(&syn);
        }
        Some(newer.entry(syn).or_default())
    }

    fn take_attempts(&mut self, event: &FlowEvent) -> Attempts {
        let syn = (event.record.key, event.sequence);
        let [newer, older] = &mut self.attempts;
        older.remove(&syn).or_else(|| newer.remove(&syn)).unwrap_or_default()
    }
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

/// Chooses, by weight, a usable backend that has not refused the SYN. Returns `None` once the retries are used up.
fn next_backend(
    usable: &[RankedBackend],
    refused_by: &[BackendId],
    retries: u32,
    hash: u64,
) -> Option<BackendId> {
    if refused_by.len() > retries as usize {
        return None;
    }
    let candidates = || usable.iter().filter(|backend| !refused_by.contains(&backend.id));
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
    use phalanx_flow::Method;

    use super::*;

    #[test]
    fn next_backend_is_weighted_and_has_not_refused() {
        let id = |n: u8| BackendId::new([10, 0, 1, n].into(), Method::Snat, 80);
        let usable = [(1, 1), (2, 1), (3, 2), (4, 0)].map(|(n, weight)| RankedBackend { id: id(n), weight });
        // The backends that have refused, the retries, and the choices for six hashes.
        for (refused_by, retries, expected) in [
            (&[1][..], 2, &[2, 3, 3, 2, 3, 3][..]),
            (&[1, 3], 2, &[2; 6]),
            (&[9, 8], 2, &[1, 2, 3, 3, 1, 2]),
            (&[1], 0, &[]),
            (&[1, 2], 1, &[]),
            (&[1, 2, 3], 9, &[]),
        ] {
            let refused_by: Vec<_> = refused_by.iter().copied().map(id).collect();
            let chosen = (0..6).filter_map(|hash| next_backend(&usable, &refused_by, retries, hash));
            assert!(chosen.eq(expected.iter().copied().map(id)), "{refused_by:?}, {retries} retries");
        }
    }
}
