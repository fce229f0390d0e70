//! [`Control`], the state machine that connects membership views, flow records and backends.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_flow::backend_slots::RankedBackend;
use phalanx_flow::row_table::RankingError;
use phalanx_flow::{BackendId, FlowEvent, FlowEventKind, FlowKey, MemberId, MemberSlot, Record};
use phalanx_forwarder::{Forwarder, InstallError, RowSet, STALE_AFTER, ServiceKey};
use phalanx_membership::{Digest, KeyRing, MemberState, View};
use phalanx_replication::{
    Event as ReplicationEvent, FlowVersion, PeerError, Policy, Ranking, Replicator, ViewInput,
};

use crate::partition_guard::Traffic;
use crate::planned_change::{Phase, PhaseAction, PhaseInput};
use crate::planner::{Destinations, FailedBackends, Planner, REMAPPED, Service, TableChange};

mod anti_entropy;
mod awaited_merge;
mod backend_gc;
mod cache_recovery;
mod catch_up;
mod changed_flows;
mod completed_handshakes;
mod connection_log;
mod dormant_flows;
mod ended_flows;
mod final_reset;
mod flow_events;
mod flow_eviction;
mod flow_table_access;
mod flow_table_preallocation;
mod flush_pacing;
mod graceful_leave;
mod half_closed_flows;
mod handover;
mod interval_timer;
mod lasting_guesses;
mod load_scan;
mod lost_holders;
mod nat_retention;
mod orphaned_sessions;
mod pick_lists;
mod pinned_slots;
mod removed_backends;
mod reset_probes;
mod row_summary;
mod row_table_switch;
mod scans;
mod settled_handover;
mod slot_tables;
mod source_nat;
mod source_usage;
mod stale_records;
mod stalled_handshakes;
mod stranded_flows;
mod superseded_events;
mod table_shortage;
mod terminated_backends;
mod timers;
mod transfer_offers;
mod unconfirmed_flows;
mod young_flows;

pub use anti_entropy::{REPAIR_EVERY, RepairCounters};
use cache_recovery::CacheSnapshot;
pub use changed_flows::ChangedFlows;
pub use completed_handshakes::CompletedHandshakes;
pub use connection_log::{ConnectionEnd, EndedConnection};
pub use dormant_flows::DORMANT_FOR;
use ended_flows::EndedFlows;
use final_reset::FinalReset;
use flow_eviction::Evictions;
use flow_table_preallocation::Preallocation;
use flush_pacing::FlushPacer;
pub use flush_pacing::Sleep;
use graceful_leave::Leave;
use handover::HandoverTimers;
use interval_timer::Interval;
use lasting_guesses::LastingGuesses;
pub use pinned_slots::PinCounts;
pub use reset_probes::ProbeCounters;
use row_summary::version_of;
pub use scans::SCAN_SLICE;
use scans::Scans;
use source_nat::SourceNat;
pub use source_nat::held_sources::{ABSENCE_LIMIT, SavedHolds};
pub use source_nat::server_probes::ServerProbeCounters;
pub use source_nat::syn_retries::RetryCounters;
pub use source_usage::SourceUsage;
pub use stale_records::mark_all_stale;
use stranded_flows::StrandedFlows;
use table_shortage::TableShortage;
use transfer_offers::Offers;
pub use unconfirmed_flows::Recoveries;
pub use young_flows::HALF_OPEN_PER_YOUNG_FLOW;
use young_flows::YoungFlows;

/// Maximum number of forwarder events per call, so that a burst does not delay views and frames.
const EVENT_BATCH: usize = 16_384;

/// Interval for reading the forwarder's counters, which show lost events and whether packets arrive.
const COUNTERS_EVERY: Duration = Duration::from_millis(250);

/// The daemon polls the control plane many times per second. After a gap this long, the process was paused and has not
/// yet received what its peers sent.
const PAUSE_THRESHOLD: Duration = Duration::from_secs(2);

/// Settings that are fixed while a member runs.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// This member's id.
    pub local: MemberId,
    /// This member caches all flows (`cache = "all"`).
    pub cache: bool,
    /// Flush a departed member's flows from the flow cache once they were offered to the new owners (claim 20, \[750\]).
    pub flush_on_leave: bool,
    /// The point at which a new flow is replicated to its backup.
    pub policy: Policy,
    /// `false` disables replication, for the lab's `--no-replication` negative control.
    pub replication: bool,
    /// The interval at which records are sent in batches, unless they are urgent.
    pub flush_interval: Duration,
    /// A connection on its hashed backend is replicated only if it lasts this long. Zero replicates all at once.
    pub replicate_after: Duration,
    /// The most connections that wait for `replicate_after`. Further ones cause the oldest to be replicated early.
    pub max_young: usize,
    /// The number of records that a background scan reads in one turn, normally [`SCAN_SLICE`].
    pub scan_slice: usize,
    /// A member that was absent for longer discards its records with source NAT. Normally [`ABSENCE_LIMIT`].
    pub absence_limit: Duration,
}

