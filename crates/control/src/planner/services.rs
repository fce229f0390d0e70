//! Builds each service's slot table (hash slot to backend), and keeps the earlier tables that lost flows may need.
//!
//! A member that is lost takes its unreplicated records with it. The others then find those flows' backends by hashing,
//! which works only with the table that the lost member used. The terms for that:
//!
//! - The *last contact* is the time at which the missing member was last reachable.
//! - A *young* flow is not replicated yet because of `cluster.replicate_after`. The *frozen* table is the one from the
//!   last contact, kept for as long as such flows may stay silent.
//! - A hash slot is *remapped* if its backend has just changed, or may differ on another member. Hashing could then
//!   give the wrong backend, so the slot's new flows are replicated at the SYN.
//!
//! Two features depart from the hash: *pins* keep a slot on its backend for `affinity_timeout`, and *picks* are the
//! backends that least connections has chosen for the next SYNs.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_flow::backend_slots::RankedBackend;
use phalanx_flow::decide::Admission;
use phalanx_flow::key::TCP;
use phalanx_flow::{BackendId, BackendIndex, BackendList, FlowKey, FlowSeed};
use phalanx_forwarder::engine::entry::with_report_delay;
use phalanx_forwarder::plan::{BackendRanking, Rankings};
use phalanx_forwarder::{PlanService, ServiceKey, ServiceLookup, ServiceSettings, SlotSet, Slots};

use super::backend_indexes::Backends;
use super::balance::Balance;
use super::service_ranking::Candidates;
use super::site_backend_history::Preferences;
use super::{FailedBackends, REMAPPED, Service};

/// Time between the last contact with a member and its suspicion. The member may have missed backend changes made
/// within this time.
const SUSPICION_DELAY: Duration = Duration::from_secs(1);

/// Maximum number of previous slot tables (hash slot to backend) per service.
const MAX_PREVIOUS_SLOTS: usize = 8;

/// The least time for which a half-open flow is kept if the hash would not find its backend again: during a takeover,
/// with picks, and with source NAT. Linux retransmits a SYN-ACK for 63 s (`tcp_synack_retries`).
const UNHASHED_HALF_OPEN: Duration = Duration::from_secs(64);

/// The planner's state for one service.
#[derive(Clone)]
pub(super) struct ServicePlan {
    pub(super) config: Service,
    seed: FlowSeed,
    /// For a service of all ports, the first and last ports of the other services of its VIP and protocol.
    excluded: Vec<(u16, u16)>,
    /// The backends that `slots` was built from.
    pub(super) usable: Vec<RankedBackend>,
    pub(super) slots: Arc<Slots>,
    /// `slots` without its pins.
    pub(super) unpinned_slots: Arc<Slots>,
    pub(super) balance: Balance,
    outdated: Outdated,
    /// During a takeover, the slot table in which every hash slot has the previous load balancer.
    takeover: Option<Arc<Slots>>,
    /// Previous values of `slots` and when each was replaced, oldest first. They are kept while a lost member may have
    /// used them.
    previous_slots: VecDeque<(Arc<Slots>, Instant)>,
    preferences: Preferences,
    /// The slot table (hash slot to backend) that the lost site used.
    lost_slots: Option<Arc<Slots>>,
    frozen: Option<Frozen>,
    remapped: Option<Remapped>,
    pub(super) failed: FailedBackends,
    pub(super) refuses: bool,
    /// Backends that flows still use but the configuration lacks.
    pub(super) removed_backends: Vec<BackendId>,
}

/// What a new configuration has outdated although the usable backends may be the same, from least to most.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Outdated {
    Nothing,
    /// The slot table of a service with affinity, which depends on its unusable backends and its pins too.
    Ranking,
    /// The guess for an open connection in any hash slot: the service may have gained ports from another one, or a
    /// takeover has begun.
    Guesses,
    /// The function from flows to hash slots.
    Hash,
}

impl Outdated {
    /// Returns an empty slot table if every hash slot must count as remapped. It differs from any other table in all
    /// slots.
    fn remaps_all(self) -> Option<Arc<Slots>> {
        (self >= Self::Guesses).then(no_slots)
    }
}

