//! Balances by least connections, although the forwarder cannot compare backends for each SYN.
//!
//! The daemon counts this member's connections by backend, and writes the backends for the next SYNs into the forwarder
//! in advance. Each entry of that list is a *pick*, and a new connection uses up one
//! (docs/contributing/design/balance.md).

use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::{Duration, Instant};

use phalanx_flow::member::Liveness;
use phalanx_flow::{BackendId, FlowEvent, MemberId, RankedBackend, Record};
use phalanx_forwarder::{Counted, Forwarder, MAX_PICKS, ServiceKey};
use phalanx_membership::View;
use phalanx_replication::Ranking;

use super::completed_handshakes::completes_handshake;
use super::scans::{Action, Context};
use super::stalled_handshakes::{DECIDED_WITHIN, Handshakes};
use super::{Control, Event};
use crate::least_connections::{Credit, first_backend, next_picks, sum_of_weights};
use crate::planner::Planner;

type Counts = BTreeMap<BackendId, u64>;

/// The time after a suspicion in which a client retransmits a SYN that it first sent during the suspicion.
const AFTER_SUSPICION: Duration = Duration::from_secs(5);

/// The time after a change of the row table in which a client retransmits a SYN that the previous owner has handled.
const AFTER_SWITCH: Duration = Duration::from_secs(2);

/// The pause that each half-open record adds before they are read again, so that this takes 3 % of a CPU at most.
const PAUSE_PER_HALF_OPEN: Duration = Duration::from_micros(12);

/// The state of all services that have picks.
#[derive(Debug, Default)]
pub(super) struct PickLists {
    services: HashMap<ServiceKey, ServicePicks>,
    /// Until then, a retransmitted SYN may have a record that only another member knows.
    off_until: Option<Instant>,
    /// The usable backends that have failed their latest check.
    failing: HashSet<(ServiceKey, BackendId)>,
    /// When a pick was last found to be taken.
    last_taken: Option<Instant>,
    /// The half-open records are not read before this time.
    next_reading: Option<Instant>,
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
    /// The backends that `list` limits to their share.
    limited: Vec<BackendId>,
    credits: BTreeMap<BackendId, Credit>,
    handshakes: Handshakes,
    reconnects: Option<Reconnects>,
}

/// The connections that a rebalance evicts at this member. They count as load until their clients have reconnected.
///
/// A client reconnects to a random owner, so this member may get more clients than it has evicted. Without this load it
/// would send the surplus back to the backends that they have left.
#[derive(Debug)]
struct Reconnects {
    evicted: Counts,
    picks_left: usize,
    until: Instant,
}

impl ServicePicks {
    /// The backend's connections, including evicted ones whose clients have not reconnected yet.
    fn load(&self, backend: &BackendId) -> u64 {
        let evicted = self.reconnects.as_ref().and_then(|reconnects| reconnects.evicted.get(backend));
        self.counts.get(backend).into_iter().chain(evicted).sum()
    }

    /// Counts the picks that SYNs have `taken` as connections, and updates each backend's credit.
    fn handle_taken(&mut self, taken: &[BackendId], usable: &[RankedBackend]) {
        if let Some(reconnects) = &mut self.reconnects {
            reconnects.picks_left = reconnects.picks_left.saturating_sub(taken.len());
        }
        let mut own = BTreeMap::<BackendId, usize>::new();
        for backend in taken {
            *own.entry(*backend).or_default() += 1;
            *self.counts.entry(*backend).or_default() += 1;
            *self.next_counts.entry(*backend).or_default() += 1;
        }
        let all_weights = sum_of_weights(usable);
        let credit = |RankedBackend { id, weight }: &RankedBackend| {
            let before = self.credits.get(id).copied().unwrap_or_default();
            (*id, before.after(own.get(id).copied().unwrap_or(0), taken.len(), *weight, all_weights))
        };
        self.credits = usable.iter().map(credit).collect();
        // Forget the stalls of unusable backends. One that becomes usable again has passed its checks since.
        self.handshakes.retain(|id| self.credits.contains_key(id));
    }
}

fn has_suspect(view: &View) -> bool {
    view.members.iter().any(|member| member.suspected || member.liveness != Liveness::Alive)
}

