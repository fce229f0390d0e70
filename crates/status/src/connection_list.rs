//! Lists the connections of the whole cluster.
//!
//! The responding member sends a [`ConnectionFilter`] to all members. The [`Scanner`] of each filters and limits its own share
//! of the connections, and returns a [`Share`]. The [`Lister`] merges the shares.
//!
//! Every member keeps the first connections in the same order, so the first of the merged shares are the first of the
//! cluster.

use std::collections::BTreeMap;
use std::future::Future;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, Weak};

use ipnet::IpNet;
use phalanx_admin::{
    ConnectionBackend, ConnectionClient, ConnectionQuery, ConnectionService, ConnectionState,
    ConnectionStatus, Connections, Refusal,
};
use phalanx_flow::key::UDP;
use phalanx_flow::{FlowState, MemberId, Record};
use phalanx_forwarder::{BackendKey, ServiceKey};

use crate::lock;
use serde::{Deserialize, Serialize};
use tokio::sync::{OnceCell, Semaphore};

pub use self::flow_times::{Flow, FlowTimes};
pub use self::scanner::{ScanContext, Scanner};
pub use self::top_clients::{Grouping, PrefixTally, top_clients};
use crate::member_reports::{MemberReplies, Wording};
use crate::service_directory::{ServiceDirectory, destination_of};

mod flow_times;
mod scanner;
#[cfg(test)]
mod tests;
mod top_clients;

/// The most selections for which one member asks the cluster at a time. Further requests wait.
const MAX_LISTINGS: usize = 4;

const WORDING: Wording = Wording {
    subject: "connections",
    covered: "its backups list those that were replicated",
    hidden: "some of its connections are not included",
    moving: "some may be missing or counted twice",
};

/// The filters and the limit of a [`ConnectionQuery`]. The order of the fields is the wire format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConnectionFilter {
    service: Option<ServiceKey>,
    backend: Option<BackendKey>,
    client: Option<IpNet>,
    states: Vec<ConnectionState>,
    owner: Option<u32>,
    limit: u32,
    /// With source NAT, the address and port that the backend sees. It travels beside the selection.
    #[serde(skip)]
    pub source: Option<SocketAddr>,
    /// The service that a member lists in place of `service`, because it is its own site's.
    #[serde(skip)]
    pub service_by_member: BTreeMap<MemberId, ServiceKey>,
}

/// The matching connections that one member reports. The order of the fields is the wire format, and readers ignore
/// appended ones.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Share {
    /// The duration of the scan.
    age_ms: u64,
    /// See [`ScanContext::settled_view`].
    settled_view: Option<u64>,
    /// The number of matching connections, including those beyond the limit.
    matched: u64,
    first: Vec<(Identity, Details)>,
}

/// Identifies a connection. Lists are sorted by it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Identity {
    client: SocketAddr,
    /// The VIP, protocol and port to which the client connected. The port may be any of its service's.
    destination: ServiceKey,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Details {
    backend: BackendKey,
    state: ConnectionState,
    idle_ms: u32,
    holders: [Option<u32>; 3],
    /// See [`Share::sources`].
    #[serde(skip)]
    source: Option<SocketAddr>,
    /// See [`Share::closed`].
    #[serde(skip)]
    is_closed: bool,
}

impl Share {
    /// Whether each connection has ended by a FIN from both ends. That travels beside the share.
    pub fn closed(&self) -> Vec<bool> {
        self.first.iter().map(|(_, details)| details.is_closed).collect()
    }

    /// Restores [`Self::closed`] of a received share.
    #[must_use]
    pub fn with_closed(mut self, closed: Vec<bool>) -> Self {
        self.first.iter_mut().zip(closed).for_each(|((_, details), is_closed)| details.is_closed = is_closed);
        self
    }

    /// The address and port that each connection's backend sees with source NAT. They travel beside the share.
    pub fn sources(&self) -> Vec<Option<SocketAddr>> {
        self.first.iter().map(|(_, details)| details.source).collect()
    }

    /// Restores the [sources](Self::sources) of a received share.
    #[must_use]
    pub fn with_sources(mut self, sources: Vec<Option<SocketAddr>>) -> Self {
        self.first.iter_mut().zip(sources).for_each(|((_, details), source)| details.source = source);
        self
    }
}

/// The first connections of those that were added, each once.
struct FirstConnections {
    limit: usize,
    entries: BTreeMap<Identity, Details>,
}

/// The result of asking the cluster for one selection, for which several requests may wait.
type Listing = OnceCell<Connections>;

/// Answers the requests for a list of connections. Concurrent requests for the same selection share one listing.
#[derive(Debug)]
pub struct Lister {
    running: Mutex<Vec<(ConnectionFilter, Weak<Listing>)>>,
    permits: Semaphore,
}

/// Converts a flow's state to the admin API's type.
pub const fn connection_state(state: FlowState) -> ConnectionState {
    match state {
        FlowState::HalfOpen => ConnectionState::HalfOpen,
        FlowState::Established => ConnectionState::Established,
        FlowState::Closing => ConnectionState::Closing,
        FlowState::Reset => ConnectionState::Reset,
    }
}

impl ConnectionFilter {
    /// Resolves a query. It is refused if it names a service or a member that does not exist.
    pub fn new(
        query: ConnectionQuery,
        services: &ServiceDirectory,
        is_member: impl FnOnce(MemberId) -> bool,
    ) -> Result<Self, Refusal> {
        let ConnectionQuery { service, backend, client, source, mut states, member, limit } = query;
        let key_of = |name: String| {
            let error = || format!("there is no service {name:?}: `phalanx services` lists them");
            services.named(&name).ok_or_else(|| Refusal::Unknown("service", error()))
        };
        if let Some(id) = member.filter(|id| !is_member(MemberId(*id))) {
            let error = format!("there is no member {id}: `phalanx members` lists them");
            return Err(Refusal::Unknown("member", error));
        }
        // Each record is compared with every entry.
        states.sort_unstable_by_key(|state| *state as u8);
        states.dedup();
        Ok(Self {
            service: service.map(key_of).transpose()?,
            backend,
            client,
            states,
            owner: member,
            limit,
            source,
            service_by_member: BTreeMap::new(),
        })
    }