/// See [`Control::counters`].
#[derive(Clone, Copy, Debug)]
pub struct ControlCounters {
    /// The views that had a new digest or changed the row table.
    pub view_changes: u64,
    /// The ended flows and finished UDP exchanges that were removed early, to make room in the flow table.
    pub evicted_flows: u64,
    /// The dormant flows that were removed early, to make room or to free their sources.
    pub evicted_dormant_flows: u64,
    /// Those of them that a full flow table has evicted although they depended on their record.
    pub broken_dormant_flows: u64,
    /// The comparisons of records with peers.
    pub repair: RepairCounters,
    /// The probes of clients that precede a reset.
    pub probes: ProbeCounters,
    /// The SYNs that were tried again.
    pub retries: RetryCounters,
    /// The probes of servers.
    pub server_probes: ServerProbeCounters,
}

/// See [`Control::observed`].
#[derive(Clone, Copy, Debug)]
pub struct Observed {
    /// A peer is suspected, or was lost so recently that its sources are still held.
    pub misses_members: bool,
    /// A packet of a client or a backend has arrived after this time. Pings and echoes do not count.
    pub last_client_packet: Option<Instant>,
}

/// Why a member has discarded records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Discard {
    /// It was paused or cut off, so its peers may have removed these records of ended connections.
    Absence,
    /// It was absent for longer than its peers hold its sources, and these connections were idle.
    LongAbsence,
    /// Other members hold their rows.
    OtherRows,
    /// The cluster knows a later boot of the member, which did not have them.
    LaterBoot,
}

/// A notification from [`Control::poll_event`], which the caller acts on or logs.
#[derive(Debug)]
pub enum Event {
    /// A forwarding plan was installed. The caller must resolve the next hops of these destinations.
    Installed(Destinations),
    /// The forwarder refused a forwarding plan, and keeps the previous one.
    NotInstalled(InstallError),
    /// The members of the membership view cannot be ranked, so the current row table stays.
    Unranked(RankingError),
    /// The membership view has changed, and row ownership may have too.
    ViewChanged,
    /// Each member's slot (index in the forwarding plan's member list), for hand-off echoes.
    Slots(HashMap<MemberId, MemberSlot>),
    /// A change transfers this many records to other members.
    Planned(usize),
    /// The flow table has memory for the expected transfers, so the membership layer may request to join.
    Preallocated,
    /// All transfers for this pending view are done. The membership layer must report that.
    ReadyFor(Digest),
    /// The membership layer must report readiness for this pending view, although these members do not acknowledge
    /// their transfers.
    StuckFor(Digest, Vec<MemberId>),
    /// An event of the replicator.
    Replication(ReplicationEvent),
    /// The queue for a peer overflowed, and a scan has since resent this many records.
    Resynchronised(MemberId, usize),
    /// The forwarder lost events, or an earlier process did not handle them. A scan found this many unprotected flows.
    EventsLost(usize),
    /// The flow table of an earlier process had this many unprotected flows, which are replicated now.
    Adopted(usize),
    /// At least half of the members were lost, so this member may be the partitioned one. `true` while it hands unknown
    /// flows to the lost members.
    PartitionSuspected(bool),
    /// The handover has ended, and this many records were dropped because their rows now belong to other
    /// members.
    HandoverEnded(usize),
    /// The member has discarded this many records, at least one.
    Discarded(usize, Discard),
    /// This backend has refused or ignored a SYN, or a handshake with it is overdue and no later one has completed. The caller should
    /// check the backend.
    HandshakesStalled(ServiceKey, BackendId),
    /// This member's records are handed over, so the membership layer may announce its departure.
    ReadyToLeave,
}

/// The control plane of one member, sans-io.
///
/// - **Inputs**: call [`handle_view`](Self::handle_view), [`handle_connected`](Self::handle_connected),
///   [`handle_disconnected`](Self::handle_disconnected) and [`handle_data`](Self::handle_data) as events occur. Call
///   [`handle_timeout`](Self::handle_timeout) after every [`sleep`](Self::sleep), because it polls the forwarder's
///   events. `now` must be monotonic.
/// - **Outputs**: after every input, call [`poll_message`](Self::poll_message) and then
///   [`poll_event`](Self::poll_event) until each returns `None`.
/// - **Commands**: [`reconfigure`](Self::reconfigure), [`set_services`](Self::set_services),
///   [`set_usable`](Self::set_usable), [`set_failed`](Self::set_failed), [`set_keys`](Self::set_keys),
///   [`set_peer_nat_replies`](Self::set_peer_nat_replies), [`begin_leave`](Self::begin_leave),
///   [`begin_final_reset`](Self::begin_final_reset).
pub struct Control {
    settings: Settings,
    planner: Planner,
    replicator: Replicator,
    forwarder: Arc<dyn Forwarder>,
    view: Arc<View>,
    /// The gossiped digest of our backend lists, and when it last changed.
    backends: (Digest, Option<Instant>),
    linger: Duration,
    /// Some service has source NAT.
    has_sources: bool,
    handover: HandoverTimers,
    /// Since when the handover has had nothing to wait for but the linger time.
    calm_since: Option<Instant>,
    /// Our last seen generation. It increases when the other members have declared us down, or we them.
    generation: u32,
    /// This member has lost its only peer, and has not marked its records as stale for that yet.
    is_survivor: bool,
    /// Records are being transferred or offered.
    transferring: bool,
    offers: Offers,
    change: Phase,
    preallocation: Preallocation,
    cache_snapshot: Option<CacheSnapshot>,
    leave: Leave,
    final_reset: FinalReset,
    /// Set until the first membership view if we resumed the flow and row tables of an earlier process: the boot number
    /// that they belong to.
    resumed: Option<u64>,
    /// The packets that the forwarder saw without a daemon have not been reported yet.
    has_unreported_packets: bool,
    events_lost: u64,
    traffic: Traffic,
    counters_timer: Interval,
    /// The time of the last [`Self::handle_timeout`].
    last_run: Option<Instant>,
    /// The time of the last flow activity.
    last_activity: Option<Instant>,
    pacer: FlushPacer,
    /// The forwarder had more events than the last turn took.
    has_waiting_events: bool,
    scans: Scans,
    ended: EndedFlows,
    shortage: TableShortage,
    stranded: StrandedFlows,
    young: YoungFlows,
    guesses: LastingGuesses,
    completed: CompletedHandshakes,
    changed: ChangedFlows,
    connection_log: connection_log::ConnectionLog,
    source_nat: SourceNat,
    /// Flows that their backups have acknowledged. They are marked in the flow table in one batch.
    acknowledged: Vec<FlowVersion>,
    retransmit_timer: Interval,
    /// The replicator's count of refused records at the last retransmission, if that left stalled flows out.
    refused_at_retransmission: Option<u64>,
    evictions: Evictions,
    forget_backends: Interval,
    view_changes: u64,
    /// Counts calls of [`Self::run_timers`].
    turn: usize,
    events: VecDeque<Event>,
}

