//! The one place where views, flows and backends meet.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_flow::row_table::RankingError;
use phalanx_flow::slots::RankedBackend;
use phalanx_flow::{BackendId, FlowEvent, FlowEventKind, FlowKey, FlowState, MemberId, MemberSlot, Record};
use phalanx_forwarder::{Forwarder, InstallError, RowSet, STALE_AFTER};
use phalanx_membership::{Digest, KeyRing, MemberState, MemberView, View};
use phalanx_replication::{Event as ReplicationEvent, PeerError, Policy, Ranking, Replicator, ViewInput};

use crate::change::{Consequence, Happening, Phase};
use crate::lost::Traffic;
use crate::planner::{Destinations, Planner, Service, TableChange};

mod aftermath;
mod cached;
mod due;
mod every;
mod flows;
mod former;
mod leave;
mod left_behind;
mod repair;
mod room;
mod strays;
mod switch;
mod telling;

use aftermath::Aftermath;
use cached::Kept;
use every::Every;
pub use former::doubt_all;
use leave::Leave;
use repair::Repair;
pub use repair::{REPAIR_EVERY, RepairCounters};
use room::RoomToJoin;

/// Events taken at once, so that a burst does not keep views and frames waiting.
const EVENTS_AT_ONCE: usize = 16_384;

/// How long a driver waits until it asks for due work again: while flows come and go, which is for how long a flow is unprotected at least; and
/// when none has for a while, since each time costs the same. The first flow after that waits longer, and is one.
const BUSY_REST: Duration = Duration::from_millis(2);
const IDLE_REST: Duration = Duration::from_millis(50);
const BUSY_FOR: Duration = Duration::from_millis(200);

/// How often the forwarder's counters are looked at: whether it had to leave out events, and whether packets come.
const COUNTERS_EVERY: Duration = Duration::from_millis(250);

/// How often flows that nobody would ever protect are told again, and how many at once. A peer that refuses them for want of room is
/// asked no more often than this.
const TELL_AGAIN_EVERY: Duration = Duration::from_secs(5);
const TOLD_AGAIN_AT_ONCE: usize = 4096;

/// Who is asked for its due work later than this did not run meanwhile, and what others sent is still to be heard. Drivers ask many times a
/// second.
const STOOD_STILL: Duration = Duration::from_secs(2);

/// What does not change while a member runs.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// Our name.
    pub local: MemberId,
    /// We have a cache of all associations (`cache = "all"`).
    pub cache: bool,
    /// What the cache has of a departed member's flows is flushed once it was offered to the new owners (claim 20, \[750\]).
    pub flush_on_leave: bool,
    /// When a new flow is told to its backup.
    pub policy: Policy,
    /// `false` is the lab's `--no-replication` twin.
    pub replication: bool,
}

/// What a driver does or says when asked by [`Control::poll_event`].
#[derive(Debug)]
pub enum Event {
    /// A plan is in force: these are to be resolved.
    Installed(Destinations),
    /// The forwarder refused a plan; the one before goes on.
    NotInstalled(InstallError),
    /// The view cannot be ranked; what was in force goes on.
    Unranked(RankingError),
    /// Another view: who owns what may have changed.
    ViewChanged,
    /// Where members stand in the plan, for hand-off echoes.
    Slots(HashMap<MemberId, MemberSlot>),
    /// So many records go to other members because of a change.
    Planned(usize),
    /// There is room for what the others will send us: the membership may ask to join.
    RoomMade,
    /// All that the pending view of this name moves has been sent: the membership is to report it.
    ReadyFor(Digest),
    /// The same, though these members do not acknowledge what they are sent.
    StuckFor(Digest, Vec<MemberId>),
    /// The replicator has something to say.
    Replication(ReplicationEvent),
    /// Too much waited for a peer; it gets a table of so many records instead.
    Refilled(MemberId, usize),
    /// The forwarder had to leave out events, or an earlier process has not worked them off; so many flows were found by a scan.
    Missed(usize),
    /// Half of the members or more were lost, and perhaps it is we who are cut off: whether they are asked for flows that nobody here
    /// knows.
    Doubting(bool),
    /// The handover window is closed, and so many entries of former rows are gone.
    WindowClosed(usize),
    /// What we held is handed over: the membership may say farewell.
    ReadyToLeave,
}

