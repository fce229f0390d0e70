//! A forwarding plan with hash maps for the lookups of the user-space packet path.

use std::cmp::Ordering;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use hashbrown::{HashMap, HashSet};
use phalanx_flow::decide::{Admission, Began, Choice, Service, ServiceMatch};
use phalanx_flow::member::Liveness;
use phalanx_flow::nat::Endpoint;
use phalanx_flow::source_nat::{SourceKey, SourcePool, number_of};
use phalanx_flow::{
    BackendId, BackendIndex, Decision, FlowKey, FlowState, MemberId, MemberSlot, Record, Row, flow_hash,
};

use super::entry::{FLOW_STATES, shortest_lifetimes};
use super::pick_lists::PickLists;
use super::reply_table::ReplyTable;
use super::source_filter::SourceFilter;
use crate::plan::{Plan, PlanBackend, PlanMember, PlanService, source_addresses};
use crate::{InstallError, ServiceKey, ServiceLookup};

/// Address, port and protocol of a service.
pub(super) type ServiceName = ([u8; 16], [u8; 2], u8);

/// A validated forwarding plan with its lookup maps.
#[derive(Debug)]
pub struct CompiledPlan {
    /// The forwarding plan that the lookup maps were built from.
    pub plan: Plan,
    lookup: ServiceLookup,
    /// The services and their source filters, in the order of the plan.
    services: Vec<(Service, Option<Box<SourceFilter>>)>,
    /// [`Plan::addresses`].
    addresses: HashSet<[u8; 16]>,
    pub(super) replies: ReplyTable,
    /// The source addresses, each with the size of its pool.
    pool_sizes: HashMap<[u8; 16], u8>,
    /// The pool of each service.
    pools: Vec<SourcePool>,
    /// They belong to the plan, so that a new plan starts without any.
    pub(super) picks: PickLists,
    local_address: ([u8; 16], u8),
    slots: HashMap<MemberId, MemberSlot>,
    backends: Arc<HashMap<BackendId, BackendIndex>>,
    /// Backends by their short name in hand-offs, built on first use. A name that several backends share maps to
    /// [`BackendIndex::NONE`].
    named: OnceLock<HashMap<u32, BackendIndex>>,
    /// The VIPs for [`Self::asks_firewall_at`].
    asking_vips: OnceLock<HashSet<[u8; 16]>>,
    /// The shortest lifetime of an entry in any service, indexed by [`phalanx_flow::FlowState`].
    shortest_lifetime_ms: [u64; FLOW_STATES],
}

impl CompiledPlan {
    /// Validates a forwarding plan and builds its lookup maps.
    pub fn new(plan: Plan) -> Result<Self, InstallError> {
        Self::replacing(plan, None)
    }

    /// Like [`Self::new`], but shares the map of the backends with `old` if they are the same.
    pub(super) fn replacing(plan: Plan, old: Option<&Self>) -> Result<Self, InstallError> {
        let wrong = |what: &str| Err(InstallError::Inconsistent(what.to_owned()));
        let Some(local) = plan.members.get(usize::from(plan.local.0)) else {
            return wrong("the local member is missing");
        };
        if plan.rows.len() != plan.row_function.row_count() as usize {
            return wrong("the current table's row count does not match the row function");
        }
        if plan.previous.as_ref().is_some_and(|previous| previous.len() != plan.rows.len()) {
            return wrong("the previous and current tables differ in row count");
        }
        let local_address = phalanx_flow::key::octets(local.address);
        let lookup = plan.services.iter().map(|service| (service.key(), service.last_port)).collect();
        let addresses = plan.addresses().map(|address| phalanx_flow::key::octets(address).0).collect();
        let replies = ReplyTable::new(&plan);
        let pools: Vec<SourcePool> = plan.services.iter().map(|service| service.source_pool()).collect();
        let pool_sizes = plan.services.iter().zip(&pools).flat_map(|(service, pool)| {
            source_addresses(service.source).map(|address| (phalanx_flow::key::octets(address).0, pool.size))
        });
        let pool_sizes = pool_sizes.collect();
        let mut services = Vec::with_capacity(plan.services.len());
        let filter_of = SourceFilter::compiler(&plan);
        for (index, service) in (0_u32..).zip(&plan.services) {
            let read = Service {
                index,
                idle_ms: u32::try_from(service.idle.as_millis()).unwrap_or(u32::MAX),
                linger_ms: u32::try_from(service.linger.as_millis()).unwrap_or(u32::MAX),
                replicate_syn: service.replicate_syn,
                evicts: !service.evicted.is_empty(),
                is_stateless: service.is_stateless,
                has_picks: service.has_picks,
                has_source: service.source.is_some(),
                affinity: service.slot_affinity(),
            };
            services.push((read, filter_of(service)));
        }
        drop(filter_of);
        let slots =
            (0_u16..).zip(&plan.members).map(|(slot, member)| (member.id, MemberSlot(slot))).collect();
        let backends = match old {
            Some(old) if old.plan.backends == plan.backends => Arc::clone(&old.backends),
            _ => {
                let used = (0_u32..).zip(&plan.backends).filter(|(_, backend)| !backend.is_vacant());
                let mut backends = HashMap::with_capacity(plan.backends.len());
                backends.extend(used.map(|(index, backend)| (backend.id, BackendIndex(index))));
                Arc::new(backends)
            }
        };
        let shortest_lifetime_ms = shortest_lifetimes(&plan.services);
        let named = OnceLock::new();
        Ok(Self {
            plan,
            lookup,
            services,
            addresses,
            replies,
            pool_sizes,
            pools,
            picks: PickLists::default(),
            local_address,
            slots,
            backends,
            named,
            asking_vips: OnceLock::new(),
            shortest_lifetime_ms,
        })
    }

