//! The NAT reply table, which maps the source of a backend's reply to its service.
//!
//! A reply may reach any member, so every member needs an entry for as long as any member has a flow that uses it. The
//! table is the union of three lists. If they map one source to different services, the earlier list wins:
//!
//! 1. this member's configured NAT backends;
//! 2. *retained* entries, which are not configured here but which this member's records may use;
//! 3. the first two lists of the other members.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use phalanx_flow::{BackendId, Method, Record, key};
use phalanx_forwarder::{NatReply, ServiceKey};

use super::Service;

/// A retained entry is dropped by the fourth scan in a row that finds no record of it. By then the other members
/// have the list of a member to which the last record has moved, and no earlier slot table picks the backend.
const MAX_MISSED_SCANS: u8 = 3;

/// A backend's address, port and protocol.
type Source = (SocketAddr, u8);

const fn source_of(reply: &NatReply) -> Source {
    (reply.backend, reply.service.protocol)
}

fn entry(backend: &BackendId, service: ServiceKey) -> Option<NatReply> {
    let socket = || SocketAddr::new(backend.ip(), u16::from_be_bytes(backend.port));
    backend.uses(Method::Nat).then(|| NatReply { backend: socket(), service })
}

/// The entry that the replies of a flow need, if its backend is a NAT backend.
pub(crate) fn needed_by(record: &Record) -> Option<NatReply> {
    let flow = &record.key;
    let (address, port) =
        (key::address(flow.destination, flow.family), u16::from_be_bytes(flow.destination_port));
    entry(&record.backend, ServiceKey { address, port, protocol: flow.protocol })
}

/// The VIPs whose backends are all NAT backends. Another method may need the VIP on this host for a local backend,
/// which must not expose the host's other servers.
pub(super) fn nat_vips<'a>(services: impl Iterator<Item = &'a Service>) -> BTreeSet<IpAddr> {
    let mut vips = BTreeMap::new();
    for service in services.filter(|service| !service.backends.is_empty()) {
        *vips.entry(service.address).or_insert(true) &=
            service.backends.iter().all(|backend| backend.uses(Method::Nat));
    }
    vips.into_iter().filter_map(|(vip, is_nat)| is_nat.then_some(vip)).collect()
}

/// The three lists, and the tables that are derived from them.
#[derive(Clone, Default)]
pub(super) struct NatReplies {
    configured: BTreeMap<Source, NatReply>,
    /// Each entry with the number of scans since one found a record of it.
    retained: BTreeMap<NatReply, u8>,
    of_peers: Vec<NatReply>,
    /// The first two lists, sorted.
    pub(super) own: Arc<[NatReply]>,
    /// All three lists, sorted.
    pub(super) table: Arc<[NatReply]>,
}

impl NatReplies {
    /// Sets the configured entries. Those that are no longer configured are retained.
    pub(super) fn configure(&mut self, services: &[Service]) {
        let entries = services
            .iter()
            .flat_map(|service| service.backends.iter().filter_map(|backend| entry(backend, service.key())));
        let before = std::mem::replace(
            &mut self.configured,
            entries.map(|reply| (source_of(&reply), reply)).collect(),
        );
        self.retain(before.into_values());
    }

    /// Retains these entries as if a scan had just found records of them.
    pub(super) fn retain(&mut self, entries: impl IntoIterator<Item = NatReply>) {
        self.retained.extend(entries.into_iter().map(|reply| (reply, 0)));
        self.retained.retain(|reply, _| self.configured.get(&source_of(reply)) != Some(reply));
        self.update();
    }

    /// Whether the entry is configured or retained.
    pub(super) fn has_own(&self, reply: &NatReply) -> bool {
        self.configured.get(&source_of(reply)) == Some(reply) || self.retained.contains_key(reply)
    }

    /// Applies a complete scan of the flow table, which found records of the entries `used`.
    pub(super) fn finish_scan(&mut self, used: BTreeSet<NatReply>) {
        self.retained.retain(|_, missed| {
            *missed += 1;
            *missed <= MAX_MISSED_SCANS
        });
        self.retain(used);
    }

    pub(super) fn set_of_peers(&mut self, mut entries: Vec<NatReply>) {
        entries.sort_unstable();
        self.of_peers = entries;
        self.update();
    }

    /// Whether any list has an entry that is not configured here.
    pub(super) fn has_unconfigured(&self) -> bool {
        !self.retained.is_empty() || self.table.len() > self.configured.len()
    }

    /// Recomputes `own` and `table` from the three lists. Each keeps its [`Arc`] unless its content has changed,
    /// because callers detect a change by comparing pointers.
    fn update(&mut self) {
        let mut merged = self.configured.clone();
        let mut merge = |list: &mut dyn Iterator<Item = &NatReply>, table: &mut Arc<[NatReply]>| {
            for reply in list {
                merged.entry(source_of(reply)).or_insert(*reply);
            }
            let mut entries: Vec<NatReply> = merged.values().copied().collect();
            entries.sort_unstable();
            if **table != *entries {
                *table = entries.into();
            }
        };
        merge(&mut self.retained.keys(), &mut self.own);
        merge(&mut self.of_peers.iter(), &mut self.table);
    }
}
