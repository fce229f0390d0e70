//! Connects the list of the cluster's connections to the forwarder and the peers.

use std::net::SocketAddr;
use std::sync::Arc;

use phalanx_admin::{ConnectionQuery, Connections, FlowQuery, Refusal, TopClients, TopQuery};
use phalanx_flow::{FlowKey, MemberId};
use phalanx_forwarder::BackendKey;
use phalanx_status::{
    ConnectionFilter, Flow, FlowTimes, Grouping, Lister, PrefixTally, ScanContext, Scanner, Share,
};

use super::MemberHandle;
use super::services::service_directory;
use crate::daemon::peer_rpc::{self, Responder};

/// Lists the connections of this member and of its peers.
pub(in crate::daemon) struct ConnectionList {
    member: Arc<MemberHandle>,
    scanner: Scanner,
    lister: Lister,
}

impl ConnectionList {
    /// Starts the scanner of this member's flow table.
    pub(super) fn start(member: Arc<MemberHandle>) -> Self {
        let reader = Arc::clone(&member);
        let rows = move || {
            let status = reader.shared.status.load_full();
            let plan = reader.forwarder.read(&FlowKey::NONE).plan;
            let forwarder = Arc::clone(&reader.forwarder);
            ScanContext {
                has_server_fin: Box::new(move |record| {
                    forwarder.read(&record.key).flow.is_some_and(|entry| entry.has_server_fin())
                }),
                settled_view: status.settled_view(),
                services: service_directory(&status),
                holders: Box::new(move |record| status.holders(record)),
                source: Box::new(move |record| plan.source_socket(record)),
            }
        };
        let forwarder = Arc::clone(&member.forwarder);
        let scanner =
            Scanner::start(member.local, move |cursor, visitor| forwarder.visit_slice(cursor, visitor), rows);
        Self { member, scanner, lister: Lister::default() }
    }

    pub(super) async fn list_connections(
        self: Arc<Self>,
        query: ConnectionQuery,
    ) -> Result<Connections, Refusal> {
        let status = self.member.shared.status.load_full();
        let services = service_directory(&status);
        let selection = select(query, &status, &services)?;
        let has_sources = selection.source.is_some()
            || status.all_sites.services.iter().any(|service| service.sources().next().is_some());
        let ask = |id: MemberId, absent: Vec<MemberId>| {
            let list = Arc::clone(&self);
            let selection = selection.for_member(id);
            async move {
                if id == list.member.local {
                    list.scanner.share(selection, absent).await
                } else if has_sources {
                    let (absent, wanted) = (absent.iter().map(|id| id.0).collect(), selection.source);
                    let request = peer_rpc::SourcedConnections(absent, selection, wanted);
                    let reply = list.member.ask_peer(id, request, Scanner::TIMEOUT).await?;
                    reply.map(|(sources, share, closed)| share.with_sources(sources).with_closed(closed))
                } else {
                    let request = peer_rpc::Connections(absent.iter().map(|id| id.0).collect(), selection);
                    list.member.ask_peer(id, request, Scanner::TIMEOUT).await?
                }
            }
        };
        let ask_times = |flows| Arc::clone(&self).collect_flow_times(flows);
        Ok(self.lister.list(&selection, services, self.member.collect_reports(ask), ask_times).await)
    }

    /// Asks every member for its times of these flows, because any may have them in its cache. A member of 0.9 sends none.
    async fn collect_flow_times(self: Arc<Self>, flows: Vec<Flow>) -> Vec<Vec<Option<FlowTimes>>> {
        let (replies, _) = self.member.ask_peers(peer_rpc::FlowTimes(flows.clone())).await;
        let own = super::run_blocking(move || self.flow_times(&flows)).await;
        replies.into_iter().map(|(_, times)| times).chain([own]).collect()
    }

    /// Answers a peer's [`peer_rpc::FlowTimes`] in the background.
    pub(in crate::daemon) fn answer_flow_times(
        self: &Arc<Self>,
        flows: Vec<Flow>,
        reply: Responder<Vec<Option<FlowTimes>>>,
    ) {
        let list = Arc::clone(self);
        self.member.runtime.spawn_blocking(move || reply.send(&list.flow_times(&flows)));
    }

    /// Returns the times of this member's record of each flow. Blocks.
    fn flow_times(&self, flows: &[Flow]) -> Vec<Option<FlowTimes>> {
        let forwarder = &self.member.forwarder;
        let timestamp = forwarder.timestamp();
        let times_of = |(client, vip, protocol): &Flow| {
            let key = FlowKey::new(*protocol, (client.ip(), client.port()), (vip.ip(), vip.port()))?;
            let found = forwarder.read(&key);
            Some(FlowTimes::of(&found.flow.or(found.cached)?, found.now_ms, timestamp))
        };
        flows.iter().take(ConnectionQuery::MAX_LIMIT as usize).map(times_of).collect()
    }

