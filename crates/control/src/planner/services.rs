//! The services of a forwarding plan, with their current and previous slot tables (hash slot to backend).

use std::collections::{HashMap, HashSet, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_flow::backend_slots::RankedBackend;
use phalanx_flow::{BackendId, BackendIndex, BackendList, FlowKey, FlowSeed};
use phalanx_forwarder::plan::{BackendRanking, Rankings};
use phalanx_forwarder::{PlanService, SlotSet, Slots};

use super::backend_indexes::Backends;
use super::site_backend_history::Preferences;
use super::{REMAPPED, service_key};

/// Time between the last contact with a member and its suspicion. The member may have missed backend changes made
/// within this time.
const SUSPICION_DELAY: Duration = Duration::from_secs(1);

/// Maximum number of previous slot tables (hash slot to backend) per service.
const MAX_PREVIOUS_SLOTS: usize = 8;

/// A configured service: its address, backends and flow timeouts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Service {
    /// The VIP.
    pub address: IpAddr,
    /// The service's port.
    pub port: u16,
    /// IP protocol number: 6 or 17.
    pub protocol: u8,
    /// All its backends, including those that take no new flows.
    pub backends: Vec<BackendId>,
    /// A flow that no owner or backup has seen for this long is idle.
    pub idle: Duration,
    /// How long a closing flow is kept after its last packet.
    pub linger: Duration,
    /// How long a reset flow is kept after its last packet.
    pub reset_linger: Duration,
    /// How long a half-open flow is kept after its last packet.
    pub half_open: Duration,
    /// Fragment the outer packet if it exceeds the path MTU to the backend.
    pub fragment: bool,
    /// Replicate a connection at its first packet. This is needed if members pick different backends, because the
    /// backup would pick another one if the owner were lost before the second packet.
    pub replicate_syn: bool,
}

/// A service's VIP, port and protocol, in the format of a flow key.
pub(super) type ServiceName = ([u8; 16], [u8; 2], u8);

/// The service of a flow.
pub(super) const fn name_of(key: &FlowKey) -> ServiceName {
    (key.destination, key.destination_port, key.protocol)
}

impl Service {
    /// The VIP, port and protocol that identify the service.
    pub(super) fn name(&self) -> ServiceName {
        (phalanx_flow::key::octets(self.address).0, self.port.to_be_bytes(), self.protocol)
    }
}

/// The planner's state for one service.
#[derive(Clone)]
pub(super) struct ServicePlan {
    pub(super) config: Service,
    key: [u64; 2],
    /// The backends that `slots` was built from.
    usable: Vec<RankedBackend>,
    pub(super) slots: Arc<Slots>,
    /// Previous values of `slots` and when each was replaced, oldest first. They are kept while a lost member may have
    /// used them.
    previous_slots: VecDeque<(Arc<Slots>, Instant)>,
    preferences: Preferences,
    /// The slot table (hash slot to backend) that the lost site used.
    lost_slots: Option<Arc<Slots>>,
    remapped: Option<Remapped>,
    pub(super) failed: Vec<BackendId>,
    /// Backends that flows still use but the configuration lacks.
    pub(super) removed_backends: Vec<BackendId>,
}

/// The hash slots whose backend changed recently.
#[derive(Clone)]
struct Remapped {
    between: VecDeque<Arc<Slots>>,
    set: Arc<SlotSet>,
    until: Instant,
}

impl ServicePlan {
    fn new(config: Service, seed: FlowSeed) -> Self {
        let key = service_key(seed, config.address, config.port, config.protocol);
        Self {
            config,
            key,
            usable: Vec::new(),
            slots: Arc::new(Slots::new(BackendList::new(key, &[]), |_| BackendIndex::NONE)),
            previous_slots: VecDeque::new(),
            preferences: Preferences::default(),
            lost_slots: None,
            remapped: None,
            failed: Vec::new(),
            removed_backends: Vec::new(),
        }
    }

    /// Builds the slot table (hash slot to backend) that the lost site `site` used at `last_contact`.
    fn lose_site(&mut self, site: u8, last_contact: Instant, backends: &Backends) {
        let ranking = self.preferences.at(last_contact, site);
        let ranking = ranking.filter(|ranking| !Arc::ptr_eq(ranking, self.slots.ranking()));
        self.lost_slots = ranking.map(|ranking| slots_of(Arc::clone(ranking), backends));
    }

