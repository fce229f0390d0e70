//! Counts this member's connections by backend, and keeps the forwarder's lists of picks filled
//! (docs/contributing/design/balance.md).

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use phalanx_flow::member::Liveness;
use phalanx_flow::source_nat::is_answered;
use phalanx_flow::{BackendId, FlowFlags, FlowState, MemberId, Method, Record, Upserted};
use phalanx_forwarder::{Counted, MAX_PICKS, ServiceKey};
use phalanx_membership::View;
use phalanx_replication::{Flows as _, Ranking};

use super::Control;
use super::scans::Context;
use crate::least_connections::{first_backend, next_picks};

type Counts = BTreeMap<BackendId, u64>;

/// The time after a suspicion in which a client retransmits a SYN that it first sent during the suspicion.
const SYN_RETRANSMITTED_WITHIN: Duration = Duration::from_secs(5);

/// The state of all services that have picks.
#[derive(Debug, Default)]
pub(super) struct PickLists {
    services: HashMap<ServiceKey, ServicePicks>,
    /// When this member last replaced a view that had a suspect.
    last_suspicion: Option<Instant>,
}

#[derive(Debug, Default)]
struct ServicePicks {
    /// The result of the last scan, and the picks that were taken since it began.
    counts: Counts,
    /// The same for the scan in progress.
    next_counts: Counts,
    /// The picks that the forwarder had left when it was last asked, or `None` if it has no list.
    list: Option<Vec<BackendId>>,
    /// The counts from which `list` was computed.
    listed_for: Counts,
}

fn has_suspect(view: &View) -> bool {
    view.members.iter().any(|member| member.suspected || member.liveness != Liveness::Alive)
}

impl PickLists {
    /// Notes that `view` has been replaced.
    pub(super) fn note_end_of(&mut self, now: Instant, view: &View) {
        if has_suspect(view) {
            self.last_suspicion = Some(now);
        }
    }

    /// Whether a SYN may have a record that only one of its holders knows. The other may get its retransmission,
    /// and only the hash makes both choose the same backend.
    fn may_miss_records(&self, now: Instant, view: &View) -> bool {
        has_suspect(view) || self.last_suspicion.is_some_and(|at| now < at + SYN_RETRANSMITTED_WITHIN)
    }

    pub(super) fn begin_scan(&mut self) {
        self.services.values_mut().for_each(|service| service.next_counts.clear());
    }

    pub(super) fn finish_scan(&mut self) {
        self.services.values_mut().for_each(|service| service.counts.clone_from(&service.next_counts));
    }

    /// Adds the picks that SYNs have taken since the last call to the counts.
    pub(super) fn count_taken(&mut self, context: &Context<'_>) {
        let mut before = std::mem::take(&mut self.services);
        for (index, key, _) in context.planner.services_with_picks() {
            let mut service = before.remove(&key).unwrap_or_default();
            let left = context.forwarder.picks_left(index);
            service.list = service.list.take().zip(left).map(|(mut list, left)| {
                for backend in list.drain(..list.len().saturating_sub(left)) {
                    *service.counts.entry(backend).or_default() += 1;
                    *service.next_counts.entry(backend).or_default() += 1;
                }
                list
            });
            self.services.insert(key, service);
        }
    }

    /// Counts those of the scanned records that are open connections of this member's rows.
    pub(super) fn count(&mut self, context: &Context<'_>, records: &[Record]) {
        if self.services.is_empty() {
            return;
        }
        let table = context.planner.rows.current();
        for record in records {
            if let Some(service) = context.planner.service_of(&record.key)
                && let Some(picks) = self.services.get_mut(&service.key())
                && owner(&*table, record) == Some(context.settings.local)
                && Counted::Load.includes(record, context.planner.since_recovery(context.now, record))
            {
                *picks.next_counts.entry(record.backend).or_default() += 1;
            }
        }
    }

    /// Replaces each list that is outdated.
    pub(super) fn write(&mut self, context: &Context<'_>) {
        if self.services.is_empty() {
            return;
        }
        // A connection off its hashed backend depends on its record, so every member must find that, and keep it.
        let is_safe = context.activity.have_all_switched
            && !self.may_miss_records(context.now, context.view)
            && !context.planner.is_flooded()
            && context.forwarder.excess() == 0;
        let owners: Vec<MemberId> = context.view.ranked().map(|(member, _)| member.id).collect();
        let rank = owners.iter().filter(|owner| **owner < context.settings.local).count();
        for (index, key, usable) in context.planner.services_with_picks() {
            let Some(service) = self.services.get_mut(&key) else { continue };
            let length = if is_safe { MAX_PICKS } else { 0 };
            if service.list.as_ref().is_some_and(|list| list.len() == length)
                && service.listed_for == service.counts
            {
                continue;
            }
            let mut usable = usable.to_vec();
            usable.sort_unstable_by_key(|backend| backend.id);
            // Otherwise the only connection of each of many services would go to the same backend.
            let of_service =
                usize::from(key.port) + usize::from(phalanx_flow::key::octets(key.address).0[15]);
            let first = of_service + first_backend(rank, owners.len().max(1), usable.len());
            let list = next_picks(&usable, |id| service.counts.get(id).copied().unwrap_or(0), first, length);
            context.forwarder.set_picks(index, &list);
            service.list = Some(list);
            service.listed_for.clone_from(&service.counts);
        }
    }
}

impl Control {
    /// Establishes the half-open records that this member shares with a lost holder. That holder may have seen
    /// the handshake complete, and the client may now be silent for longer than a half-open record lasts.
    pub(super) fn establish_carried_records(
        &mut self,
        now: Instant,
        old: &dyn Ranking,
        is_lost: impl Fn(MemberId) -> bool,
    ) {
        if !self.planner.has_sources() && self.planner.services_with_picks().next().is_none() {
            return;
        }
        let is_carried = |record: &Record| {
            if record.backend.uses(Method::Snat) {
                return is_answered(record.state, record.update);
            }
            self.planner.has_picks(&record.key)
                || self.planner.service_of(&record.key).is_some_and(|service| service.source.is_some())
        };
        let mut records = self.forwarder.half_open();
        records
            .retain(|record| is_carried(record) && holders(old, record).into_iter().flatten().any(&is_lost));
        // The newest are the likeliest to be real connections.
        records.sort_unstable_by_key(|record| (record.idle_ms, record.key));
        for record in records.into_iter().take(super::lasting_guesses::GUESSES_PER_SECOND as usize) {
            let flags = record.flags.with(FlowFlags::LOCAL, false);
            let established =
                Record { state: FlowState::Established, update: record.update + 1, flags, ..record };
            if self.with_flows(now).1.upsert(&[established]) == [Upserted::Applied] {
                self.replay(now, established);
            }
        }
    }
}

/// Returns the owner of the record's row in `table`.
pub(super) fn owner(table: &dyn Ranking, record: &Record) -> Option<MemberId> {
    holders(table, record)[0]
}

fn holders(table: &dyn Ranking, record: &Record) -> [Option<MemberId>; 3] {
    table.holders(table.row_of(&record.key, record.created_at))
}