impl Control {
    /// Creates the control plane of a member that has no membership view yet. The forwarder should have the planner's
    /// forwarding plan installed.
    pub fn new(
        settings: Settings,
        planner: Planner,
        replicator: Replicator,
        forwarder: Arc<dyn Forwarder>,
    ) -> Self {
        let linger = longest_linger(&planner);
        let has_sources = planner.has_sources();
        Self {
            settings,
            planner,
            replicator,
            forwarder,
            view: Arc::default(),
            backends: (Digest::default(), None),
            linger,
            has_sources,
            handover: HandoverTimers::default(),
            calm_since: None,
            generation: 0,
            is_survivor: false,
            transferring: false,
            offers: Offers::default(),
            change: Phase::Idle,
            preallocation: Preallocation::default(),
            cache_snapshot: None,
            leave: Leave::default(),
            final_reset: FinalReset::default(),
            resumed: None,
            has_unreported_packets: false,
            events_lost: 0,
            traffic: Traffic::default(),
            counters_timer: Interval::default(),
            last_run: None,
            last_activity: None,
            pacer: FlushPacer::default(),
            has_waiting_events: false,
            scans: Scans::default(),
            ended: EndedFlows::default(),
            shortage: TableShortage::default(),
            stranded: StrandedFlows::default(),
            young: YoungFlows::default(),
            guesses: LastingGuesses::default(),
            completed: CompletedHandshakes::default(),
            changed: ChangedFlows::default(),
            connection_log: connection_log::ConnectionLog::default(),
            source_nat: SourceNat::default(),
            acknowledged: Vec::new(),
            retransmit_timer: Interval::default(),
            refused_at_retransmission: None,
            evictions: Evictions::default(),
            forget_backends: Interval::default(),
            view_changes: 0,
            turn: 0,
            events: VecDeque::new(),
        }
    }

    /// Resumes from an earlier process with the boot number `boot`. The forwarder has that process's flows and the
    /// planner was [restored](crate::planner::Rows::restore), so the first membership view is treated as a change from
    /// that state. Call [`mark_all_stale`] first.
    #[must_use]
    pub fn resumed(mut self, boot: u64) -> Self {
        self.resumed = Some(boot);
        self.adopt_nat_replies();
        self
    }

    /// Takes over the sources that the earlier process held for missing members. `age` is the time since that process
    /// wrote `saved`.
    ///
    /// This also discards the records that the downtime has outdated, so call it before the first view.
    pub fn restore_holds(&mut self, now: Instant, saved: &SavedHolds, age: Duration) {
        self.with_context(now, |_, source_nat, context| source_nat.held.restore(context, saved, age));
    }

    /// The state for a successor's [`Self::restore_holds`].
    pub fn saved_holds(&self) -> SavedHolds {
        self.source_nat.held.save(self.settings.local, &self.view)
    }

    /// The current membership view.
    pub const fn view(&self) -> &Arc<View> {
        &self.view
    }

    /// The planner, which builds the forwarder's plans.
    pub const fn planner(&self) -> &Planner {
        &self.planner
    }

    /// The replicator, which exchanges records with peers.
    pub const fn replicator(&self) -> &Replicator {
        &self.replicator
    }

    /// Whether a sweep of orphaned records is scheduled.
    pub const fn is_sweeping(&self) -> bool {
        self.handover.is_sweeping()
    }

    /// Whether a handover is in progress, so that previous row tables still apply.
    pub const fn in_handover(&self) -> bool {
        self.handover.in_handover()
    }

    /// This member's progress in the planned change, if there is one.
    pub const fn change(&self) -> Phase {
        self.change
    }

    /// The counts of the handshakes that complete at this member.
    pub const fn completed_handshakes(&self) -> &CompletedHandshakes {
        &self.completed
    }

    /// The list of the flows whose records change.
    pub const fn changed_flows(&self) -> &ChangedFlows {
        &self.changed
    }

    /// What the control plane observes of the member's contact with others.
    pub fn observed(&self) -> Observed {
        Observed {
            misses_members: self.source_nat.held.misses_members(),
            last_client_packet: self.traffic.last_client_packet(),
        }
    }