/// The control plane of one member, sans-io.
///
/// **Inputs**: [`handle_view`](Self::handle_view), [`handle_connected`](Self::handle_connected),
/// [`handle_disconnected`](Self::handle_disconnected) and [`handle_data`](Self::handle_data) as they come;
/// [`handle_timeout`](Self::handle_timeout) whenever [`rest`](Self::rest) is over, because it takes the forwarder's events; `now` never goes back.
/// **Outputs**, after every input until each returns `None`: [`poll_message`](Self::poll_message), then
/// [`poll_event`](Self::poll_event).
/// **Commands**: [`reconfigure`](Self::reconfigure), [`set_services`](Self::set_services), [`set_usable`](Self::set_usable), [`set_failed`](Self::set_failed), [`set_keys`](Self::set_keys),
/// [`begin_leave`](Self::begin_leave).
pub struct Control {
    settings: Settings,
    planner: Planner,
    replicator: Replicator,
    forwarder: Arc<dyn Forwarder>,
    view: Arc<View>,
    /// Our lists of backends, as the others know them, and since when.
    backends: (Digest, Option<Instant>),
    linger: Duration,
    aftermath: Aftermath,
    /// The others held us to be down as often, or we them.
    generation: u32,
    transferring: bool,
    change: Phase,
    room: RoomToJoin,
    repair: Repair,
    kept_cached: Option<Kept>,
    leave: Leave,
    /// Until the first view: we go on with tables of an earlier process, which belong to this boot.
    resumed: Option<u64>,
    /// What the forwarder saw while it had no daemon is still to be told.
    to_tell_seen: bool,
    events_lost: u64,
    traffic: Traffic,
    look_at_counters: Every,
    /// When due work was last asked for.
    ran: Option<Instant>,
    /// When flows last came or went.
    busy: Option<Instant>,
    tell_again: Every,
    /// When flows are to be looked for whose backends the configuration has no more.
    left_behind_at: Option<Instant>,
    /// Until when the list of backends counts that only a lost member had.
    lost_list_until: Option<Instant>,
    forget_backends: Every,
    view_changes: u64,
    /// Counts calls of [`Self::do_what_is_due`].
    turn: usize,
    events: VecDeque<Event>,
}

impl Control {
    /// A member that has heard of nobody. The planner's plan should be the one in force.
    pub fn new(
        settings: Settings,
        planner: Planner,
        replicator: Replicator,
        forwarder: Arc<dyn Forwarder>,
    ) -> Self {
        let linger = longest_linger(&planner);
        Self {
            settings,
            planner,
            replicator,
            forwarder,
            view: Arc::default(),
            backends: (Digest::default(), None),
            linger,
            aftermath: Aftermath::default(),
            generation: 0,
            transferring: false,
            change: Phase::Idle,
            room: RoomToJoin::default(),
            repair: Repair::default(),
            kept_cached: None,
            leave: Leave::default(),
            resumed: None,
            to_tell_seen: false,
            events_lost: 0,
            traffic: Traffic::default(),
            look_at_counters: Every::default(),
            ran: None,
            busy: None,
            tell_again: Every::default(),
            left_behind_at: None,
            lost_list_until: None,
            forget_backends: Every::default(),
            view_changes: 0,
            turn: 0,
            events: VecDeque::new(),
        }
    }

    /// The same with a forwarder that has the flows of an earlier process, of boot `boot`, and a planner that was
    /// [restored](crate::planner::Rows::restore): the first view is a change from there, not the first one. [`doubt_all`] comes first.
    #[must_use]
    pub const fn resumed(mut self, boot: u64) -> Self {
        self.resumed = Some(boot);
        self
    }