    /// The hash slots that would change with these backends, or `None` if they are the current ones.
    pub(super) fn changes_to(
        &self,
        usable: &[RankedBackend],
        backends: &Backends,
        rankings: &Rankings,
    ) -> Option<SlotSet> {
        (self.usable != usable).then(|| {
            let new = || Arc::new(BackendRanking::new(BackendList::new(self.key, usable)));
            let slots = slots_of(rankings.find(self.key, usable).unwrap_or_else(new), backends);
            SlotSet::differing([Arc::clone(&self.slots), slots])
        })
    }

    pub(super) fn set_usable(
        &mut self,
        usable: &[RankedBackend],
        backends: &Backends,
        rankings: &mut Rankings,
        now: Instant,
    ) {
        if self.usable == usable {
            return;
        }
        self.usable = usable.to_vec();
        let slots = slots_of(rankings.find_or_create(self.key, usable), backends);
        let previous = std::mem::replace(&mut self.slots, Arc::clone(&slots));
        let mut between = match self.remapped.take() {
            Some(still) if still.until > now => still.between,
            _ => VecDeque::from([Arc::clone(&previous)]),
        };
        between.push_back(slots);
        if between.len() > MAX_PREVIOUS_SLOTS {
            between.pop_front();
        }
        let set = Arc::new(SlotSet::differing(between.iter().cloned()));
        self.remapped = Some(Remapped { between, set, until: now + REMAPPED });
        // A slot table without backends forwarded no flow.
        if !previous.is_empty() {
            self.previous_slots.push_back((previous, now));
        }
        if self.previous_slots.len() > MAX_PREVIOUS_SLOTS {
            self.previous_slots.pop_front();
        }
    }

    /// The slot table (hash slot to backend) at `time`, if it has been replaced since.
    fn slots_at(&self, time: Instant) -> Option<&Arc<Slots>> {
        self.previous_slots.iter().find(|(_, until)| *until > time).map(|(slots, _)| slots)
    }

    /// The service in the forwarder's format. `last_contact` is when a missing member was last reachable.
    fn to_plan(
        &self,
        backends: &Backends,
        last_contact: Option<Instant>,
        replicate_syn: bool,
    ) -> PlanService {
        let config = &self.config;
        PlanService {
            address: config.address,
            port: config.port,
            protocol: config.protocol,
            slots: Arc::clone(&self.slots),
            earlier: self.lost_slots.as_ref().or_else(|| self.slots_at(last_contact?)).map(Arc::clone),
            remapped: self.remapped.as_ref().map(|remapped| Arc::clone(&remapped.set)),
            failed: self
                .failed
                .iter()
                .chain(&self.removed_backends)
                .filter_map(|id| backends.index(id))
                .collect(),
            idle: config.idle,
            linger: config.linger,
            reset_linger: config.reset_linger,
            half_open: config.half_open,
            replicate_syn: replicate_syn || config.replicate_syn,
            fragment: config.fragment,
        }
    }
}

/// The slot table (hash slot to backend) of a ranking.
fn slots_of(ranking: Arc<BackendRanking>, backends: &Backends) -> Arc<Slots> {
    Arc::new(Slots::of(ranking, |id| backends.index(id).unwrap_or(BackendIndex::NONE)))
}

/// All services, in the order of the configuration.
#[derive(Clone, Default)]
pub(super) struct Services {
    plans: Vec<ServicePlan>,
    indexes: HashMap<ServiceName, usize>,
    /// The backends of all services, including those that take no new flows.
    backends: HashSet<BackendId>,
    /// The time when the latest suspected or lost member was last reachable, and the time when that expires.
    last_contact: Option<(Instant, Instant)>,
}