/// The slot table by which the young flows of lost members were hashed.
///
/// A further loss extends it, but does not replace it. That is safe because slots that differ from it count as remapped,
/// so their flows are replicated at the SYN and are never young.
#[derive(Clone)]
struct Frozen {
    slots: Arc<Slots>,
    until: Instant,
}

/// The hash slots whose backend changed recently, or may have changed on another member.
#[derive(Clone)]
struct Remapped {
    between: VecDeque<Arc<Slots>>,
    set: Arc<SlotSet>,
    until: Instant,
}

impl ServicePlan {
    fn new(config: Service, seed: FlowSeed, excluded: Vec<(u16, u16)>, backends: &Backends) -> Self {
        Self {
            takeover: takeover_slots(&config, backends),
            config,
            seed,
            excluded,
            usable: Vec::new(),
            slots: no_slots(),
            unpinned_slots: no_slots(),
            balance: Balance::default(),
            outdated: Outdated::Nothing,
            previous_slots: VecDeque::new(),
            preferences: Preferences::default(),
            lost_slots: None,
            frozen: None,
            remapped: None,
            failed: FailedBackends::default(),
            refuses: false,
            removed_backends: Vec::new(),
        }
    }

    /// Applies a new configuration of the same service. The next [`Self::set_usable`] rebuilds what that outdates.
    fn reconfigure(&mut self, config: Service, excluded: Vec<(u16, u16)>, backends: &Backends) {
        let old = &self.config;
        let outdated = if config.affinity != old.affinity {
            // The earlier tables are indexed by hash slots that no flow has any more.
            self.previous_slots.clear();
            (self.preferences, self.lost_slots, self.frozen) = (Preferences::default(), None, None);
            Outdated::Hash
        } else if config.last_port > old.last_port
            || excluded != self.excluded
            || config.previous.is_some() && old.previous.is_none()
        {
            Outdated::Guesses
        } else if config.affinity.is_some() && config.backends != old.backends {
            Outdated::Ranking
        } else {
            Outdated::Nothing
        };
        if config.previous != old.previous {
            self.takeover = takeover_slots(&config, backends);
        }
        self.outdated = self.outdated.max(outdated);
        (self.config, self.excluded) = (config, excluded);
    }

    /// The flow's hash slot in the service's slot table.
    pub(super) fn slot(&self, key: &FlowKey) -> u16 {
        self.config.slot(self.seed, key)
    }

    /// Builds the slot table (hash slot to backend) that the lost site `site` used at `last_contact`.
    fn lose_site(&mut self, site: u8, last_contact: Instant, backends: &Backends) {
        let slots = self.preferences.at(last_contact, site).map(|ranking| ranking.slots(backends));
        self.lost_slots = slots.filter(|slots| {
            !Arc::ptr_eq(slots.ranking(), self.slots.ranking()) || slots.backends() != self.slots.backends()
        });
    }

    /// Has the next [`Self::set_usable`] rebuild the slot table, because its pins have changed.
    pub(super) fn outdate_slots(&mut self) {
        self.outdated = self.outdated.max(Outdated::Ranking);
    }

    /// Whether the slot table is up to date for these backends.
    pub(super) fn is_built_from(&self, usable: &[RankedBackend]) -> bool {
        self.outdated == Outdated::Nothing && self.usable == usable
    }

    /// The hash slots that would change with these backends, or `None` if they are the current ones.
    pub(super) fn changes_to(
        &self,
        usable: &[RankedBackend],
        backends: &Backends,
        rankings: &Rankings,
    ) -> Option<SlotSet> {
        (!self.is_built_from(usable)).then(|| {
            let slots = Candidates::new(self.seed, &self.config, usable).preview(rankings).slots(backends);
            let slots = self.with_pins(&slots, usable, backends);
            SlotSet::differing([Arc::clone(&self.slots), slots].into_iter().chain(self.outdated.remaps_all()))
        })
    }