    /// The counters since startup.
    pub fn counters(&self) -> ControlCounters {
        ControlCounters {
            view_changes: self.view_changes,
            evicted_flows: self.ended.evicted + self.shortage.evicted_exchanges,
            evicted_dormant_flows: self.shortage.evicted_dormant,
            broken_dormant_flows: self.shortage.broken,
            repair: self.scans.repair.counters,
            probes: self.scans.probes.counters,
            retries: self.source_nat.retries.counters,
            server_probes: self.source_nat.probes.counters,
        }
    }

    /// When each backend last recovered from a failed check.
    pub fn recoveries(&self) -> &Arc<Recoveries> {
        &self.scans.unconfirmed.recoveries
    }

    /// The use of sources by backend. It may be empty while no backend can be running low.
    pub fn source_usage(&self) -> &BTreeMap<BackendId, SourceUsage> {
        &self.scans.load.sources.usage
    }

    /// Whether replication lags behind the traffic, or has not yet made up for an overload.
    pub fn is_behind(&self, now: Instant) -> bool {
        self.has_backlog() || self.scans.catch_up.is_active() || self.replicator.has_lagging_peer(now)
    }

    // Inputs.

    /// Applies a membership view.
    ///
    /// The order of the steps matters:
    /// 1. Records that may have missed updates are marked stale while the old tables still apply.
    /// 2. The new plan is installed before the replicator gets the view, so that replication never runs ahead of
    ///    forwarding.
    /// 3. The transfers start last, when the replicator knows their receivers.
    pub fn handle_view(&mut self, now: Instant, view: Arc<View>) {
        let digest_changed = view.digest != self.view.digest;
        // While the members change, a backup may not find a flow's backend by hashing, so records must not wait for a
        // batch.
        if digest_changed || view.pending != self.view.pending || view.suspects() != self.view.suspects() {
            self.expedite(now);
        }
        // These describe the outgoing view and its tables, so they are read before the view is replaced.
        let had_all_switched = self.all_switched();
        let was_switch_complete = !self.transferring && had_all_switched;
        let is_pending_view_gone = self.view.pending.is_some() && view.pending != self.view.pending;
        let planned_before = self.planner.rows.pending();
        let before = std::mem::replace(&mut self.view, Arc::clone(&view));
        self.scans.load.picks.note_end_of(now, &before, digest_changed || !had_all_switched);
        self.with_context(now, |_, source_nat, context| source_nat.held.handle_view(context, &before));
        self.restart_idle_timers_if_unranked(&before);
        self.scans.removed.handle_view(now, &before, &view);
        self.scans.load.pinned.share(now, self.settings.local, &view, &mut self.replicator);
        let suspects_before = before.suspects();
        let resumed = self.resumed.take();
        let own = view.get(self.settings.local);
        // `note_missing` needs to know since when this member has had its current backend lists.
        if let Some(backends) = own.map(|own| own.metadata.backends)
            && backends != self.backends.0
        {
            self.backends = (backends, Some(now));
        }
        if resumed.is_some_and(|boot| own.is_some_and(|own| own.boot != boot)) {
            // The cluster knows a later boot of this member, which did not have these flows.
            self.events.extend(discarded(forget_flows(&*self.forwarder), Discard::LaterBoot));
            self.changed.note_unknown();
            if let Err(error) = self.planner.rows.forget() {
                self.events.push_back(Event::Unranked(error));
            }
        }
        let was_absent = self.mark_stale_on_return(now, resumed.is_some());
        let tables = self.planner.rows.set_view(&view, was_switch_complete);
        let (change, planned) =
            match tables.and_then(|change| Ok((change, self.planner.rows.set_pending(&view)?))) {
                Ok(tables) => tables,
                Err(error) => return self.events.push_back(Event::Unranked(error)),
            };
        if was_absent {
            self.note_absence(now);
        }
        if let Some(planned) = &planned {
            // Preallocate first, because it takes as long as the peers need to plan their transfers.
            self.preallocate(&*planned.old, &*planned.new);
        }
        self.preallocate_to_join();
        if change.as_ref().is_some_and(|change| change.departed) {
            // Only packets that arrive after the loss show that this member is not the partitioned one.
            self.traffic.begin();
        }
        self.planner.note_suspected_sites(&view);
        let has_lost_members = change.as_ref().is_some_and(loses_members);
        let suspects_now = view.suspects();
        // A missing member may have flows that it has not replicated. They can be recovered only by hashing over the
        // backends that it used, so the planner keeps those slot tables for a while.
        if has_lost_members || !suspects_now.is_empty() {
            let has_new_missing =
                !suspects_now.is_subset(&suspects_before) || has_lost_members && suspects_before.is_empty();
            let agree = |id: &MemberId| {
                view.get(*id).is_some_and(|missing| missing.metadata.backends == self.backends.0)
            };
            let agreed =
                self.backends.1.filter(|_| !suspects_now.is_empty() && suspects_now.iter().all(agree));
            self.planner.note_missing(now, has_new_missing, agreed);
            self.planner.note_lost_site(&before, &view);
            // The missing member may have had young flows. Members have different values of `replicate_after` while an
            // operator changes it, so the peers' settings count too.
            if !self.settings.replicate_after.is_zero()
                || before.members.iter().any(|member| member.metadata.has_young_flows)
            {
                self.planner.freeze_slots(now);
            }
        }
        if digest_changed || change.is_some() {
            self.view_changes += 1;
            self.events.push_back(Event::ViewChanged);
        }
        if change.is_some() {
            self.calm_since = None;
        }
        // Under traffic, members gossip new counts every second. A view that changes only those needs no new plan.
        let is_settled_changed = self.update_settled(now);
        let is_wait_changed = self.update_awaited_merge(now);
        if change.is_some()
            || is_settled_changed
            || is_wait_changed
            || !suspects_now.is_empty()
            || resumed.is_some()
            || !view.differs_only_in_reports(&before)
        {
            self.install();
        }
        self.update_reply_check();
        self.apply_pins(now);
        let slots =
            view.members.iter().map(|member| (member.id, self.planner.rows.slot_of(member.id))).collect();
        self.events.push_back(Event::Slots(slots));
        self.update_replicator_view(now);
        // The earlier process may have owed probes to servers, and its queue is gone.
        if resumed.is_some() && self.planner.has_sources() {
            self.source_nat.probes.handle_restart(now, self.forwarder.timestamp());
        }
        if let Some(change) = change {
            self.send_offered_records(now);
            self.switch(now, &change, planned_before.as_deref());
            self.scans.probes.rescan();
            self.scans.unconfirmed.rescan();
            self.source_nat.drains.rescan();
        } else if is_pending_view_gone {
            self.cancel_planned_change(now, planned_before.as_deref());
        }
        if planned.is_some() || self.view.pending.is_none() {
            self.withdraw_offers(now);
        }
        if let Some(planned) = planned {
            self.send_ahead(now, &planned);
        }
        if resumed.is_some() {
            // The earlier process may have died before it replicated its records, or before it dropped those of lost
            // rows.
            self.handover.defer_orphan_sweep(now);
            self.has_unreported_packets = true;
            self.replay_unprotected(now);
        }
        self.report_seen_if_due(now);
        (self.change, _) = self.change.after(now, PhaseInput::Pending(view.pending));
        self.drain_replicator_events(now);
        self.report_if_due(now);
    }

