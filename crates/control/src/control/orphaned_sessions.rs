//! Resets the sockets of a server that was unreachable when its connections were reset.
//!
//! Such a server keeps the sessions and their locks. With source NAT, the owner remembers each connection, and probes the server
//! when it returns. An open socket answers with an ACK (RFC 5961 §4.2), which has no record, and so gets a RST.

use std::collections::{HashMap, HashSet};

use phalanx_flow::source_nat::probe_sequence;
use phalanx_flow::{BackendId, FlowKey, FlowState, Record};
use phalanx_forwarder::ServiceKey;

use super::pick_lists::owner;
use super::reset_probes::BURST;
use super::scans::Context;

/// The most connections that a member remembers. That is several times the sessions that a database admits.
const MAX_REMEMBERED: usize = 65_536;

#[derive(Debug, Default)]
pub(super) struct OrphanedSessions {
    /// The servers that do not reply, each with its connections that were reset meanwhile.
    unreachable: HashMap<(ServiceKey, BackendId), HashMap<FlowKey, Record>>,
    /// The connections of the servers that have returned. The last one is next.
    due: Vec<Record>,
}

impl OrphanedSessions {
    /// Replaces the servers that do not reply.
    pub(super) fn set_unreachable(&mut self, servers: &HashSet<(ServiceKey, BackendId)>) {
        let returned = self.unreachable.extract_if(|server, _| !servers.contains(server));
        self.due.extend(returned.flat_map(|(_, records)| records.into_values()));
        self.due.sort_unstable_by_key(|record| record.key);
        for server in servers {
            self.unreachable.entry(*server).or_default();
        }
    }

    /// Remembers those of the `records` whose server misses their reset.
    pub(super) fn handle_slice(&mut self, context: &Context<'_>, records: &[Record]) {
        if self.unreachable.is_empty() {
            return;
        }
        let mut count: usize = self.unreachable.values().map(HashMap::len).sum();
        // A client that was sending has been reset before the search began.
        let may_be_open =
            |record: &&Record| record.state != FlowState::HalfOpen && context.planner.is_reset(record);
        for record in records.iter().filter(may_be_open) {
            if count < MAX_REMEMBERED
                && let Some(service) = context.planner.service_of(&record.key)
                && let Some(known) = self.unreachable.get_mut(&(service.key(), record.backend))
                && owner(&*context.planner.rows.current(), record) == Some(context.settings.local)
            {
                count += usize::from(known.insert(record.key, *record).is_none());
            }
        }
    }

    /// Probes some of the connections whose servers have returned.
    pub(super) fn probe(&mut self, context: &Context<'_>) {
        let first = self.due.len().saturating_sub(BURST as usize);
        for record in self.due.drain(first..) {
            // A connection whose client has answered no probe was not reset, and may continue.
            let is_open = |current: Record| {
                current.created_at == record.created_at && current.state != FlowState::Reset
            };
            if !context.forwarder.get(&record.key).is_some_and(is_open) {
                // A server that cannot be probed keeps the socket, as it would without this.
                let _ = context
                    .forwarder
                    .probe_server(&record, probe_sequence(context.planner.secret_hash(&record)));
            }
        }
    }

    pub(super) const fn is_due(&self) -> bool {
        !self.due.is_empty()
    }
}
