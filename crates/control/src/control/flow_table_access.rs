//! Stores and removes records for the replicator, and keeps the rest of the member consistent with them.
//!
//! The replicator knows only records and peers. But a record from a peer can also need a new forwarding plan, a
//! deadline for its removal, or a line in the connection log.
//!
//! A record's backend is added to the forwarding plan, if it is new, before the record is stored. If this member is
//! neither owner nor backup of the flow, the record is marked stale (not kept up to date) and dropped later.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use phalanx_flow::{FlowFlags, FlowKey, FlowState, MemberId, Method, Record, Upserted};
use phalanx_forwarder::Forwarder;
use phalanx_forwarder::engine::entry::with_report_delay;
use phalanx_replication::{FlowVersion, Flows, Replicator};

use super::connection_log::ConnectionLog;
use super::ended_flows::EndedFlows;
use super::handover::HandoverTimers;
use super::pick_lists::owner;
use super::row_summary::version_of;
use super::source_nat::SourceNat;
use super::{ChangedFlows, Control, Event};
use crate::planner::Planner;

/// The parts of a [`Control`] that the replicator needs to change flows.
pub(super) struct OwnFlows<'a> {
    now: Instant,
    local: MemberId,
    forwarder: &'a dyn Forwarder,
    planner: &'a mut Planner,
    events: &'a mut VecDeque<Event>,
    /// The flow cache accepts records. It stops doing so when this member is about to leave.
    caches: bool,
    handover: &'a mut HandoverTimers,
    last_activity: &'a mut Option<Instant>,
    ended: &'a mut EndedFlows,
    connection_log: &'a mut ConnectionLog,
    source_nat: &'a mut SourceNat,
    acknowledged: &'a mut Vec<FlowVersion>,
    changed: &'a ChangedFlows,
}

impl Control {
    /// Borrows the replicator together with the flow table that it works on.
    pub(super) fn with_flows(&mut self, now: Instant) -> (&mut Replicator, OwnFlows<'_>) {
        let flows = OwnFlows {
            now,
            local: self.settings.local,
            forwarder: &*self.forwarder,
            planner: &mut self.planner,
            events: &mut self.events,
            caches: !self.leave.is_over(),
            handover: &mut self.handover,
            last_activity: &mut self.last_activity,
            ended: &mut self.ended,
            connection_log: &mut self.connection_log,
            source_nat: &mut self.source_nat,
            acknowledged: &mut self.acknowledged,
            changed: &self.changed,
        };
        (&mut self.replicator, flows)
    }

    /// Marks the flows that the replicator has reported as protected since the last call.
    pub(super) fn mark_acknowledged(&mut self) {
        if !self.acknowledged.is_empty() {
            self.forwarder.protect(&std::mem::take(&mut self.acknowledged));
        }
    }
}

/// Installs the planner's forwarding plan in the forwarder.
pub(super) fn install(forwarder: &dyn Forwarder, planner: &Planner, events: &mut VecDeque<Event>) {
    forwarder.collect_unserved_clients(&planner.services_that_log_unserved());
    events.push_back(match forwarder.install(planner.plan()) {
        Ok(()) => Event::Installed(planner.destinations()),
        Err(error) => Event::NotInstalled(error),
    });
}

impl OwnFlows<'_> {
    /// Returns the forwarder for a change of its flows, and notes the time of that change.
    fn change(&mut self) -> &dyn Forwarder {
        *self.last_activity = Some(self.now);
        self.forwarder
    }

    /// Makes the flow table's current record of a flow dormant, and returns the new version. Returns `None` if it
    /// [may not become dormant](Record::may_become_dormant), or the flow table refuses the new version.
    pub(super) fn set_dormant(&mut self, current: &Record) -> Option<Record> {
        let next = current.next_version();
        let dormant = Record { flags: next.flags.with(FlowFlags::DORMANT, true), ..next };
        if !current.may_become_dormant() || self.upsert(&[dormant]) != [Upserted::Applied] {
            return None;
        }
        // The upsert has cleared the stale flag, although no other member has confirmed the record.
        if current.flags.has(FlowFlags::STALE) {
            self.forwarder.set_stale(&[current.key], true);
        }
        Some(dormant)
    }

    /// Adds the backends of these records to the forwarding plan, and installs the plan if any of them is new.
    fn register(&mut self, records: &[Record]) {
        let mut is_new = false;
        for record in records {
            is_new |= self.planner.register(record.backend);
        }
        if is_new {
            install(self.forwarder, self.planner, self.events);
        }
    }

    /// Marks received records as stale unless this member is their owner or backup in the current or pending row table.
    /// Being a holder in a previous table is not enough: a member that updates the flow may not know that table,
    /// especially if it has just started, and would not send the update here.
    ///
    /// If no table at all assigns a record to this member, also postpones the sweep that would drop the record.
    fn mark_unheld(&mut self, records: &[Record]) {
        let mut stale = Vec::new();
        let mut has_orphans = false;
        for Record { key, created_at, .. } in records {
            if !self.planner.rows.is_current_or_pending_holder(self.local, key, *created_at) {
                stale.push(*key);
                has_orphans |= !self.planner.rows.is_holder(self.local, key, *created_at);
            }
        }
        if !stale.is_empty() {
            self.forwarder.set_stale(&stale, true);
        }
        if has_orphans {
            self.handover.defer_orphan_sweep(self.now);
        }
    }

    /// Removes the flow's record if it is stale, this member is no longer its owner or backup, and `is_over` returns
    /// true for it. That record could otherwise take precedence over the cache update that has just arrived.
    fn remove_stale(&self, key: &FlowKey, is_over: impl FnOnce(&Record) -> bool) {
        if let Some(stale) = self.forwarder.get(key)
            && stale.flags.has(FlowFlags::STALE)
            && !self.planner.rows.is_current_or_pending_holder(self.local, key, stale.created_at)
            && is_over(&stale)
        {
            self.forwarder.remove(key, stale.created_at, Duration::ZERO);
            self.changed.note([*key]);
        }
    }
}