    /// The address at which this member receives hand-offs (IPv4-mapped for IPv4), and its family.
    pub fn local_address(&self) -> ([u8; 16], u8) {
        self.local_address
    }

    /// The shortest lifetime that any service gives an entry in this state.
    pub const fn shortest_lifetime_ms(&self, state: FlowState) -> u64 {
        self.shortest_lifetime_ms[state as usize]
    }

    /// Whether `address` is a VIP, a gateway or a source address.
    pub fn is_service_address(&self, address: &[u8; 16]) -> bool {
        self.addresses.contains(address)
    }

    /// Whether `address` is the VIP of a service that asks the host's firewall.
    pub fn asks_firewall_at(&self, address: &[u8; 16]) -> bool {
        let asking = || self.plan.services.iter().filter(|service| service.asks_firewall);
        self.asking_vips
            .get_or_init(|| asking().map(|service| phalanx_flow::key::octets(service.address).0).collect())
            .contains(address)
    }

    /// Whether the flow's service has lists of sources that keep its client out.
    pub fn refuses_source(&self, key: &FlowKey) -> bool {
        matches!(self.match_service(key, self.find_service(key)), ServiceMatch::Refused)
    }

    /// The size of the pool that has `address`, or 0 if it is no source address.
    pub fn pool_size(&self, address: &[u8; 16]) -> u8 {
        self.pool_sizes.get(address).copied().unwrap_or(0)
    }

    /// Whether any service has source addresses.
    pub fn has_sources(&self) -> bool {
        !self.pool_sizes.is_empty()
    }

    pub(super) fn source_pool(&self, service: u32) -> SourcePool {
        self.pools.get(service as usize).copied().unwrap_or(SourcePool::NONE)
    }

    /// The source that a packet gets on its way to a backend with source NAT.
    #[inline]
    pub fn source_of(&self, decision: &Decision) -> Option<Endpoint> {
        let row = self.row_of(&decision.key, decision.hash, 0);
        self.source_pool(decision.service).source(row as u16, decision.source)
    }

    /// The source that a record claims, if its backend has source NAT. A record that has just moved to another backend has
    /// none until its SYN is sent again.
    pub fn source_key(&self, record: &Record) -> Option<SourceKey> {
        let backend = record.backend.snat_endpoint().filter(|_| number_of(record.created_at) != 0)?;
        let row = self.row_of(&record.key, flow_hash(self.plan.seed, &record.key), 0);
        Some(SourceKey::new(backend, row as u16, number_of(record.created_at)))
    }

    /// The address and port that a record's backend sees, if it has source NAT.
    pub fn source_socket(&self, record: &Record) -> Option<SocketAddr> {
        record
            .backend
            .snat_endpoint()
            .and_then(|_| self.socket_of_source(&record.key, number_of(record.created_at)))
    }

    /// The address and port of a flow's source with this number, if its service has such a source.
    pub fn socket_of_source(&self, key: &FlowKey, number: u8) -> Option<SocketAddr> {
        let row = self.row_of(key, flow_hash(self.plan.seed, key), 0);
        let Endpoint { address, port } = self.service_of(key)?.source_pool().source(row as u16, number)?;
        Some(SocketAddr::new(phalanx_flow::key::address(address, key.family), u16::from_be_bytes(port)))
    }

    /// A backend's index in the forwarding plan.
    pub fn backend_index(&self, id: &BackendId) -> Option<BackendIndex> {
        self.backends.get(id).copied()
    }

    /// The backend with this short name, as used in hand-offs. [`BackendIndex::NONE`] if there is none, or several.
    pub fn backend_by_name(&self, name: u32) -> BackendIndex {
        let named = self.named.get_or_init(|| {
            let mut named = HashMap::new();
            for (id, index) in self.backends.iter() {
                let place = named.entry(id.short_name());
                place.and_modify(|named| *named = BackendIndex::NONE).or_insert(*index);
            }
            named
        });
        named.get(&name).copied().unwrap_or(BackendIndex::NONE)
    }