    /// Handles the loss of contact with all peers for half of the lease. The peers may then take over this member's
    /// rows, so its records become stale.
    pub fn handle_isolation(&mut self, now: Instant) {
        // With two members, it is more likely that the other one is down.
        if self.view.members.len() > 2 {
            self.begin_stale_period(now);
        }
    }

    /// Handles a new stream to `peer`.
    pub fn handle_connected(&mut self, now: Instant, peer: MemberId) {
        self.replicator.handle_connected(now, peer);
        self.offers.handle_connected(peer);
        // Records are ordered by creation time, so each member follows a peer's clock that is ahead.
        self.replicator.send_clock(peer, self.forwarder.timestamp());
        // The pins go ahead of any transfer, so that the peer has them before it owns a row.
        self.scans.load.pinned.handle_connected(peer);
        self.scans.load.pinned.share(now, self.settings.local, &self.view, &mut self.replicator);
    }

    /// Handles the loss of the stream to `peer`.
    pub fn handle_disconnected(&mut self, now: Instant, peer: MemberId) {
        self.replicator.handle_disconnected(now, peer);
    }

    /// Handles bytes from a peer's stream, which may be split anywhere. After an error, close the connection.
    pub fn handle_data(&mut self, now: Instant, from: MemberId, bytes: &[u8]) -> Result<(), PeerError> {
        let applied = self.replicator.counters().applied;
        let (replicator, mut flows) = self.with_flows(now);
        let result = replicator.handle_data(now, &mut flows, from, bytes);
        // A peer's records fill the flow table just as new flows do.
        if self.replicator.counters().applied > applied {
            self.make_room(now);
        }
        self.drain_replicator_events(now);
        result
    }

    /// Caps the pause that the next [`Self::handle_timeout`] detects at `longest`, the longest time for which the whole
    /// process stood still.
    ///
    /// Any further delay was this task's own work, during which peers had no reason to take over.
    pub fn limit_pause(&mut self, now: Instant, longest: Duration) {
        self.last_run = self
            .last_run
            .map(|last_run| now.checked_sub(longest).map_or(last_run, |earliest| last_run.max(earliest)));
    }

    /// Handles the forwarder's events and runs the timers.
    pub fn handle_timeout(&mut self, now: Instant) {
        if self.last_run.is_none() {
            self.source_nat.drains.set_backends(now, self.planner.drained_sources());
        }
        let paused_for = self
            .last_run
            .replace(now)
            .map(|last_run| now.saturating_duration_since(last_run))
            .unwrap_or_default();
        // This step judges records by their idle times, so it must precede `handle_pause`, which changes them.
        self.with_context(now, |_, source_nat, context| source_nat.held.handle_timeout(context, paused_for));
        if paused_for >= PAUSE_THRESHOLD {
            self.handle_pause(paused_for);
        }
        // Peers may have taken over this member's rows during the pause, and have changed their records.
        if paused_for >= STALE_AFTER {
            self.begin_stale_period(now);
        }
        self.take_events(now);
        self.release_young_flows(now);
        self.connection_log.handle_timeout(
            now,
            self.settings.local,
            &self.planner,
            &*self.forwarder,
            self.linger,
        );
        self.expire_ended_flows(now);
        if self.replicator.poll_timeout().is_some_and(|due| due <= now) {
            let (replicator, mut flows) = self.with_flows(now);
            replicator.handle_timeout(now, &mut flows);
        }
        self.drain_replicator_events(now);
        self.run_timers(now);
        // The pacer opens last, so that the next flush includes the records of this turn.
        self.pacer.handle_timeout(now);
    }