impl Flows for OwnFlows<'_> {
    fn get(&self, key: &FlowKey) -> Option<Record> {
        self.forwarder.get(key)
    }

    fn has_expired(&self, record: &Record) -> bool {
        let idle = Duration::from_millis(record.idle_ms.into());
        let dormancy = if record.is_dormant() { self.planner.dormancy(&record.key) } else { Duration::ZERO };
        let service = self.planner.service_of(&record.key);
        service.is_some_and(|service| {
            let timeout = match record.state {
                FlowState::Established => service.idle,
                _ if record.is_half_closed() => service.idle.max(service.linger),
                _ => return false,
            };
            idle > with_report_delay(timeout) + dormancy
        })
    }

    fn make_dormant(&mut self, idle: &Record) -> Option<Record> {
        if self.planner.dormancy(&idle.key).is_zero() {
            return None;
        }
        let is_unchanged =
            |current: &Record| version_of(current) == version_of(idle) && current.idle_ms >= idle.idle_ms;
        let current = self.forwarder.get(&idle.key).filter(is_unchanged)?;
        self.set_dormant(&current)
    }

    /// Stores the records that are newer than this member's, and returns a result for each. Also updates what depends
    /// on them: the forwarding plan, the stale marks, the queue of ended flows, source NAT and the connection log.
    fn upsert(&mut self, records: &[Record]) -> Vec<Upserted> {
        let mut answers = self.change().upsert(records);
        // The forwarder refuses a record whose backend its plan lacks, so add the backends and try again.
        if answers.contains(&Upserted::UnknownBackend) {
            self.register(records);
            let second = self.forwarder.upsert(records);
            // Records that the first pass applied are `Stale` in the second, so keep their first result.
            let is_unknown = |answer: &Upserted| *answer == Upserted::UnknownBackend;
            answers = second
                .into_iter()
                .zip(answers)
                .map(|(second, first)| if is_unknown(&first) { second } else { first })
                .collect();
        }
        // A record that is older than ours is not stored, but its sender may have seen a later packet, so its idle time
        // still counts.
        let stale = answers.iter().zip(records).filter(|(answer, _)| **answer == Upserted::Stale);
        let seen: Vec<(FlowKey, u32)> = stale.map(|(_, record)| (record.key, record.idle_ms)).collect();
        if !seen.is_empty() {
            self.forwarder.touch(&seen);
        }
        if self.planner.retain_nat_replies_of(records) {
            install(self.forwarder, self.planner, self.events);
        }
        self.mark_unheld(records);
        let applied = records.iter().zip(&answers).filter(|(_, answer)| **answer == Upserted::Applied);
        self.changed.note(applied.clone().map(|(record, _)| record.key));
        for (record, _) in applied {
            self.ended.schedule(self.now, self.planner, record, true);
            self.source_nat.handle_record(record);
            self.source_nat.held.ends.handle_stored(record);
            self.connection_log.handle_peer_record(self.local, self.planner, self.forwarder, record);
        }
        answers
    }

    fn remove(&mut self, key: &FlowKey, created_at: u64, min_idle_ms: u32) -> bool {
        let logged = if self.planner.logs(key) { self.forwarder.get(key) } else { None };
        let is_removed = self.change().remove(key, created_at, Duration::from_millis(min_idle_ms.into()));
        self.changed.note([*key]);
        if is_removed
            && let Some(record) = logged
            && owner(&*self.planner.rows.current(), &record) == Some(self.local)
        {
            self.connection_log.handle_removal(self.planner, self.forwarder, &record);
        }
        is_removed
    }

    fn touch(&mut self, key: &FlowKey, idle_ms: u32) {
        self.change().touch(&[(*key, idle_ms)]);
    }

    fn stamp(&mut self, key: &FlowKey, created_at: u64) {
        self.change().stamp(key, created_at);
    }

    fn protect(&mut self, held: &FlowVersion) {
        self.acknowledged.push(*held);
    }

    fn cache(&mut self, record: &Record) {
        self.register(&[*record]);
        if self.caches {
            self.remove_stale(&record.key, |stale| stale.is_replaced_by(record));
            // With source NAT, a refusal may still move a half-open record to another backend. The client's ACK would
            // arrive here before the news of that move.
            let may_move = record.state == FlowState::HalfOpen && record.backend.uses(Method::Snat);
            if record.is_dormant() || may_move {
                self.change().remove_cache(&[record.key]);
            } else {
                self.change().upsert_cache(&[*record]);
            }
        }
    }

    fn fill_cache(&mut self, record: &Record, token: u16) {
        self.register(&[*record]);
        if self.caches {
            self.change().fill_cache(&[(*record, token)]);
        }
    }

    fn uncache(&mut self, key: &FlowKey, min_idle_ms: u32) {
        self.remove_stale(key, |stale| stale.idle_ms >= min_idle_ms);
        self.change().remove_cache(&[*key]);
    }
}