    /// Rebuilds the slot table for these backends. The slots that change count as remapped for [`REMAPPED`], and the
    /// old table is kept in case a member that used it is lost.
    pub(super) fn set_usable(
        &mut self,
        usable: &[RankedBackend],
        backends: &Backends,
        rankings: &mut Rankings,
        now: Instant,
    ) {
        self.usable = usable.to_vec();
        let outdated = std::mem::replace(&mut self.outdated, Outdated::Nothing);
        self.unpinned_slots = Candidates::new(self.seed, &self.config, usable).rank(rankings).slots(backends);
        let slots = self.with_pins(&self.unpinned_slots, usable, backends);
        let previous = std::mem::replace(&mut self.slots, Arc::clone(&slots));
        // Changes in quick succession add up: a slot is remapped if it differs between any of the recent tables.
        let mut between = match self.remapped.take() {
            Some(still) if still.until > now => still.between,
            _ => VecDeque::from([Arc::clone(&previous)]),
        };
        between.extend(outdated.remaps_all());
        between.push_back(slots);
        while between.len() > MAX_PREVIOUS_SLOTS {
            between.pop_front();
        }
        // A peer may also guess by the frozen table, or lack a pin, so those differences count too.
        let frozen = self.frozen.iter().map(|frozen| &frozen.slots);
        let unpinned = Some(&self.unpinned_slots).filter(|_| !self.slots.pins().is_empty());
        let set = Arc::new(SlotSet::differing(between.iter().chain(frozen).chain(unpinned).cloned()));
        self.remapped = Some(Remapped { between, set, until: now + REMAPPED });
        // A slot table without backends forwarded no flow.
        if !previous.is_empty() && outdated != Outdated::Hash {
            self.previous_slots.push_back((previous, now));
        }
        if self.previous_slots.len() > MAX_PREVIOUS_SLOTS {
            self.previous_slots.pop_front();
        }
    }

    /// Whether the service's settings or a recent change of the flow's hash slot have its SYN replicated.
    pub(super) fn replicates_syn(&self, key: &FlowKey) -> bool {
        self.config.needs_every_record()
            || self.remapped.as_ref().is_some_and(|remapped| remapped.set.contains(self.slot(key)))
    }

    /// Has every hash slot count as remapped for [`REMAPPED`] from `now`. Returns whether the forwarding plan changed.
    pub(super) fn remap_all(&mut self, now: Instant) -> bool {
        let until = now + REMAPPED;
        match &mut self.remapped {
            _ if self.slots.is_empty() => false,
            // An empty table among the recent ones means that all slots are remapped already.
            Some(remapped) if remapped.between.iter().any(|slots| slots.is_empty()) => {
                remapped.until = until;
                false
            }
            remapped => {
                let between = VecDeque::from([no_slots(), Arc::clone(&self.slots)]);
                let set = Arc::new(SlotSet::differing(between.iter().cloned()));
                *remapped = Some(Remapped { between, set, until });
                true
            }
        }
    }

    /// The slot table (hash slot to backend) at `time`, if it has been replaced since.
    fn slots_at(&self, time: Instant) -> Option<&Arc<Slots>> {
        self.previous_slots.iter().find(|(_, until)| *until > time).map(|(slots, _)| slots)
    }

    /// Freezes the slot table that was in force at `last_contact`, by which a lost member's young flows were hashed.
    /// Only TCP services that do not replicate every SYN have such flows.
    fn freeze(&mut self, last_contact: Instant, now: Instant) {
        if self.config.protocol == TCP && !self.config.needs_every_record() {
            // A further loss keeps the frozen table, and only extends its time.
            let frozen = self.frozen.take().map(|frozen| frozen.slots);
            let slots =
                frozen.unwrap_or_else(|| Arc::clone(self.slots_at(last_contact).unwrap_or(&self.slots)));
            let until = now + with_report_delay(self.config.linger).max(REMAPPED);
            self.frozen = (!slots.is_empty()).then_some(Frozen { slots, until });
        }
    }

    /// Whether the service has any earlier table or remapped slot that will expire.
    fn has_history(&self) -> bool {
        !self.previous_slots.is_empty()
            || self.preferences.has_earlier()
            || self.is_frozen()
            || self.remapped.is_some()
    }

    pub(super) const fn is_frozen(&self) -> bool {
        self.frozen.is_some()
    }

