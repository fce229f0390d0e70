//! The services of a plan, and which backends their slots have, had and are about to have.

use std::collections::{HashMap, HashSet, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_flow::slots::RankedBackend;
use phalanx_flow::{BackendId, BackendIndex, BackendList, FlowKey, FlowSeed};
use phalanx_forwarder::{PlanService, SlotSet, Slots};

use super::backends::Backends;
use super::preferences::Preferences;
use super::{REMAPPED, service_key};

/// Before a member is suspected it was last heard this long ago, and may not have heard of a change of backends that was made as long before.
const LAST_HEARD: Duration = Duration::from_secs(1);

/// Changes of a service's backends that are remembered, at most.
const MAX_FORMER_SLOTS: usize = 8;

/// A service as the configuration has it: where it is and how its flows age.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Service {
    /// Virtual address.
    pub address: IpAddr,
    /// Port.
    pub port: u16,
    /// IP protocol number: 6 or 17.
    pub protocol: u8,
    /// All its backends, those that take no new flows among them.
    pub backends: Vec<BackendId>,
    /// A flow that no holder has seen for this long is idle.
    pub idle: Duration,
    /// How long a closing flow is kept after its last packet.
    pub linger: Duration,
    /// How long a reset flow is kept after its last packet.
    pub reset_linger: Duration,
    /// How long a half-open flow is kept after its last packet.
    pub half_open: Duration,
    /// Fragment the outer packet where the path to the backend is too narrow.
    pub fragment: bool,
    /// Members differ in what they choose, so a backup is told of a connection at its first packet: else it would choose anew if the owner is lost
    /// before the second.
    pub replicate_syn: bool,
}

/// Address, port and protocol of a service, as they stand in its flows' keys.
pub(super) type ServiceName = ([u8; 16], [u8; 2], u8);

/// The service of a flow.
pub(super) const fn name_of(key: &FlowKey) -> ServiceName {
    (key.destination, key.destination_port, key.protocol)
}

impl Service {
    /// What it is to a client.
    pub(super) fn name(&self) -> ServiceName {
        (phalanx_flow::key::octets(self.address).0, self.port.to_be_bytes(), self.protocol)
    }
}

/// One service.
#[derive(Clone)]
pub(super) struct ServicePlan {
    pub(super) config: Service,
    key: [u64; 2],
    /// What `slots` was made of.
    usable: Vec<RankedBackend>,
    pub(super) slots: Arc<Slots>,
    /// What `slots` was, and until when, oldest first: for as long as a member may have been lost that went by it.
    former_slots: VecDeque<(Arc<Slots>, Instant)>,
    preferences: Preferences,
    /// What `slots` is at the site that was lost.
    lost_slots: Option<Arc<Slots>>,
    remapped: Option<Remapped>,
    pub(super) failed: Vec<BackendId>,
    /// Backends that flows still name and the configuration does not.
    pub(super) left_behind: Vec<BackendId>,
}

/// Slots that have changed not long ago.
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
            former_slots: VecDeque::new(),
            preferences: Preferences::default(),
            lost_slots: None,
            remapped: None,
            failed: Vec::new(),
            left_behind: Vec::new(),
        }
    }

    /// The slots with these backends; `None` if they are its backends.
    pub(super) fn slots_of(&self, usable: &[RankedBackend], backends: &Backends) -> Option<Slots> {
        let index_of = |id: &BackendId| backends.index(id).unwrap_or(BackendIndex::NONE);
        (self.usable != usable).then(|| Slots::new(BackendList::new(self.key, usable), index_of))
    }

    /// The site with this number is lost.
    fn lose_site(&mut self, site: u8, last_heard: Instant, backends: &Backends) {
        // An unknown datagram rather begins a flow of our own clients, and the link to those backends may be what is lost.
        let usable =
            self.preferences.at(last_heard, site).filter(|_| self.config.protocol == phalanx_flow::key::TCP);
        self.lost_slots = usable.and_then(|usable| self.slots_of(usable, backends)).map(Arc::new);
    }

    /// The slots that would change if `slots` followed.
    pub(super) fn changes_to(&self, slots: &Arc<Slots>) -> SlotSet {
        SlotSet::differing([Arc::clone(&self.slots), Arc::clone(slots)])
    }

    pub(super) fn set_usable(&mut self, usable: &[RankedBackend], backends: &Backends, now: Instant) {
        let Some(slots) = self.slots_of(usable, backends) else { return };
        self.usable = usable.to_vec();
        let slots = Arc::new(slots);
        let former = std::mem::replace(&mut self.slots, Arc::clone(&slots));
        let mut between = match self.remapped.take() {
            Some(still) if still.until > now => still.between,
            _ => VecDeque::from([Arc::clone(&former)]),
        };
        between.push_back(slots);
        if between.len() > MAX_FORMER_SLOTS {
            between.pop_front();
        }
        let set = Arc::new(SlotSet::differing(between.iter().cloned()));
        self.remapped = Some(Remapped { between, set, until: now + REMAPPED });
        // A service without backends says nothing.
        if !former.is_empty() {
            self.former_slots.push_back((former, now));
        }
        if self.former_slots.len() > MAX_FORMER_SLOTS {
            self.former_slots.pop_front();
        }
    }

    /// The slots at a time, if they have changed since.
    fn slots_at(&self, time: Instant) -> Option<&Arc<Slots>> {
        self.former_slots.iter().find(|(_, until)| *until > time).map(|(slots, _)| slots)
    }

    /// What forwarders are told of it; `last_heard`: when a member was that is missing.
    fn to_plan(&self, backends: &Backends, last_heard: Option<Instant>, replicate_syn: bool) -> PlanService {
        let config = &self.config;
        PlanService {
            address: config.address,
            port: config.port,
            protocol: config.protocol,
            slots: Arc::clone(&self.slots),
            earlier: self.lost_slots.as_ref().or_else(|| self.slots_at(last_heard?)).map(Arc::clone),
            remapped: self.remapped.as_ref().map(|remapped| Arc::clone(&remapped.set)),
            failed: self.failed.iter().chain(&self.left_behind).filter_map(|id| backends.index(id)).collect(),
            idle: config.idle,
            linger: config.linger,
            reset_linger: config.reset_linger,
            half_open: config.half_open,
            replicate_syn: replicate_syn || config.replicate_syn,
            fragment: config.fragment,
        }
    }
}