    /// The view in force.
    pub const fn view(&self) -> &Arc<View> {
        &self.view
    }

    /// What makes the plans.
    pub const fn planner(&self) -> &Planner {
        &self.planner
    }

    /// What tells the others.
    pub const fn replicator(&self) -> &Replicator {
        &self.replicator
    }

    /// Whether entries that belong to nobody may still be here, to be swept.
    pub const fn is_sweeping(&self) -> bool {
        self.aftermath.is_sweeping()
    }

    /// Whether the table before still counts.
    pub const fn window_open(&self) -> bool {
        self.aftermath.window_open()
    }

    /// How far we are with the planned change, if there is one.
    pub const fn change(&self) -> Phase {
        self.change
    }

    /// Views since the start that changed who owns what.
    pub const fn view_changes(&self) -> u64 {
        self.view_changes
    }

    // Inputs.

    /// Takes a view of the membership.
    ///
    /// Its steps have their order. What we may have missed is doubted by the tables before. The new plan is in force before the replicator knows
    /// the view, so that nobody is told by tables that packets here do not follow yet. What the change moves is sent last, to whom the replicator
    /// then knows.
    pub fn handle_view(&mut self, now: Instant, view: Arc<View>) {
        let digest_changed = view.digest != self.view.digest;
        let complete = !self.transferring && self.everybody_switched();
        let dropped = self.view.pending.is_some() && view.pending != self.view.pending;
        let planned_before = self.planner.rows.pending();
        let before = std::mem::replace(&mut self.view, Arc::clone(&view));
        self.count_anew_if_unranked(&before);
        self.note_lists(now, &before);
        let suspected = before.suspects();
        let resumed = self.resumed.take();
        let own = view.get(self.settings.local);
        if let Some(backends) = own.map(|own| own.metadata.backends)
            && backends != self.backends.0
        {
            self.backends = (backends, Some(now));
        }
        if resumed.is_some_and(|boot| own.is_some_and(|own| own.boot != boot)) {
            // The others know a later start of this member, which had not these flows.
            forget_flows(&*self.forwarder);
            if let Err(error) = self.planner.rows.forget() {
                self.events.push_back(Event::Unranked(error));
            }
        }
        let was_absent = self.doubt_if_back(now, resumed.is_some());
        let tables = self.planner.rows.set_view(&view, complete);
        let (change, planned) =
            match tables.and_then(|change| Ok((change, self.planner.rows.set_pending(&view)?))) {
                Ok(tables) => tables,
                Err(error) => return self.events.push_back(Event::Unranked(error)),
            };
        if was_absent {
            self.note_absence(now);
        }
        if let Some(planned) = &planned {
            // First, because it takes as long as the others take to plan what they send.
            self.make_room(&*planned.old, &*planned.new);
        }
        self.make_room_to_join();
        if change.as_ref().is_some_and(|change| change.departed) {
            self.traffic.begin();
        }
        let lost = change.as_ref().is_some_and(loses_members);
        let still = view.suspects();
        if lost || !still.is_empty() {
            let newly = !still.is_subset(&suspected) || lost && suspected.is_empty();
            let agree = |id: &MemberId| {
                view.get(*id).is_some_and(|missing| missing.metadata.backends == self.backends.0)
            };
            let agreed = self.backends.1.filter(|_| !still.is_empty() && still.iter().all(agree));
            self.planner.note_missing(now, newly, agreed);
            self.planner.note_lost_site(&before, &view);
        }
        if digest_changed || change.is_some() {
            self.view_changes += 1;
            self.events.push_back(Event::ViewChanged);
        }
        self.install();
        let slots =
            view.members.iter().map(|member| (member.id, self.planner.rows.slot_of(member.id))).collect();
        self.events.push_back(Event::Slots(slots));
        self.show_view(now);
        if let Some(change) = change {
            self.switch(now, &change, planned_before.as_deref());
        } else if dropped {
            self.drop_planned(now, planned_before.as_deref());
        }
        if let Some(planned) = planned {
            self.send_ahead(now, &planned);
        }
        if resumed.is_some() {
            // The earlier process may have died before it told anybody, or dropped what it held no more.
            self.aftermath.note_strangers(now);
            self.to_tell_seen = true;
            self.find_missed(now);
        }
        self.tell_seen_if_due(now);
        (self.change, _) = self.change.after(now, Happening::Pending(view.pending));
        self.follow_up(now);
        self.report_if_due(now);
    }