    /// The frozen slot table, if it is not the current one.
    fn frozen_slots(&self) -> Option<&Arc<Slots>> {
        self.frozen.as_ref().map(|frozen| &frozen.slots).filter(|slots| !Arc::ptr_eq(slots, &self.slots))
    }

    /// The removed backends that flows still use. One that a reload has added again since the last scan is left out.
    pub(super) fn removed(&self) -> impl Iterator<Item = BackendId> {
        self.removed_backends
            .iter()
            .copied()
            .filter(|id| self.config.destinations().all(|listed| listed != *id))
    }

    /// The backends whose flows are evicted. A UDP flow has no end, so it must leave a removed backend too.
    fn evicted(&self) -> impl Iterator<Item = BackendId> {
        self.failed.evicted.iter().copied().chain(self.removed().filter(|_| self.config.protocol != TCP))
    }

    /// The backends of a TCP service that take no new connections. The server of a member that is only suspected has not
    /// failed, because the suspicion may be false. `suspects` has the addresses of those members.
    fn closed(&self, suspects: &[IpAddr]) -> Vec<(BackendId, Admission)> {
        let is_all_open =
            self.usable.len() == self.config.destinations().count() && self.removed_backends.is_empty();
        if self.config.protocol != TCP || is_all_open {
            return Vec::new();
        }
        let open: HashSet<BackendId> = self.usable.iter().map(|backend| backend.id).collect();
        let admission = |id: BackendId| {
            let has_failed = self.failed.unhealthy.contains(&id) && !suspects.contains(&id.ip());
            (id, if has_failed { Admission::Failed } else { Admission::Draining })
        };
        let listed = self.config.destinations().filter(|id| !open.contains(id)).map(admission);
        listed.chain(self.removed().map(|id| (id, Admission::Failed))).collect()
    }

    /// Whether a suspected member may have chosen other backends for TCP than this member would guess.
    ///
    /// The suspect's site may prefer other backends. Or the suspect is only partitioned, and avoids the servers of the
    /// members that it suspects in turn.
    fn suspect_may_hash_differently(&self, all: &Services, suspects: &[IpAddr]) -> bool {
        let config = &self.config;
        let has_suspected_server = || config.backends.iter().any(|server| suspects.contains(&server.ip()));
        all.is_site_partly_suspected && self.preferences.differ_by_site()
            || config.protocol == TCP && config.is_on_members && has_suspected_server()
    }

    /// Converts the service to the forwarder's format, and chooses the slot table for its connections that have no
    /// record. `suspects` has the addresses of the suspected members.
    fn to_plan(
        &self,
        all: &Services,
        backends: &Backends,
        replicate_syn: bool,
        suspects: &[IpAddr],
    ) -> PlanService {
        let config = &self.config;
        // An unknown datagram usually starts a flow, which must not reach the server that was active earlier.
        let starts_on_active = config.has_one_active && config.protocol != TCP;
        let last_contact = all.last_contact.map(|(at, _)| at).filter(|_| !starts_on_active);
        // `earlier` is the slot table by which the forwarder guesses the backend of a connection without a record. The
        // first case that applies wins:
        // 1. During a takeover, the connection is the previous load balancer's, so all slots lead there.
        // 2. If a suspected member may have chosen other backends, the table is empty. The segment is then dropped
        //    instead of being sent to a wrong backend.
        // 3. After the loss of a site, the table has the backends that the lost site preferred.
        // 4. Later after a loss, the frozen table finds the lost member's young flows.
        // 5. Just after a loss, the table from the last contact finds its unreplicated handshakes. This case is added
        //    where `PlanService` is built.
        // If none applies, the forwarder uses the current table.
        let no_guess = self.suspect_may_hash_differently(all, suspects).then(no_slots);
        let earlier = self.takeover.as_ref().or(no_guess.as_ref()).or(self.lost_slots.as_ref());
        // Case 4 yields to case 5 while a loss is recent, because the frozen table may be from an earlier loss. It is
        // also off while half-open records are being evicted, because those connections need the current table.
        let earlier =
            earlier.or_else(|| self.frozen_slots().filter(|_| !all.is_flooded && last_contact.is_none()));
        let has_picks = self.has_picks();
        // The lower bound of the half-open timeout. In these three cases the hash cannot replace a handshake's expired
        // record, so the record must last for as long as the server retransmits its SYN-ACK.
        let least_half_open = if self.takeover.is_some() || has_picks || config.source.is_some() {
            UNHASHED_HALF_OPEN
        } else {
            Duration::ZERO
        };
        // Pinned slots always count as remapped, because a member that lacks a pin would guess another backend.
        let pinned = || {
            let versions = [&self.slots, &self.unpinned_slots].map(Arc::clone);
            (!self.slots.pins().is_empty()).then(|| Arc::new(SlotSet::differing(versions)))
        };
        let closed = self.closed(suspects).into_iter();
        PlanService {
            settings: ServiceSettings {
                // Records from before a service became stateless would keep a drain waiting.
                idle: if config.is_stateless { Duration::ZERO } else { config.idle },
                dormant: dormancy(config),
                half_open: config.half_open.max(least_half_open),
                replicate_syn: replicate_syn || config.needs_every_record(),
                has_picks,
                ..config.settings.clone()
            },
            backend_count: config.destinations().count(),
            slots: Arc::clone(&self.slots),
            earlier: earlier.or_else(|| self.slots_at(last_contact?)).map(Arc::clone),
            remapped: self.remapped.as_ref().map(|remapped| Arc::clone(&remapped.set)).or_else(pinned),
            evicted: self.evicted().filter_map(|id| backends.index(&id)).collect(),
            closed: closed.filter_map(|(id, admission)| Some((backends.index(&id)?, admission))).collect(),
            refuses: self.refuses,
        }
    }
}