    /// Extends all flows and handover timers by the length of a pause, because we have not yet received what peers did
    /// during it.
    fn handle_pause(&mut self, by: Duration) {
        let by_ms = u32::try_from(by.as_millis()).unwrap_or(u32::MAX);
        let mut flows = Vec::new();
        self.forwarder.visit(&RowSet::All, &mut |record| {
            flows.push((record.key, record.idle_ms.saturating_sub(by_ms)));
        });
        self.forwarder.touch(&flows);
        self.handover.postpone(by);
        self.traffic.begin();
        self.calm_since = None;
    }

    // Commands.

    /// Applies the services of a configuration. [`Self::set_usable`] must follow.
    pub fn set_services(&mut self, services: &[Service]) {
        self.planner.set_services(services);
        self.note_new_services();
    }

    /// [`Self::set_services`] and [`Self::set_usable`] in one step, which changes nothing if the forwarder refuses the
    /// forwarding plan.
    pub fn reconfigure(
        &mut self,
        now: Instant,
        services: &[Service],
        usable: &[Vec<RankedBackend>],
    ) -> Result<(), InstallError> {
        // Pending events belong to the old services and backends, so they are handled first.
        self.take_events(now);
        let checkpoint = self.planner.checkpoint();
        self.planner.set_services(services);
        self.plan_usable(now, usable);
        if let Err(error) = self.forwarder.install(self.planner.plan()) {
            self.planner.roll_back(checkpoint);
            // The rollback has also undone the pins that `plan_usable` gave the planner.
            self.scans.load.pinned.are_outdated = true;
            return Err(error);
        }
        self.note_new_services();
        self.events.push_back(Event::Installed(self.planner.destinations()));
        Ok(())
    }

    /// Updates what depends on the list of services, and brings the scans forward that the new list may affect.
    fn note_new_services(&mut self) {
        self.scans.terminated.forget_returned(&self.planner);
        self.linger = longest_linger(&self.planner);
        self.has_sources = self.planner.has_sources();
        self.scans.removed.scan_at(self.last_run);
        self.scans.load.sources.invalidate();
        self.scans.load.hurry();
    }

    /// Handles a step of the system clock: see [`Replicator::raise_clock`].
    pub fn raise_clock(&mut self, now: Instant, wall_ms: u64) {
        self.replicator.raise_clock(now, wall_ms);
    }

    /// Derives the hand-off cookies from the cluster keys.
    pub fn set_keys(&mut self, keys: &KeyRing) {
        self.planner.set_keys(keys);
        self.install();
    }

    /// Sets the backends for new flows, with one list per service in configuration order. Half-open and young flows in hash
    /// slots that change their backend are replicated first.
    pub fn set_usable(&mut self, now: Instant, usable: &[Vec<RankedBackend>]) {
        self.take_events(now);
        self.plan_usable(now, usable);
        self.install();
    }

    /// Drops the new flows of these services, until they get backends again. This needs no table, so it takes effect at once.
    pub fn withhold(&mut self, now: Instant, services: &[ServiceKey]) {
        self.connection_log.handle_withheld(services);
        let listed =
            self.planner.services().enumerate().filter(|(_, service)| services.contains(&service.key()));
        for index in listed.map(|(index, _)| index).collect::<Vec<_>>() {
            self.planner.set_usable(index, &[], now);
        }
        self.install();
    }

    /// Gives the planner the backends for new flows, without installing its plan.
    ///
    /// A backup usually has no record of a half-open or young flow, and relies on the hash to find its backend. If the
    /// flow's hash slot is about to get another backend, the flow is therefore replicated first.
    fn plan_usable(&mut self, now: Instant, usable: &[Vec<RankedBackend>]) {
        self.scans.load.pinned.are_outdated = true;
        self.scans.load.pinned.pass_to(&mut self.planner);
        // The counts of pins depend on the backends too.
        self.scans.load.pinned.are_outdated = true;
        let changed = self.planner.slots_that_would_change(usable);
        if !changed.is_empty() {
            // From here on no flow becomes young, so the scans miss none.
            self.expedite(now);
            let is_concerned = |record: &Record| changed.has(&self.planner, &record.key);
            let half_open: Vec<Record> =
                self.forwarder.half_open().into_iter().filter(is_concerned).collect();
            // `expedite` has released the open young flows. One that has ended may only be half closed, so it needs a
            // backup too.
            let ended: Vec<FlowVersion> = self
                .forwarder
                .young()
                .into_iter()
                .filter(is_concerned)
                .map(|record| version_of(&record))
                .collect();
            self.release(now, &ended);
            for record in half_open {
                let event = FlowEvent { urgent: true, ..FlowEvent::new(FlowEventKind::Changed, record) };
                self.handle_flow_event(now, event);
            }
        }
        for (index, backends) in usable.iter().enumerate() {
            self.planner.set_usable(index, backends, now);
        }
    }

