//! Read-only queries: the backends that flows refer to, and a snapshot of the inputs for one flow's decision.

use std::collections::HashSet;

use phalanx_flow::{BackendId, BackendIndex, FlowEntry, FlowKey};
use phalanx_forwarder::engine::FlowSnapshot;

use crate::maps::flows::tables::AnyFlows as _;
use crate::maps::now_ms;
use crate::maps::syscalls::Map;
use crate::{XdpForwarder, read};

impl XdpForwarder {
    /// The backends that the flow table or the flow cache refers to. See
    /// [`phalanx_forwarder::FlowTable::referenced_backends`].
    pub(crate) fn backends_in_entries(&self) -> HashSet<BackendId> {
        let mut named = HashSet::new();
        for (_, table) in self.maps.tables() {
            if let Err(error) = table.each(&mut |_, entry| named.extend([entry.backend])) {
                tracing::error!(%error, "cannot read the flow table");
                // The flow table's contents are unknown, so any backend may be in use.
                return read(&self.names).all().iter().copied().collect();
            }
        }
        let names = read(&self.names);
        named.into_iter().filter_map(|index| names.name(index)).collect()
    }

    /// A snapshot of everything that `phalanx_flow::decide()` reads for this flow, so that the daemon can predict a
    /// decision without a packet. See [`phalanx_forwarder::Forwarder::read`].
    pub(crate) fn snapshot(&self, key: &FlowKey) -> FlowSnapshot {
        let plan = self.engine.plan();
        let pick = plan.service_index(key).and_then(|service| self.read_picks(service)?.first().copied());
        let names = read(&self.names);
        // The kernel's backend indexes differ from the forwarding plan's.
        let index_in_plan = |number: BackendIndex| {
            names.name(number).and_then(|name| plan.backend_index(&name)).unwrap_or(BackendIndex::NONE)
        };
        let by_plan = |entry: FlowEntry| FlowEntry { backend: index_in_plan(entry.backend), ..entry };
        let now_ms = now_ms();
        let lasts =
            |term: &Map<u32, u64>| term.get(&0).ok().flatten().is_some_and(|until_ms| now_ms < until_ms);
        FlowSnapshot {
            leased: lasts(&self.maps.lease),
            in_lease_grace: lasts(&self.maps.lease_grace),
            now_ms,
            flow: self.maps.entry(key).map(|(entry, _)| by_plan(entry)),
            cached: self.maps.cache.get(key).ok().flatten().map(by_plan),
            pick: pick.map_or(BackendIndex::NONE, index_in_plan),
            plan,
        }
    }
}