    /// No member has answered this one for half of its lease, so that others may act for it.
    pub fn handle_unheard(&mut self, now: Instant) {
        // Of two members the other one is rather lost.
        if self.view.members.len() > 2 {
            self.doubt(now);
        }
    }

    /// A stream to `peer` is open.
    pub fn handle_connected(&mut self, now: Instant, peer: MemberId) {
        self.replicator.handle_connected(now, peer);
        self.replicator.tell_time(peer, self.forwarder.timestamp());
    }

    /// The stream to `peer` is gone.
    pub fn handle_disconnected(&mut self, now: Instant, peer: MemberId) {
        self.replicator.handle_disconnected(now, peer);
    }

    /// Takes bytes of `peer`'s stream, cut anywhere. After an error, close the connection.
    pub fn handle_data(&mut self, now: Instant, from: MemberId, bytes: &[u8]) -> Result<(), PeerError> {
        let (replicator, mut flows) = self.with_flows(now);
        let result = replicator.handle_data(now, &mut flows, from, bytes);
        self.follow_up(now);
        result
    }

    /// Takes the forwarder's events and does what is due.
    pub fn handle_timeout(&mut self, now: Instant) {
        let still = self.ran.replace(now).map(|ran| now.saturating_duration_since(ran)).unwrap_or_default();
        if still >= STOOD_STILL {
            self.stood_still(still);
        }
        if still >= STALE_AFTER {
            self.doubt(now);
        }
        self.take_events(now);
        if self.replicator.poll_timeout().is_some_and(|due| due <= now) {
            let (replicator, mut flows) = self.with_flows(now);
            replicator.handle_timeout(now, &mut flows);
        }
        self.follow_up(now);
        self.do_what_is_due(now);
    }

    /// Time that we did not live through closes no window, and ends no doubt and no flow: what others did in it we are still to hear.
    fn stood_still(&mut self, by: Duration) {
        let by_ms = u32::try_from(by.as_millis()).unwrap_or(u32::MAX);
        let mut flows = Vec::new();
        self.forwarder.visit(&RowSet::All, &mut |record| {
            flows.push((record.key, record.idle_ms.saturating_sub(by_ms)));
        });
        self.forwarder.touch(&flows);
        self.aftermath.skip(by);
        self.traffic.begin();
    }

    /// How long [`Self::handle_timeout`] may wait, if nothing else comes.
    pub fn rest(&self) -> Duration {
        let since = self.ran.zip(self.busy).map(|(ran, busy)| ran.saturating_duration_since(busy));
        let is_busy = since.is_some_and(|since| since < BUSY_FOR) || self.transferring;
        if is_busy { BUSY_REST } else { IDLE_REST }
    }

    // Commands.

    /// Takes over the services of a configuration. [`Self::set_usable`] must follow.
    pub fn set_services(&mut self, services: &[Service]) {
        self.planner.set_services(services);
        self.note_new_services();
    }

    /// [`Self::set_services`] and [`Self::set_usable`] in one step, which changes nothing if the forwarder refuses the plan.
    pub fn reconfigure(
        &mut self,
        now: Instant,
        services: &[Service],
        usable: &[Vec<RankedBackend>],
    ) -> Result<(), InstallError> {
        self.take_events(now);
        let checkpoint = self.planner.checkpoint();
        self.planner.set_services(services);
        self.plan_usable(now, usable);
        if let Err(error) = self.forwarder.install(self.planner.plan()) {
            self.planner.roll_back(checkpoint);
            return Err(error);
        }
        self.note_new_services();
        self.events.push_back(Event::Installed(self.planner.destinations()));
        Ok(())
    }