/// All services, in the order of the configuration.
#[derive(Clone, Default)]
pub(super) struct Services {
    plans: Vec<ServicePlan>,
    places: HashMap<ServiceName, usize>,
    /// The backends of all, those that take no new flows among them.
    backends: HashSet<BackendId>,
    /// When the member that was suspected or lost last was last heard, and until when that counts.
    last_heard: Option<(Instant, Instant)>,
}

impl Services {
    /// Takes over those of a configuration.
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
        self.places = configs.iter().enumerate().map(|(place, config)| (config.name(), place)).collect();
        self.backends = configs.iter().flat_map(|config| config.backends.iter().copied()).collect();
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &ServicePlan> {
        self.plans.iter()
    }

    pub(super) fn get(&self, place: usize) -> Option<&ServicePlan> {
        self.plans.get(place)
    }

    pub(super) fn get_mut(&mut self, place: usize) -> Option<&mut ServicePlan> {
        self.plans.get_mut(place)
    }

    /// Which of them has this name.
    pub(super) fn position(&self, name: &ServiceName) -> Option<usize> {
        self.places.get(name).copied()
    }

    /// Whether any has this backend.
    pub(super) fn have(&self, id: &BackendId) -> bool {
        self.backends.contains(id)
    }

    /// The positions that the slots of now and of before name.
    pub(super) fn positions(&self) -> HashSet<BackendIndex> {
        let former = |plan: &ServicePlan| {
            let slots = plan.former_slots.iter().map(|(slots, _)| slots).chain(&plan.lost_slots);
            slots.map(Arc::clone).collect::<Vec<_>>()
        };
        let slots =
            self.plans.iter().flat_map(|plan| former(plan).into_iter().chain([Arc::clone(&plan.slots)]));
        slots.flat_map(|slots| slots.backends().to_vec()).collect()
    }

    /// See [`Planner::set_usable_elsewhere`](super::Planner::set_usable_elsewhere).
    pub(super) fn set_usable_elsewhere(&mut self, usable: &[Vec<Vec<RankedBackend>>], now: Instant) {
        for (place, plan) in self.plans.iter_mut().enumerate() {
            let lists = usable.iter().map(|of_site| of_site.get(place).cloned().unwrap_or_default());
            plan.preferences.set(now, lists.collect());
        }
    }

    /// See [`Planner::note_lost_site`](super::Planner::note_lost_site).
    pub(super) fn lose_site(&mut self, site: u8, backends: &Backends) {
        let Some((last_heard, _)) = self.last_heard else { return };
        for plan in &mut self.plans {
            plan.lose_site(site, last_heard, backends);
        }
    }

    /// A site's preference counts for as long as its loss is the last one.
    fn forget_lost_site(&mut self) {
        self.plans.iter_mut().for_each(|plan| plan.lost_slots = None);
    }

    /// See [`Planner::note_missing`](super::Planner::note_missing).
    pub(super) fn note_missing(&mut self, now: Instant, newly: bool, agreed: Option<Instant>) {
        let last_heard = match self.last_heard {
            Some((at, _)) if !newly => at,
            _ => {
                self.forget_lost_site();
                agreed.max(now.checked_sub(LAST_HEARD)).unwrap_or(now)
            }
        };
        self.last_heard = Some((last_heard, now + REMAPPED));
    }

    /// See [`Planner::expire`](super::Planner::expire).
    pub(super) fn expire(&mut self, now: Instant) -> bool {
        let mut changed = self.last_heard.take_if(|(_, until)| *until <= now).is_some();
        if changed {
            self.forget_lost_site();
        }
        let counts_from = self.last_heard.map(|(at, _)| at);
        let counts =
            |until: Instant| until + LAST_HEARD > now || counts_from.is_some_and(|from| until > from);
        for plan in &mut self.plans {
            plan.former_slots.retain(|(_, until)| counts(*until));
            plan.preferences.expire(counts);
            changed |= plan.remapped.take_if(|remapped| remapped.until <= now).is_some();
        }
        changed
    }

    /// What forwarders are told of them.
    pub(super) fn to_plan(&self, backends: &Backends, replicate_syn: bool) -> Vec<PlanService> {
        let last_heard = self.last_heard.map(|(at, _)| at);
        self.plans.iter().map(|plan| plan.to_plan(backends, last_heard, replicate_syn)).collect()
    }
}