    /// Returns the selection to send to a member.
    #[must_use]
    pub fn for_member(&self, id: MemberId) -> Self {
        let service = self.service_by_member.get(&id).copied().or(self.service);
        Self { service, service_by_member: BTreeMap::new(), ..self.clone() }
    }

    /// Applies the filters that do not depend on the connection's row.
    fn accepts(
        &self,
        Identity { client, destination }: &Identity,
        record: &Record,
        services: &ServiceDirectory,
    ) -> bool {
        self.service.is_none_or(|wanted| wanted == services.key_at(*destination))
            && self.backend.is_none_or(|wanted| wanted.selects(BackendKey::of(&record.backend)))
            && self.client.is_none_or(|prefix| prefix.contains(&client.ip()))
            && (self.states.is_empty() || self.states.contains(&connection_state(record.state)))
    }
}

impl Identity {
    fn of(record: &Record) -> Self {
        let client = SocketAddr::new(record.key.source_address(), u16::from_be_bytes(record.key.source_port));
        Self { client, destination: destination_of(record) }
    }
}

impl FirstConnections {
    fn new(limit: u32) -> Self {
        Self { limit: limit.min(ConnectionQuery::MAX_LIMIT) as usize, entries: BTreeMap::new() }
    }

    /// Calls `details` only for a connection that is among the first so far.
    fn add(&mut self, identity: Identity, details: impl FnOnce() -> Details) {
        let is_full = self.entries.len() >= self.limit;
        if is_full && self.entries.last_key_value().is_none_or(|(last, _)| *last < identity) {
            return;
        }
        self.entries.entry(identity).or_insert_with(details);
        if self.entries.len() > self.limit {
            self.entries.pop_last();
        }
    }
}

impl Default for Lister {
    fn default() -> Self {
        Self { running: Mutex::default(), permits: Semaphore::new(MAX_LISTINGS) }
    }
}

impl Lister {
    /// Lists the selected connections. `collect` asks the members, and is dropped unused if another request is doing so.
    /// `ask_times` then returns each member's times of the listed flows.
    pub async fn list<F: Future<Output = Vec<Vec<Option<FlowTimes>>>>>(
        &self,
        selection: &ConnectionFilter,
        services: ServiceDirectory,
        collect: impl Future<Output = MemberReplies<Share>>,
        ask_times: impl FnOnce(Vec<Flow>) -> F,
    ) -> Connections {
        let (listing, limit) = (self.listing_of(selection), selection.limit);
        // If the client that runs the listing disconnects, a waiting one takes over.
        let run = || async move {
            let _permit = self.permits.acquire().await;
            let reports = collect.await;
            // Merging can take milliseconds, which would delay `/healthz`.
            let Ok(mut list) = tokio::task::spawn_blocking(move || merge(reports, limit, &services)).await
            else {
                // The runtime is shutting down, and will drop the caller.
                return std::future::pending().await;
            };
            if !list.connections.is_empty() {
                for times in ask_times(flow_times::flows(&list)).await {
                    flow_times::apply(&mut list, times);
                }
            }
            list
        };
        listing.get_or_init(run).await.clone()
    }

    /// Returns the unfinished listing of `selection`, or a new one.
    fn listing_of(&self, selection: &ConnectionFilter) -> Arc<Listing> {
        let mut running = lock(&self.running);
        running.retain(|(_, listing)| listing.upgrade().is_some_and(|listing| !listing.initialized()));
        let same = running.iter().find(|(other, _)| other == selection);
        same.and_then(|(_, listing)| listing.upgrade()).unwrap_or_else(|| {
            let listing = Arc::default();
            running.push((selection.clone(), Arc::downgrade(&listing)));
            listing
        })
    }
}

fn merge(reports: MemberReplies<Share>, limit: u32, services: &ServiceDirectory) -> Connections {
    let coverage = reports.coverage(&WORDING, |share| (share.age_ms, share.settled_view));
    let (mut first, mut matched) = (FirstConnections::new(limit), 0_u64);
    for share in reports.received.into_values() {
        matched = matched.saturating_add(share.matched);
        share.first.into_iter().for_each(|(identity, details)| first.add(identity, || details));
    }
    // Members whose views differ may report the same connection. Below the limit, the list has the exact number.
    if first.entries.len() < first.limit {
        matched = first.entries.len() as u64;
    }
    let status = |(Identity { client, destination }, details): (Identity, Details)| {
        let Details { backend, state, idle_ms, holders: [owner, backup, second_backup], source, is_closed } =
            details;
        let name = services.name_at(destination).map(str::to_owned);
        ConnectionStatus {
            protocol: if destination.protocol == UDP { "udp" } else { "tcp" }.to_owned(),
            client: ConnectionClient { address: client.ip(), port: client.port() },
            service: ConnectionService { name, address: destination.address, port: destination.port },
            backend: ConnectionBackend { address: backend.address, port: backend.port },
            source: source.map(|source| ConnectionClient { address: source.ip(), port: source.port() }),
            state,
            closed: is_closed,
            idle_ms: idle_ms.into(),
            age_ms: None,
            owner: owner.unwrap_or_default(),
            backup,
            second_backup,
        }
    };
    Connections { connections: first.entries.into_iter().map(status).collect(), matched, coverage }
}