    /// Sets the backends for new flows at every site: one entry per site in cluster order, each with one list per
    /// service. See [`Planner::set_usable_by_site`].
    pub fn set_usable_by_site(&mut self, now: Instant, usable: &[Vec<Vec<RankedBackend>>]) {
        self.planner.set_usable_by_site(usable, now);
    }

    /// Stops evicting the flows of the backends that are not evicted in `failed`. Call this before such a backend becomes
    /// usable, or its first new connections would be reset.
    pub fn end_evictions(&mut self, failed: &[FailedBackends]) {
        let ends = failed.iter().enumerate().filter(|(index, next)| self.planner.end_evictions(*index, next));
        // `count` visits every service. `any` would stop at the first change.
        if ends.count() > 0 {
            self.install();
        }
    }

    /// Sets the failed backends of each service, in configuration order.
    pub fn set_failed(&mut self, now: Instant, failed: &[FailedBackends]) {
        let mut changed = false;
        for (index, backends) in failed.iter().enumerate() {
            changed |= self.planner.set_failed(index, backends, now);
        }
        if changed {
            self.install();
            // A pin has no effect while its backend has failed.
            self.scans.load.pinned.are_outdated = true;
            self.apply_pins(now);
            self.scans.unconfirmed.set_recoveries(self.planner.recoveries());
        }
        self.scans.probes.set_backends(self.planner.reset_backends());
        let of_services = self.planner.services().zip(failed);
        let unreachable = of_services
            .flat_map(|(service, failed)| failed.unreachable.iter().map(|id| (service.key(), *id)));
        self.scans.probes.orphans.set_unreachable(&unreachable.collect());
    }

    /// Notes the services in which a backend's health is undecided. Other members may have decided already, and would then
    /// hash a connection to another backend. These services therefore replicate at the SYN for [`REMAPPED`] from `now`.
    pub fn note_undecided_health(&mut self, now: Instant, services: impl IntoIterator<Item = ServiceKey>) {
        let mut changed = false;
        for service in services {
            changed |= self.planner.remap_all(&service, now);
        }
        if changed {
            self.expedite(now);
            self.install();
        }
    }

    /// Sets which services refuse new flows for lack of a backend, in configuration order. The others drop such flows.
    pub fn set_refusing(&mut self, refusing: impl IntoIterator<Item = bool>) {
        let changes = refusing
            .into_iter()
            .enumerate()
            .filter(|(index, refuses)| self.planner.set_refusing(*index, *refuses));
        // `count` visits every service. `any` would stop at the first change.
        if changes.count() > 0 {
            self.install();
        }
    }

    /// Sets whether this member judges itself cut off from its missing peers and its clients. That counts as its own absence.
    pub const fn set_cut_off(&mut self, is_cut_off: bool) {
        self.source_nat.held.is_cut_off = is_cut_off;
    }

    /// Sets the blocked clients, which must be sorted.
    pub fn set_blocks(&mut self, blocks: Arc<[phalanx_forwarder::Block]>) {
        if self.planner.set_blocks(blocks) {
            self.install();
        }
    }

    /// Schedules one scan that marks the flows of these terminated backends as closing, and removes them from the flow
    /// cache.
    pub fn end_flows_of(&mut self, backends: impl IntoIterator<Item = (ServiceKey, BackendId)>) {
        self.scans.terminated.add(backends);
    }

    // Outputs.

    /// The next frame for a peer. Do not call this while the peers' streams are full.
    pub fn poll_message(&mut self, now: Instant) -> Option<(MemberId, Vec<u8>)> {
        // Frames leave in batches, once per flush interval, unless waiting would gain nothing.
        if !self.pacer.is_open(now) && !self.replicator.should_flush() {
            return None;
        }
        let message = self.replicator.poll_message();
        if message.is_some() {
            self.pacer.note_sent();
        } else {
            self.pacer.end_flush(now, self.flush_interval());
            self.drain_replicator_events(now);
        }
        message
    }

    /// The next event for the caller.
    pub fn poll_event(&mut self) -> Option<Event> {
        self.events.pop_front()
    }

    // Views and forwarding plans.

    /// Stops batching for a while, and replicates the open young flows. Hashing may not find a flow's
    /// backend again while members or backends change.
    fn expedite(&mut self, now: Instant) {
        self.pacer.expedite_until(now + REMAPPED);
        self.release_young_flows(now);
    }

    /// Installs the planner's forwarding plan in the forwarder.
    fn install(&mut self) {
        flow_table_access::install(&*self.forwarder, &self.planner, &mut self.events);
        // The first turn reads the drains itself.
        if let Some(now) = self.last_run {
            self.source_nat.drains.set_backends(now, self.planner.drained_sources());
        }
        // A new plan discards the forwarder's picks, so they must be written again soon.
        self.scans.load.hurry();
    }

    /// Passes the current membership view and row tables to the replicator.
    fn update_replicator_view(&mut self, now: Instant) {
        let view = ViewInput {
            ranking: self.planner.rows.current(),
            previous: self.planner.rows.previous().map(|table| table as Arc<dyn Ranking>).collect(),
            pending: self.planner.rows.pending().map(|table| table as Arc<dyn Ranking>),
            live: self.view.members.iter().map(|member| member.id).collect(),
            suspects: self.view.suspects(),
            caches: caches(&self.view),
            policy: self.settings.policy,
            enabled: self.settings.replication,
        };
        let (replicator, mut flows) = self.with_flows(now);
        replicator.handle_view(now, &mut flows, view);
        self.mark_acknowledged();
    }