impl PickLists {
    /// Notes that `view` has been replaced. `is_switching` means that this member or a peer has used an earlier row table until now.
    pub(super) fn note_end_of(&mut self, now: Instant, view: &View, is_switching: bool) {
        let pause = has_suspect(view).then_some(AFTER_SUSPICION).or(is_switching.then_some(AFTER_SWITCH));
        self.off_until = self.off_until.max(pause.map(|pause| now + pause));
    }

    /// Whether a SYN may have a record that only one member knows, because of a recent suspicion or change of the row table.
    /// Another member may get the retransmitted SYN, and only the hash makes both choose the same backend.
    fn may_miss_records(&self, now: Instant, view: &View) -> bool {
        has_suspect(view) || self.off_until.is_some_and(|until| now < until)
    }

    /// Whether a handshake that has taken a pick may be about to become overdue. No event reports that.
    pub(super) fn awaits_handshakes(&self, now: Instant) -> bool {
        self.last_taken.is_some_and(|at| now < at + DECIDED_WITHIN)
    }

    /// Prepares for a rebalance, which evicts `flows` from `timestamp` on. Their clients are expected to reconnect
    /// before `until`.
    pub(super) fn expect_reconnects(
        &mut self,
        service: ServiceKey,
        flows: &[Record],
        timestamp: u64,
        until: Instant,
    ) {
        let mut evicted = Counts::new();
        for flow in flows {
            *evicted.entry(flow.backend).or_default() += 1;
        }
        let picks = self.services.entry(service).or_default();
        // The number of clients that reach this member rarely exceeds its mean by two standard deviations.
        picks.reconnects =
            Some(Reconnects { evicted, picks_left: flows.len() + 2 * flows.len().isqrt(), until });
        // A server that has crashed and returned would still count as stalled if no client has reached it since, and
        // would get no more than its share.
        picks.handshakes.restart(timestamp);
        picks.list = None;
    }

    /// Notes the handshakes that these events complete.
    pub(super) fn handle_events(
        &mut self,
        planner: &Planner,
        forwarder: &dyn Forwarder,
        events: &[FlowEvent],
    ) {
        if self.services.is_empty() {
            return;
        }
        let timestamp = forwarder.timestamp();
        for FlowEvent { record, .. } in events.iter().filter(|event| completes_handshake(event)) {
            if let Some(picks) =
                planner.service_of(&record.key).and_then(|service| self.services.get_mut(&service.key()))
            {
                picks.handshakes.handle_completion(record, timestamp);
            }
        }
    }

    /// Reads the half-open records to find overdue handshakes, and reports each backend that has just stalled. A scan
    /// of the whole flow table would find them too late.
    pub(super) fn watch_handshakes(&mut self, context: &mut Context<'_>) {
        let now = context.now;
        if !self.awaits_handshakes(now) || self.next_reading.is_some_and(|next| now < next) {
            return;
        }
        let records = context.forwarder.half_open();
        self.next_reading = Some(now + PAUSE_PER_HALF_OPEN * records.len() as u32);
        let table = context.planner.rows.current();
        for record in records {
            if let Some(service) = context.planner.service_of(&record.key)
                && let Some(picks) = self.services.get_mut(&service.key())
                && picks
                    .handshakes
                    .handle_record(&record, owner(&*table, &record) == Some(context.settings.local))
            {
                context.actions.push(Action::Report(Event::HandshakesStalled(service.key(), record.backend)));
            }
        }
    }

    pub(super) fn begin_scan(&mut self) {
        self.services.values_mut().for_each(|service| service.next_counts.clear());
    }

    pub(super) fn finish_scan(&mut self) {
        self.services.values_mut().for_each(|service| service.counts.clone_from(&service.next_counts));
    }