/// Makes the forwarder drop the SYNs that it would have given a backend, so that their clients retransmit them.
pub(super) fn drop_syns(service: &mut PlanService) {
    // The empty table below must not cause refusals. Only a service that has no backend anyway goes on refusing.
    service.refuses &= service.slots.is_empty();
    service.slots = no_slots();
    service.settings.has_picks = false;
}

/// A slot table without backends.
fn no_slots() -> Arc<Slots> {
    Arc::new(Slots::new(BackendList::new([0; 2], &[]), |_| BackendIndex::NONE))
}

/// During a takeover, a slot table that sends every hash slot to the previous load balancer.
fn takeover_slots(config: &Service, backends: &Backends) -> Option<Arc<Slots>> {
    Some(Arc::new(Slots::all(backends.index(&config.previous?)?)))
}

/// The port ranges that other services take from a service of all ports.
fn excluded_ports(service: &Service, all: &[Service]) -> Vec<(u16, u16)> {
    if service.port != 0 {
        return Vec::new();
    }
    let siblings =
        all.iter().filter(|other| (other.address, other.protocol) == (service.address, service.protocol));
    let mut ranges: Vec<_> =
        siblings.filter(|other| other.port != 0).map(|other| (other.port, other.last_port)).collect();
    ranges.sort_unstable();
    ranges
}

/// All services, in the order of the configuration.
#[derive(Clone, Default)]
pub(super) struct Services {
    /// A [checkpoint](super::Checkpoint) shares the services that do not change.
    plans: Vec<Arc<ServicePlan>>,
    indexes: Arc<ServiceLookup>,
    /// The backends of all services, including those that take no new flows, and the previous load balancers.
    backends: Arc<foldhash::HashSet<BackendId>>,
    /// The time when the latest suspected or lost member was last reachable, and the time when that expires.
    last_contact: Option<(Instant, Instant)>,
    /// See [`Planner::note_suspected_sites`](super::Planner::note_suspected_sites).
    pub(super) is_site_partly_suspected: bool,
    /// The forwarder evicts half-open records.
    pub(super) is_flooded: bool,
    /// The position of each service.
    pub(super) positions: Arc<HashMap<ServiceKey, usize>>,
    /// The positions of the services with `affinity_timeout`, by their VIP and the length of the client's prefix.
    pub(super) pinning: Arc<BTreeMap<(IpAddr, u8), Vec<usize>>>,
}