impl Services {
    /// Applies the services of a configuration.
    pub(super) fn set(&mut self, configs: &[Service], seed: FlowSeed) {
        let old = std::mem::take(&mut self.plans);
        let mut old: HashMap<ServiceName, ServicePlan> =
            old.into_iter().map(|plan| (plan.config.name(), plan)).collect();
        self.plans = configs
            .iter()
            .map(|config| match old.remove(&config.name()) {
                Some(plan) => ServicePlan { config: config.clone(), ..plan },
                None => ServicePlan::new(config.clone(), seed),
            })
            .collect();
        self.indexes = configs.iter().enumerate().map(|(index, config)| (config.name(), index)).collect();
        self.backends = configs.iter().flat_map(|config| config.backends.iter().copied()).collect();
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &ServicePlan> {
        self.plans.iter()
    }

    pub(super) fn get(&self, index: usize) -> Option<&ServicePlan> {
        self.plans.get(index)
    }

    pub(super) fn get_mut(&mut self, index: usize) -> Option<&mut ServicePlan> {
        self.plans.get_mut(index)
    }

    /// The position of the service `name` in the service list.
    pub(super) fn position(&self, name: &ServiceName) -> Option<usize> {
        self.indexes.get(name).copied()
    }

    /// Whether any service has this backend.
    pub(super) fn have(&self, id: &BackendId) -> bool {
        self.backends.contains(id)
    }

    /// The backend indexes that any current or previous slot table uses.
    pub(super) fn positions(&self) -> HashSet<BackendIndex> {
        let previous = |plan: &ServicePlan| {
            let slots = plan.previous_slots.iter().map(|(slots, _)| slots).chain(&plan.lost_slots);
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
        for (index, plan) in plans.filter(|(_, plan)| plan.config.protocol == phalanx_flow::key::TCP) {
            let lists = usable.iter().map(|of_site| of_site.get(index).map_or(&[][..], Vec::as_slice));
            plan.preferences.set(now, lists.map(|list| rankings.find_or_create(plan.key, list)).collect());
        }
    }

    /// The rankings by which the sites pick backends now.
    pub(super) fn site_rankings(&self) -> Vec<Arc<BackendRanking>> {
        self.plans.iter().flat_map(|plan| plan.preferences.latest()).cloned().collect()
    }

    /// Detects the loss of a remote site, whose last owners are suspected, gone or restarted without their flows. See
    /// [`Planner::note_lost_site`](super::Planner::note_lost_site).
    pub(super) fn lose_site(&mut self, site: u8, backends: &Backends) {
        let Some((last_contact, _)) = self.last_contact else { return };
        for plan in &mut self.plans {
            plan.lose_site(site, last_contact, backends);
        }
    }

    /// Drops the lost site's slot tables. They apply only while its loss is the latest one.
    fn forget_lost_site(&mut self) {
        self.plans.iter_mut().for_each(|plan| plan.lost_slots = None);
    }

    /// Notes that members are suspected or lost. See [`Planner::note_missing`](super::Planner::note_missing).
    pub(super) fn note_missing(&mut self, now: Instant, newly: bool, agreed: Option<Instant>) {
        let last_contact = match self.last_contact {
            Some((at, _)) if !newly => at,
            _ => {
                self.forget_lost_site();
                agreed.max(now.checked_sub(SUSPICION_DELAY)).unwrap_or(now)
            }
        };
        self.last_contact = Some((last_contact, now + REMAPPED));
    }

    /// Expires remapped hash slots, previous slot tables and the newness of a suspicion. See
    /// [`Planner::expire`](super::Planner::expire).
    pub(super) fn expire(&mut self, now: Instant) -> bool {
        let mut changed = self.last_contact.take_if(|(_, until)| *until <= now).is_some();
        if changed {
            self.forget_lost_site();
        }
        let counts_from = self.last_contact.map(|(at, _)| at);
        let counts =
            |until: Instant| until + SUSPICION_DELAY > now || counts_from.is_some_and(|from| until > from);
        for plan in &mut self.plans {
            plan.previous_slots.retain(|(_, until)| counts(*until));
            plan.preferences.expire(counts);
            changed |= plan.remapped.take_if(|remapped| remapped.until <= now).is_some();
        }
        changed
    }

    /// The services in the forwarder's format.
    pub(super) fn to_plan(&self, backends: &Backends, replicate_syn: bool) -> Vec<PlanService> {
        let last_contact = self.last_contact.map(|(at, _)| at);
        self.plans.iter().map(|plan| plan.to_plan(backends, last_contact, replicate_syn)).collect()
    }
}
