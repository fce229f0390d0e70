//! A snapshot of everything that the decision reads for one flow. The daemon uses it for `phalanx explain`.

use std::cmp::Ordering;
use std::sync::Arc;

use phalanx_flow::decide::{Admission, Began, Choice, Local, ServiceMatch, Tables};
use phalanx_flow::member::Liveness;
use phalanx_flow::{BackendIndex, FlowEntry, FlowKey, MemberId, MemberSlot, Row};

use super::{CompiledPlan, Engine};

/// The forwarder's tables at one moment, as far as they concern one flow. It has no fragment state, because the caller
/// knows the ports.
#[derive(Clone, Debug)]
pub struct FlowSnapshot {
    /// The forwarding plan in force.
    pub plan: Arc<CompiledPlan>,
    /// Whether the member's lease (its right to act as an owner) is valid.
    pub leased: bool,
    /// Whether the member may decide without a lease where no other member can (rule 10).
    pub in_lease_grace: bool,
    /// The forwarder's clock.
    pub now_ms: u64,
    /// The flow's entry in the flow table. Its backend is an index into `plan`.
    pub flow: Option<FlowEntry>,
    /// The flow's entry in the flow cache.
    pub cached: Option<FlowEntry>,
    /// The next pick of the flow's service, or [`BackendIndex::NONE`].
    pub pick: BackendIndex,
}

impl Tables for FlowSnapshot {
    fn local(&self) -> Local {
        let plan = &self.plan.plan;
        Local {
            slot: plan.local,
            leased: self.leased,
            site: plan.site,
            seed: plan.seed,
            now_ms: self.now_ms,
            uses_cache_fill: plan.handoff.uses_cache_fill,
        }
    }

    fn has_new_suspect(&self) -> bool {
        self.plan.plan.has_new_suspect
    }

    fn is_settled(&self) -> bool {
        self.plan.plan.is_settled
    }

    fn in_lease_grace(&self) -> bool {
        self.in_lease_grace
    }

    fn service(&self, key: &FlowKey) -> ServiceMatch {
        self.plan.match_service(key, self.plan.find_service(key))
    }

    fn row_of(&self, key: &FlowKey, hash: u64, site: u8) -> u32 {
        self.plan.row_of(key, hash, site)
    }

    fn row(&self, row: u32) -> Row {
        self.plan.row(row)
    }

    fn previous_row(&self, row: u32) -> Option<Row> {
        self.plan.previous_row(row)
    }

    fn liveness(&self, slot: MemberSlot) -> Liveness {
        self.plan.liveness(slot)
    }

    fn slot_of(&self, id: MemberId) -> MemberSlot {
        self.plan.slot_of(id)
    }

    fn flow(&self, _: &FlowKey) -> Option<FlowEntry> {
        self.flow
    }

    fn cached(&self, _: &FlowKey) -> Option<FlowEntry> {
        self.cached
    }

    fn admission(&self, service: u32, backend: BackendIndex) -> Admission {
        self.plan.admission(service, backend)
    }

    fn is_evicted(&self, service: u32, backend: BackendIndex) -> bool {
        self.plan.is_evicted(service, backend)
    }

    fn hashed_choice(&self, service: u32, slot: u16, began: Began) -> Choice {
        self.plan.hashed_choice(service, slot, began)
    }

    fn take_pick(&self, _: u32) -> BackendIndex {
        self.pick
    }

    fn fragment_ports(&self, _: &FlowKey) -> Option<[[u8; 2]; 2]> {
        None
    }

    /// A hypothetical decision never reports a creation time, so any value will do.
    fn timestamp(&self) -> u64 {
        0
    }

    fn name_of(&self, backend: BackendIndex) -> u32 {
        self.plan.name_of(backend)
    }

    fn backend_by_name(&self, name: u32) -> BackendIndex {
        self.plan.backend_by_name(name)
    }

    fn compare(&self, one: BackendIndex, other: BackendIndex) -> Ordering {
        self.plan.compare(one, other)
    }
}

impl Engine {
    /// A snapshot of everything that `phalanx_flow::decide()` reads for this flow, so that the daemon can predict a
    /// decision without a packet. See [`crate::Forwarder::read`].
    pub fn snapshot(&self, key: &FlowKey) -> FlowSnapshot {
        let hash = self.hash(key);
        let shard = self.table.shard(hash);
        let plan = self.plan();
        FlowSnapshot {
            pick: plan.service_index(key).map_or(BackendIndex::NONE, |service| plan.picks.peek(service)),
            plan,
            leased: self.is_leased(),
            in_lease_grace: self.in_lease_grace(),
            now_ms: self.now_ms(),
            flow: shard.get(hash, key).copied(),
            cached: shard.cache.peek(key).copied(),
        }
    }
}