impl Services {
    /// Applies the services of a configuration, whose backends must be in `backends`.
    pub(super) fn set(&mut self, configs: &[Service], seed: FlowSeed, backends: &Backends) {
        // A service that stays keeps its slot tables and their history.
        let mut old: foldhash::HashMap<ServiceKey, Arc<ServicePlan>> =
            self.plans.drain(..).map(|plan| (plan.config.key(), plan)).collect();
        for config in configs {
            let excluded = excluded_ports(config, configs);
            self.plans.push(match old.remove(&config.key()) {
                Some(plan) if plan.config == *config && plan.excluded == excluded => plan,
                Some(mut plan) => {
                    Arc::make_mut(&mut plan).reconfigure(config.clone(), excluded, backends);
                    plan
                }
                None => Arc::new(ServicePlan::new(config.clone(), seed, excluded, backends)),
            });
        }
        self.indexes = Arc::new(configs.iter().map(|config| (config.key(), config.last_port)).collect());
        self.backends = Arc::new(configs.iter().flat_map(Service::destinations).collect());
        self.positions = Arc::new(configs.iter().map(|config| config.key()).zip(0..).collect());
        let mut pinning = BTreeMap::<_, Vec<usize>>::new();
        for (index, config) in configs.iter().enumerate() {
            if let Some((key, prefix)) = config.slot_space() {
                pinning.entry((key.address, prefix)).or_default().push(index);
            }
        }
        self.pinning = Arc::new(pinning);
    }

    /// The services that `select` accepts.
    pub(super) fn selected_mut(
        &mut self,
        select: impl Fn(&ServicePlan) -> bool,
    ) -> impl Iterator<Item = &mut ServicePlan> {
        self.plans.iter_mut().filter(move |plan| select(plan)).map(Arc::make_mut)
    }

