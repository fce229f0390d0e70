//! Macros with which a user-space forwarder implements its traits by delegating to the engine.

/// Implements the [`Forwarder`](crate::Forwarder) methods that a user-space forwarder delegates to its engine.
#[macro_export]
macro_rules! delegate_forwarder {
    ($engine:ident) => {
        fn renew_lease(&self, term: std::time::Duration) {
            self.$engine.renew_lease(term);
        }

        fn set_lease_grace(&self, term: std::time::Duration) {
            self.$engine.set_lease_grace(term);
        }

        fn set_syn_flood_rate(&self, per_second: u32) {
            self.$engine.set_syn_flood_rate(per_second);
        }

        fn set_replicate_after(&self, age: std::time::Duration) {
            self.$engine.set_replicate_after(age);
        }

        fn set_picks(&self, service: u32, picks: &[phalanx_flow::BackendId]) {
            self.$engine.set_picks(service, picks);
        }

        fn picks_left(&self, service: u32) -> Option<usize> {
            self.$engine.picks_left(service)
        }

        fn read(&self, key: &phalanx_flow::FlowKey) -> $crate::engine::FlowSnapshot {
            self.$engine.snapshot(key)
        }

        fn poll_events(&self, events: &mut Vec<phalanx_flow::FlowEvent>, limit: usize) -> bool {
            self.$engine.poll_events(events, limit)
        }

        fn poll_ready(&self, on: $crate::WakeOn, waker: &std::task::Waker) -> std::task::Poll<()> {
            self.$engine.poll_ready(on, waker)
        }

        fn poll_echoes(&self, tokens: &mut Vec<u64>) {
            self.$engine.poll_echoes(tokens);
        }

        fn lost_flows(&self, within: std::time::Duration) -> Vec<phalanx_flow::FlowKey> {
            self.$engine.lost_flows(within)
        }

        fn take_unrouted_replies(&self) -> Vec<phalanx_flow::FlowKey> {
            self.$engine.take_unrouted_replies()
        }

        fn collect_unserved_clients(&self, services: &[$crate::ServiceKey]) {
            self.$engine.collect_unserved_clients(services);
        }

        fn take_unserved_clients(&self) -> Vec<$crate::UnservedClient> {
            self.$engine.take_unserved_clients()
        }

        fn traffic(&self) -> $crate::Totals {
            self.$engine.traffic()
        }
    };
}

/// Implements all methods of [`FlowTable`](crate::FlowTable) by delegating to the forwarding engine.
#[macro_export]
macro_rules! delegate_flow_table {
    ($engine:ident) => {
        fn upsert(&self, records: &[phalanx_flow::Record]) -> Vec<$crate::Upserted> {
            self.$engine.upsert(records)
        }

        fn timestamp(&self) -> u64 {
            self.$engine.timestamp()
        }

        fn follow_timestamp(&self, created_at: u64) {
            self.$engine.follow_timestamp(created_at);
        }

        fn preallocate(&self, records: usize) {
            self.$engine.preallocate(records);
        }

        fn is_preallocated(&self) -> bool {
            self.$engine.is_preallocated()
        }

        fn remove(
            &self,
            key: &phalanx_flow::FlowKey,
            created_at: u64,
            min_idle: std::time::Duration,
        ) -> bool {
            self.$engine.remove(key, created_at, min_idle)
        }

        fn stamp(&self, key: &phalanx_flow::FlowKey, created_at: u64) -> bool {
            self.$engine.stamp(key, created_at)
        }

        fn protect(&self, versions: &[$crate::FlowVersion]) {
            self.$engine.protect(versions);
        }

        fn forget_blocks(&self, keys: &[phalanx_flow::FlowKey]) {
            self.$engine.forget_blocks(keys);
        }

        fn set_stale(&self, keys: &[phalanx_flow::FlowKey], stale: bool) {
            self.$engine.set_stale(keys, stale);
        }

        fn touch(&self, flows: &[(phalanx_flow::FlowKey, u32)]) {
            self.$engine.touch(flows);
        }

        fn upsert_cache(&self, records: &[phalanx_flow::Record]) {
            self.$engine.upsert_cache(records);
        }

        fn fill_cache(&self, fills: &[(phalanx_flow::Record, u16)]) {
            self.$engine.fill_cache(fills);
        }

        fn remove_cache(&self, keys: &[phalanx_flow::FlowKey]) {
            self.$engine.remove_cache(keys);
        }

        fn cached(&self) -> Vec<phalanx_flow::Record> {
            self.$engine.cached()
        }

        fn flush_cache(&self) -> Vec<phalanx_flow::Record> {
            self.$engine.flush_cache()
        }

        fn get(&self, key: &phalanx_flow::FlowKey) -> Option<phalanx_flow::Record> {
            self.$engine.get(key)
        }

        fn visit(&self, rows: &$crate::RowSet, visitor: &mut dyn FnMut(&phalanx_flow::Record)) {
            self.$engine.visit(rows, visitor);
        }

        fn visit_slice(
            &self,
            cursor: $crate::ScanCursor,
            visitor: &mut dyn FnMut(&phalanx_flow::Record),
        ) -> Option<$crate::ScanCursor> {
            self.$engine.visit_slice(cursor, visitor)
        }

        fn half_open(&self) -> Vec<phalanx_flow::Record> {
            self.$engine.half_open()
        }

        fn young(&self) -> Vec<phalanx_flow::Record> {
            self.$engine.young()
        }

        fn release_young(&self, versions: &[$crate::FlowVersion]) -> usize {
            self.$engine.release_young(versions)
        }

        fn excess(&self) -> usize {
            self.$engine.excess()
        }

        fn referenced_backends(&self) -> std::collections::HashSet<phalanx_flow::BackendId> {
            self.$engine.referenced_backends()
        }
    };
}