    pub(super) async fn list_top_clients(self: Arc<Self>, query: TopQuery) -> Result<TopClients, Refusal> {
        let TopQuery { service, ipv4_prefix, ipv6_prefix, limit } = query;
        let status = self.member.shared.status.load_full();
        let grouping = (ipv4_prefix, ipv6_prefix);
        let query = ConnectionQuery { service, ..ConnectionQuery::default() };
        let selection = select(query, &status, &service_directory(&status))?;
        let ask = |id: MemberId, absent: Vec<MemberId>| {
            let list = Arc::clone(&self);
            let selection = selection.for_member(id);
            async move {
                if id == list.member.local {
                    list.scanner.search(selection, absent, Some(grouping)).await
                } else {
                    let request =
                        peer_rpc::TopClients(absent.iter().map(|id| id.0).collect(), selection, grouping);
                    list.member.ask_peer(id, request, Scanner::TIMEOUT).await?
                }
            }
        };
        let reports = self.member.collect_reports(ask).await;
        Ok(super::run_blocking(move || phalanx_status::top_clients(reports, limit)).await)
    }

    /// Answers a peer's [`peer_rpc::TopClients`] in the background.
    pub(in crate::daemon) fn answer_top_clients(
        self: &Arc<Self>,
        absent: Vec<u32>,
        (selection, grouping): (ConnectionFilter, Grouping),
        reply: Responder<Option<(Share, PrefixTally)>>,
    ) {
        let list = Arc::clone(self);
        let absent = absent.into_iter().map(MemberId).collect();
        self.member
            .runtime
            .spawn(async move { reply.send(&list.scanner.search(selection, absent, Some(grouping)).await) });
    }

    /// Answers a peer's [`peer_rpc::SourcedConnections`] in the background.
    pub(in crate::daemon) fn answer_sourced_connections(
        self: &Arc<Self>,
        peer_rpc::SourcedConnections(absent, mut selection, wanted): peer_rpc::SourcedConnections,
        reply: Responder<Option<peer_rpc::SourcedShare>>,
    ) {
        selection.source = wanted;
        let list = Arc::clone(self);
        let absent = absent.into_iter().map(MemberId).collect();
        self.member.runtime.spawn(async move {
            let share = list.scanner.share(selection, absent).await;
            reply.send(&share.map(|share| {
                let closed = share.closed();
                (share.sources(), share, closed)
            }));
        });
    }

    /// Finds the connection that a backend sees as `flow`, in either direction. Returns any other flow unchanged.
    pub(super) async fn untranslate(self: Arc<Self>, flow: FlowQuery) -> FlowQuery {
        let services = self.member.shared.status.load().all_sites.services.clone();
        let is_source =
            |end: SocketAddr| services.iter().any(|one| one.sources().any(|net| net.contains(&end.ip())));
        let ends = [(flow.source, flow.destination), (flow.destination, flow.source)];
        let Some((source, backend)) = ends.into_iter().find(|(end, _)| is_source(*end)) else { return flow };
        let backend = Some(BackendKey { address: backend.ip(), port: Some(backend.port()) });
        let query = ConnectionQuery { source: Some(source), backend, limit: 1, ..ConnectionQuery::default() };
        let found = self.list_connections(query).await.ok().and_then(|mut list| list.connections.pop());
        found.map_or(flow, |found| FlowQuery {
            source: SocketAddr::new(found.client.address, found.client.port),
            destination: SocketAddr::new(found.service.address, found.service.port),
            ..flow
        })
    }

    /// Answers a peer's [`peer_rpc::Connections`] in the background.
    pub(in crate::daemon) fn answer_connections(
        self: &Arc<Self>,
        absent: Vec<u32>,
        selection: ConnectionFilter,
        reply: Responder<Option<Share>>,
    ) {
        let list = Arc::clone(self);
        let absent = absent.into_iter().map(MemberId).collect();
        self.member.runtime.spawn(async move { reply.send(&list.scanner.share(selection, absent).await) });
    }
}

/// Resolves a query. For a common name, each member lists the connections of its own site's service.
fn select(
    mut query: ConnectionQuery,
    status: &super::Status,
    services: &phalanx_status::ServiceDirectory,
) -> Result<ConnectionFilter, Refusal> {
    let all = &status.all_sites.services;
    let named =
        query.service.as_ref().map(|name| phalanx_config::services_named(all, name)).unwrap_or_default();
    if let Some(first) = named.first().filter(|_| status.configured.has_local_sites()) {
        query.service = Some(first.name.clone());
    }
    let mut selection = ConnectionFilter::new(query, services, |id| status.cluster.get(id).is_some())?;
    for member in status.cluster.members.iter() {
        let own = named.iter().find(|service| service.is_at(&member.metadata.site));
        selection.service_by_member.extend(own.map(|service| (member.id, service.key())));
    }
    Ok(selection)
}