    /// Finds the picks that SYNs have taken since the last call, and counts them as connections.
    pub(super) fn count_taken(&mut self, context: &Context<'_>) {
        // Rebuilding the map drops the services that no longer have picks.
        let mut before = std::mem::take(&mut self.services);
        for (index, key, usable) in context.planner.services_with_picks() {
            let mut service = before.remove(&key).unwrap_or_default();
            let left = context.forwarder.picks_left(index);
            // A new forwarding plan has discarded the list.
            if left.is_none() {
                service.list = None;
            }
            // The forwarder takes picks from the front, so the number left shows which ones are gone.
            if let Some((list, left)) = service.list.as_mut().zip(left)
                && left < list.len()
            {
                let taken: Vec<BackendId> = list.drain(..list.len() - left).collect();
                service.handle_taken(&taken, usable);
                self.last_taken = Some(context.now);
            }
            if service
                .reconnects
                .as_ref()
                .is_some_and(|reconnects| reconnects.picks_left == 0 || context.now >= reconnects.until)
            {
                service.reconnects = None;
                service.list = None;
            }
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
            let service = context.planner.service_of(&record.key);
            let Some(picks) = service.and_then(|service| self.services.get_mut(&service.key())) else {
                continue;
            };
            // The client's ACK may have passed only the other holder, so that no event here has shown the handshake
            // complete.
            picks.handshakes.handle_record(record, false);
            if owner(&*table, record) == Some(context.settings.local)
                && !picks.handshakes.is_overdue(record)
                && Counted::Load.includes(record, context.planner.since_recovery(context.now, record))
            {
                *picks.next_counts.entry(record.backend).or_default() += 1;
            }
        }
    }

    /// Computes a new list of picks for each service whose list is outdated, and writes it to the forwarder.
    pub(super) fn write(&mut self, context: &Context<'_>) {
        if self.services.is_empty() {
            return;
        }
        // A connection off its hashed backend depends on its record. Unless every member can find that record and keep
        // it, the list is empty, and new connections are hashed.
        let is_safe = context.activity.have_all_switched
            && !self.may_miss_records(context.now, context.view)
            && !context.planner.is_flooded()
            && context.forwarder.excess() == 0;
        let owners: Vec<MemberId> = context.view.ranked().map(|(member, _)| member.id).collect();
        let rank = owners.iter().filter(|owner| **owner < context.settings.local).count();
        for (index, key, usable) in context.planner.services_with_picks() {
            let Some(service) = self.services.get_mut(&key) else { continue };
            let length = if is_safe { MAX_PICKS } else { 0 };
            // A backend that refuses its clients has few connections, and would otherwise get most picks.
            let is_limited =
                |id: &BackendId| service.handshakes.is_stalled(id) || self.failing.contains(&(key, *id));
            let limited: Vec<BackendId> =
                usable.iter().map(|backend| backend.id).filter(is_limited).collect();
            if service.list.as_ref().is_some_and(|list| list.len() == length)
                && service.limited == limited
                && service.listed_for == service.counts
            {
                continue;
            }
            let mut usable = usable.to_vec();
            usable.sort_unstable_by_key(|backend| backend.id);
            // Each service breaks ties from another backend. Otherwise the only connection of each of many services
            // would go to the same one.
            let of_service =
                usize::from(key.port) + usize::from(phalanx_flow::key::octets(key.address).0[15]);
            let first = of_service + first_backend(rank, owners.len().max(1), usable.len());
            let limit =
                |id: &BackendId| is_limited(id).then(|| service.credits.get(id).copied().unwrap_or_default());
            let list = next_picks(&usable, |id| service.load(id), limit, first, length);
            context.forwarder.set_picks(index, &list);
            service.list = Some(list);
            service.limited = limited;
            service.listed_for.clone_from(&service.counts);
        }
    }
}

impl Control {
    /// Sets the usable backends that have failed their latest check. Least connections gives them no more than their share.
    pub fn set_failing(&mut self, failing: HashSet<(ServiceKey, BackendId)>) {
        if self.scans.load.picks.failing != failing {
            self.scans.load.picks.failing = failing;
            self.scans.load.hurry();
        }
    }
}

/// Returns the owner of the record's row in `table`.
pub(super) fn owner(table: &dyn Ranking, record: &Record) -> Option<MemberId> {
    holders(table, record)[0]
}

/// Returns the owner and the backups of the record's row in `table`.
pub(super) fn holders(table: &dyn Ranking, record: &Record) -> [Option<MemberId>; 3] {
    table.holders(table.row_of(&record.key, record.created_at))
}