    /// Restarts the idle timers of established flows if an owner has gone and no row table change will follow. That
    /// happens when it was the last owner, or belonged to another side of a partition that had not merged yet.
    ///
    /// Only an owner knows the idle times of its flows, so this member's own timers could expire a flow that is in use.
    fn restart_idle_timers_if_unranked(&self, before: &View) {
        let is_last = self.view.ranked().next().is_none();
        let mut gone = before.members.iter().filter(|member| self.view.get(member.id).is_none());
        if !gone.any(|member| is_last || member.state == MemberState::Active && !member.admitted) {
            return;
        }
        let mut flows = Vec::new();
        self.forwarder.visit(&RowSet::All, &mut |record| {
            if record.is_active() {
                flows.push((record.key, 0));
            }
        });
        self.forwarder.touch(&flows);
    }

    /// Reports readiness for the pending membership view once the transfers are done or stuck.
    fn report_if_due(&mut self, now: Instant) {
        let acked = self.replicator.transfers().map(|transfer| transfer.acked).sum();
        // A peer at another site that gossip reaches but echoes do not is behind a cut link. Transfers to it get a
        // shorter timeout, because no reconnection is to be expected.
        let is_beyond_cut = |id| {
            self.view.get(self.settings.local).zip(self.view.get(id)).is_some_and(|(own, peer)| {
                peer.echo_failing
                    && !peer.suspected
                    && crate::are_different_sites(&own.metadata.site, &peer.metadata.site)
            })
        };
        // After an overload, the new holders lack records until the catch-up scan has replayed them.
        let is_caught_up = !self.scans.catch_up.is_active();
        let is_all_beyond_cut = is_caught_up
            && !self.offers.is_waiting()
            && self.replicator.transfers().all(|transfer| is_beyond_cut(transfer.to));
        let progress =
            PhaseInput::Progress { done: !self.transferring && is_caught_up, acked, is_all_beyond_cut };
        let (phase, action) = self.change.after(now, progress);
        self.change = phase;
        match action {
            PhaseAction::Nothing => {}
            PhaseAction::Report(name) => {
                self.planner.rows.pending_is_sent();
                self.events.push_back(Event::ReadyFor(name));
            }
            PhaseAction::ReportStuck(name) => {
                let stuck = self.replicator.transfers().map(|transfer| transfer.to).collect();
                self.events.push_back(Event::StuckFor(name, stuck));
            }
        }
    }

    /// Ends the handover once every active member has gossiped the new digest, our transfers are done, and the linger
    /// time has passed. The handover continues while a member is suspected or no member is ranked, because previous
    /// owners and backups may then have the only records.
    fn end_handover_if_due(&mut self, now: Instant) {
        if !self.handover.linger_has_passed(now, self.linger)
            || self.view.ranked().next().is_none()
            || self.transferring
            || !self.all_switched()
        {
            return;
        }
        // This call starts the comparison with the new holders, so it waits for all of the conditions above.
        if !self.final_comparison_done(now) || self.is_any_member_suspected() {
            return;
        }
        self.handover.end_handover();
        self.planner.rows.end_handover();
        self.install();
        self.update_replicator_view(now);
        let dropped = self.drop_orphans(now);
        if !self.handover.in_stale_period() {
            self.clear_stale_in_held_rows();
        }
        self.events.push_back(Event::HandoverEnded(dropped));
    }

    /// The creation time of a flow's record. For an unknown flow, a timestamp that has only the local site number.
    pub fn created_at_of(&self, key: &FlowKey) -> u64 {
        self.forwarder.get(key).map_or(self.planner.site().into(), |record| record.created_at)
    }

    /// Whether this member is the flow's owner or backup in the current, pending or a previous row table.
    fn is_held(&self, record: &Record) -> bool {
        self.planner.rows.is_holder_in_any_table(self.settings.local, &record.key, record.created_at)
    }

    /// Whether events or records are waiting, so that background work must wait too.
    fn has_backlog(&self) -> bool {
        self.has_waiting_events || self.replicator.has_backlog()
    }

    /// Whether every active peer has gossiped the digest of this member's view, and so uses the same row table.
    fn all_switched(&self) -> bool {
        self.view.lagging_peers(self.settings.local).next().is_none()
    }
}

/// Empties a forwarder's flow table and flow cache. Returns the number of records.
pub fn forget_flows(forwarder: &dyn Forwarder) -> usize {
    let mut keys = Vec::new();
    forwarder.visit(&RowSet::All, &mut |record| keys.push(record.key));
    for key in &keys {
        forwarder.remove(key, 0, Duration::ZERO);
    }
    forwarder.flush_cache();
    keys.len()
}

fn discarded(records: usize, cause: Discard) -> Option<Event> {
    (records > 0).then_some(Event::Discarded(records, cause))
}

/// The members with `cache = "all"`.
fn caches(view: &View) -> BTreeSet<MemberId> {
    view.members.iter().filter(|member| member.metadata.cache).map(|member| member.id).collect()
}

/// Whether the change loses members together with their records.
fn loses_members(change: &TableChange) -> bool {
    change.old.table.members().iter().any(|member| !change.survivors.keeps_state(member.id))
}

fn longest_linger(planner: &Planner) -> Duration {
    planner.services().map(|service| service.linger).max().unwrap_or_default()
}

#[cfg(test)]
mod tests;