    /// A backend's short name for hand-offs, or 0 if another backend has the same one.
    pub fn name_of(&self, index: BackendIndex) -> u32 {
        let name = self.backend(index).map_or(0, |backend| backend.id.short_name());
        if self.backend_by_name(name) == index { name } else { 0 }
    }

    /// Orders two backends in the same way on every member. An unknown backend sorts last.
    pub(super) fn compare(&self, one: BackendIndex, other: BackendIndex) -> Ordering {
        let id = |index| self.backend(index).map(|backend| backend.id);
        match (id(one), id(other)) {
            (Some(one), Some(other)) => one.cmp(&other),
            (None, _) => Ordering::Greater,
            (_, None) => Ordering::Less,
        }
    }

    /// A backend by its index in the forwarding plan.
    pub fn backend(&self, index: BackendIndex) -> Option<&PlanBackend> {
        self.plan.backends.get(index.0 as usize)
    }

    /// A service by its index in the forwarding plan.
    pub fn service(&self, index: u32) -> Option<&PlanService> {
        self.plan.services.get(index as usize)
    }

    /// A member by its slot (index in the forwarding plan's member list).
    pub fn member(&self, slot: MemberSlot) -> Option<&PlanMember> {
        self.plan.members.get(usize::from(slot.0))
    }

    /// The service of a flow.
    pub fn service_of(&self, key: &FlowKey) -> Option<&PlanService> {
        self.plan.services.get(self.lookup.of_flow(key)?)
    }

    /// The index of a flow's service in the forwarding plan.
    pub fn service_index(&self, key: &FlowKey) -> Option<u32> {
        Some(self.services.get(self.lookup.of_flow(key)?)?.0.index)
    }

    /// The NAT service whose backend is the source of `key`, unless the destination is one of its direct clients. This
    /// ignores [`Plan::cluster_addresses`].
    #[inline]
    pub fn nat_service_of(&self, key: &FlowKey) -> Option<ServiceKey> {
        self.replies.service(key)
    }

    /// The position in the plan of a flow's service.
    #[inline]
    pub(super) fn find_service(&self, key: &FlowKey) -> Option<usize> {
        self.lookup.of_flow(key)
    }

    #[inline]
    pub(super) fn row_of(&self, key: &FlowKey, hash: u64, site: u8) -> u32 {
        self.plan.row_function.row_of(key, hash, site)
    }

    // The remaining methods serve the implementations of `phalanx_flow::decide::Tables`.

    /// Completes a service lookup. `found` is the result of [`Self::find_service`] for `key`.
    #[inline]
    pub(super) fn match_service(&self, key: &FlowKey, found: Option<usize>) -> ServiceMatch {
        match found.and_then(|position| self.services.get(position)) {
            Some((_, Some(filter))) if !filter.accepts(key.source) => ServiceMatch::Refused,
            Some((service, _)) => ServiceMatch::Service(*service),
            None if self.is_service_address(&key.destination) => ServiceMatch::AddressOnly,
            None => ServiceMatch::Foreign,
        }
    }

    #[inline]
    pub(super) fn row(&self, row: u32) -> Row {
        self.plan.rows.get(row as usize).copied().unwrap_or(Row::EMPTY)
    }

    #[inline]
    pub(super) fn previous_row(&self, row: u32) -> Option<Row> {
        self.plan.previous.as_ref()?.get(row as usize).copied()
    }

    #[inline]
    pub(super) fn liveness(&self, slot: MemberSlot) -> Liveness {
        self.member(slot).map_or(Liveness::Down, |member| member.liveness)
    }

    pub(super) fn slot_of(&self, id: MemberId) -> MemberSlot {
        self.slots.get(&id).copied().unwrap_or(MemberSlot::NONE)
    }

    pub(super) fn is_evicted(&self, service: u32, backend: BackendIndex) -> bool {
        self.service(service).is_some_and(|service| service.evicted.contains(&backend))
    }

    pub(super) fn admission(&self, service: u32, backend: BackendIndex) -> Admission {
        let closed = self.service(service).map_or(&[][..], |service| &service.closed);
        closed
            .iter()
            .find(|(index, _)| *index == backend)
            .map_or(Admission::Open, |(_, admission)| *admission)
    }

    pub(super) fn hashed_choice(&self, service: u32, slot: u16, began: Began) -> Choice {
        let Some(service) = self.service(service) else {
            return Choice { backend: BackendIndex::NONE, remapped: false };
        };
        let slots = match (began, &service.earlier) {
            (Began::Earlier, Some(earlier)) => earlier,
            _ => &service.slots,
        };
        Choice {
            backend: slots.get(slot),
            remapped: service.remapped.as_ref().is_some_and(|set| set.contains(slot)),
        }
    }
}