    fn note_new_services(&mut self) {
        self.linger = longest_linger(&self.planner);
        self.left_behind_at = self.ran;
    }

    /// The system's clock was set: see [`Replicator::raise_clock`].
    pub fn raise_clock(&mut self, now: Instant, wall_ms: u64) {
        self.replicator.raise_clock(now, wall_ms);
    }

    /// Takes the cookies of hand-offs from the cluster keys.
    pub fn set_keys(&mut self, keys: &KeyRing) {
        self.planner.set_keys(keys);
        self.install();
    }

    /// Makes these the backends that new flows go to, one list a service in their order; half-open flows in slots that change are
    /// replicated first.
    pub fn set_usable(&mut self, now: Instant, usable: &[Vec<RankedBackend>]) {
        self.take_events(now);
        self.plan_usable(now, usable);
        self.install();
    }

    fn plan_usable(&mut self, now: Instant, usable: &[Vec<RankedBackend>]) {
        let mut half_open = Vec::new();
        let changed = self.planner.slots_that_would_change(usable);
        if !changed.is_empty() {
            self.forwarder.visit(&RowSet::All, &mut |record| {
                if record.state == FlowState::HalfOpen && changed.has(&record.key) {
                    half_open.push(*record);
                }
            });
        }
        if !half_open.is_empty() {
            for record in half_open {
                let event = FlowEvent { at_once: true, ..FlowEvent::new(FlowEventKind::Changed, record) };
                self.tell(now, event);
            }
        }
        for (index, backends) in usable.iter().enumerate() {
            self.planner.set_usable(index, backends, now);
        }
    }

    /// See [`Planner::set_usable_elsewhere`].
    pub fn set_usable_elsewhere(&mut self, now: Instant, usable: &[Vec<Vec<RankedBackend>>]) {
        self.planner.set_usable_elsewhere(usable, now);
    }

    /// Makes these the backends that have failed and whose flows are to leave them, one list a service in their order: those of TCP are
    /// reset (`on_failure = "reset"`), datagrams go elsewhere.
    pub fn set_failed(&mut self, failed: &[Vec<BackendId>]) {
        let mut changed = false;
        for (index, backends) in failed.iter().enumerate() {
            changed |= self.planner.set_failed(index, backends);
        }
        if changed {
            self.install();
        }
    }

    // Outputs.

    /// The next frame for a peer. Do not ask while the peers' streams are full.
    pub fn poll_message(&mut self, now: Instant) -> Option<(MemberId, Vec<u8>)> {
        let message = self.replicator.poll_message();
        if message.is_none() {
            self.follow_up(now);
        }
        message
    }

    /// What happened, for the driver to act on or to say.
    pub fn poll_event(&mut self) -> Option<Event> {
        self.events.pop_front()
    }

    // Views and plans.

    /// Puts the planner's plan in force.
    fn install(&mut self) {
        flows::install(&*self.forwarder, &self.planner, &mut self.events);
    }

    /// The replicator hears who holds what from now on.
    fn show_view(&mut self, now: Instant) {
        let view = self.view_input();
        let (replicator, mut flows) = self.with_flows(now);
        replicator.handle_view(now, &mut flows, view);
    }

    fn view_input(&self) -> ViewInput {
        let of = |wanted: &dyn Fn(&MemberView) -> bool| -> BTreeSet<MemberId> {
            self.view.members.iter().filter(|member| wanted(member)).map(|member| member.id).collect()
        };
        ViewInput {
            ranking: self.planner.rows.current(),
            previous: self.planner.rows.previous().map(|table| table as Arc<dyn Ranking>).collect(),
            pending: self.planner.rows.pending().map(|table| table as Arc<dyn Ranking>),
            live: of(&|_| true),
            suspects: self.view.suspects(),
            caches: self.caches(),
            policy: self.settings.policy,
            enabled: self.settings.replication,
        }
    }