    pub(super) fn get(&self, index: usize) -> Option<&ServicePlan> {
        self.plans.get(index).map(Arc::as_ref)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &ServicePlan> {
        self.plans.iter().map(Arc::as_ref)
    }

    pub(super) fn get_mut(&mut self, index: usize) -> Option<&mut ServicePlan> {
        self.plans.get_mut(index).map(Arc::make_mut)
    }

    /// The service of a flow, and its position in the service list.
    pub(super) fn of(&self, key: &FlowKey) -> Option<(usize, &ServicePlan)> {
        let index = self.indexes.of_flow(key)?;
        Some((index, self.plans.get(index)?))
    }

    /// Whether any service has this backend.
    pub(super) fn have(&self, id: &BackendId) -> bool {
        self.backends.contains(id)
    }

    /// The backend indexes that any current or previous slot table uses.
    pub(super) fn backend_indexes_in_use(&self) -> HashSet<BackendIndex> {
        let previous = |plan: &ServicePlan| {
            let slots = plan
                .previous_slots
                .iter()
                .map(|(slots, _)| slots)
                .chain(&plan.lost_slots)
                .chain(plan.frozen_slots());
            slots.map(Arc::clone).collect::<Vec<_>>()
        };
        let slots =
            self.plans.iter().flat_map(|plan| previous(plan).into_iter().chain([Arc::clone(&plan.slots)]));
        slots.flat_map(|slots| slots.backends().to_vec()).collect()
    }

    /// Sets the backends for new flows at every site. See
    /// [`Planner::set_usable_by_site`](super::Planner::set_usable_by_site).
    pub(super) fn set_usable_by_site(
        &mut self,
        usable: &[Vec<Vec<RankedBackend>>],
        rankings: &mut Rankings,
        now: Instant,
    ) {
        // TCP only: after the loss of a site, an unknown datagram more likely starts a flow of a local client, and the
        // lost site's backends may be unreachable.
        let plans = self.plans.iter_mut().enumerate();
        for (index, plan) in plans.filter(|(_, plan)| plan.config.protocol == TCP) {
            let lists = usable.iter().map(|of_site| of_site.get(index).map_or(&[][..], Vec::as_slice));
            let ranked = lists.map(|list| Candidates::new(plan.seed, &plan.config, list).rank(rankings));
            let ranked: Vec<_> = ranked.collect();
            if plan.preferences.latest() != ranked {
                Arc::make_mut(plan).preferences.push(now, ranked);
            }
        }
    }

    /// The rankings by which the sites pick backends now.
    pub(super) fn site_rankings(&self) -> Vec<Arc<BackendRanking>> {
        let latest = self.plans.iter().flat_map(|plan| plan.preferences.latest());
        latest.map(|of_site| Arc::clone(&of_site.ranking)).collect()
    }

    /// Detects the loss of a remote site, whose last owners are suspected, gone or restarted without their flows. See
    /// [`Planner::note_lost_site`](super::Planner::note_lost_site).
    pub(super) fn lose_site(&mut self, site: u8, backends: &Backends) {
        let Some((last_contact, _)) = self.last_contact else { return };
        for plan in self.selected_mut(|_| true) {
            plan.lose_site(site, last_contact, backends);
        }
    }

    /// Drops the lost site's slot tables. They apply only while its loss is the latest one.
    fn forget_lost_site(&mut self) {
        self.selected_mut(|plan| plan.lost_slots.is_some()).for_each(|plan| plan.lost_slots = None);
    }

    /// Notes that members are suspected or lost. See [`Planner::note_missing`](super::Planner::note_missing).
    pub(super) fn note_missing(&mut self, now: Instant, newly: bool, agreed: Option<Instant>) {
        let last_contact = match self.last_contact {
            Some((at, _)) if !newly => at,
            _ => {
                self.forget_lost_site();
                // The member was last reachable shortly before its suspicion. If it has gossiped our backend lists, it
                // had them from `agreed` on, so no earlier table applies.
                agreed.max(now.checked_sub(SUSPICION_DELAY)).unwrap_or(now)
            }
        };
        self.last_contact = Some((last_contact, now + REMAPPED));
    }

    /// See [`Planner::freeze_slots`](super::Planner::freeze_slots).
    pub(super) fn freeze_slots(&mut self, now: Instant) {
        let Some((last_contact, _)) = self.last_contact else { return };
        self.selected_mut(|_| true).for_each(|plan| plan.freeze(last_contact, now));
    }

    /// See [`Planner::set_flooded`](super::Planner::set_flooded).
    pub(super) fn set_flooded(&mut self, is_flooded: bool) -> bool {
        std::mem::replace(&mut self.is_flooded, is_flooded) != is_flooded
            && self.plans.iter().any(|plan| plan.frozen_slots().is_some())
    }

    /// Expires remapped hash slots, previous slot tables and the newness of a suspicion. See
    /// [`Planner::expire`](super::Planner::expire).
    pub(super) fn expire(&mut self, now: Instant) -> bool {
        let mut changed = self.last_contact.take_if(|(_, until)| *until <= now).is_some();
        if changed {
            self.forget_lost_site();
        }
        // An earlier table stays while a missing member may have used it, or a member that is not suspected yet.
        let counts_from = self.last_contact.map(|(at, _)| at);
        let counts =
            |until: Instant| until + SUSPICION_DELAY > now || counts_from.is_some_and(|from| until > from);
        for plan in self.selected_mut(ServicePlan::has_history) {
            plan.previous_slots.retain(|(_, until)| counts(*until));
            plan.preferences.expire(counts);
            changed |=
                plan.frozen_slots().is_some() & plan.frozen.take_if(|frozen| frozen.until <= now).is_some();
            // Slots that differ from the frozen table stay remapped for as long as that table applies.
            let differs_from_frozen = plan.frozen_slots().is_some();
            changed |=
                plan.remapped.take_if(|remapped| remapped.until <= now && !differs_from_frozen).is_some();
        }
        changed
    }

    /// The services in the forwarder's format. `suspects` has the addresses of the suspected members.
    pub(super) fn to_plan(
        &self,
        backends: &Backends,
        replicate_syn: bool,
        suspects: &[IpAddr],
    ) -> Vec<PlanService> {
        self.plans.iter().map(|plan| plan.to_plan(self, backends, replicate_syn, suspects)).collect()
    }
}

/// How long the service's dormant records are kept. A UDP flow has no connection that could outlast its timeout.
pub(super) fn dormancy(service: &Service) -> Duration {
    if service.protocol == TCP { service.settings.dormant } else { Duration::ZERO }
}