    /// The time of live flows begins anew if an owner has gone of whom no other table will say so: the last one, or one of a side that we had
    /// only just met again.
    fn count_anew_if_unranked(&self, before: &View) {
        let is_last = self.view.ranked().next().is_none();
        let mut gone = before.members.iter().filter(|member| self.view.get(member.id).is_none());
        if !gone.any(|member| is_last || member.state == MemberState::Active && !member.admitted) {
            return;
        }
        let mut flows = Vec::new();
        self.forwarder.visit(&RowSet::All, &mut |record| {
            if record.state == FlowState::Established {
                flows.push((record.key, 0));
            }
        });
        self.forwarder.touch(&flows);
    }

    /// Says that we are ready for the pending view, once we are.
    fn report_if_due(&mut self, now: Instant) {
        let acked = self.replicator.transfers().map(|transfer| transfer.acked).sum();
        let progress = Happening::Progress { done: !self.transferring, acked };
        let (phase, consequence) = self.change.after(now, progress);
        self.change = phase;
        match consequence {
            Consequence::Nothing => {}
            Consequence::Report(name) => {
                self.planner.rows.pending_is_sent();
                self.events.push_back(Event::ReadyFor(name));
            }
            Consequence::ReportStuck(name) => {
                let stuck = self.replicator.transfers().map(|transfer| transfer.to).collect();
                self.events.push_back(Event::StuckFor(name, stuck));
            }
        }
    }

    /// The window closes when every active member has gossiped the new digest, our transfers are done, and one linger has passed; not
    /// while somebody is suspected, who may be lost with all that holders have, or nobody ranks: then what former ones have is all there is.
    fn close_window_if_due(&mut self, now: Instant) {
        if !self.aftermath.window_is_over(now, self.linger)
            || self.view.ranked().next().is_none()
            || self.transferring
            || !self.everybody_switched()
        {
            return;
        }
        if !self.took_leave(now) || self.suspects() {
            return;
        }
        self.aftermath.close_window();
        self.planner.rows.close_window();
        self.install();
        self.show_view(now);
        let dropped = self.drop_former(now);
        if !self.aftermath.doubts() {
            self.believe_what_is_ours();
        }
        self.events.push_back(Event::WindowClosed(dropped));
    }

    /// When a flow began, as far as we know; else what a birth would say of one that enters here.
    pub fn birth_of(&self, key: &FlowKey) -> u64 {
        self.forwarder.get(key).map_or(self.planner.site().into(), |record| record.created_at)
    }

    /// Whether any table that counts gives us the flow.
    fn is_ours(&self, record: &Record) -> bool {
        self.planner.rows.gives_or_will(self.settings.local, &record.key, record.created_at)
    }

    fn everybody_switched(&self) -> bool {
        self.view
            .members
            .iter()
            .filter(|member| member.is_in_force() && member.id != self.settings.local)
            .all(|member| member.view_digest == self.view.digest)
    }
}

/// Empties a forwarder's tables.
pub fn forget_flows(forwarder: &dyn Forwarder) {
    let mut keys = Vec::new();
    forwarder.visit(&RowSet::All, &mut |record| keys.push(record.key));
    for key in keys {
        forwarder.remove(&key, 0, Duration::ZERO);
    }
    forwarder.flush_cache();
}

/// Whether members have gone with what they held.
fn loses_members(change: &TableChange) -> bool {
    change.old.table.members().iter().any(|member| !change.survivors.keeps_state(member.id))
}

fn longest_linger(planner: &Planner) -> Duration {
    planner.services().map(|service| service.linger).max().unwrap_or_default()
}

#[cfg(test)]
mod tests;
