//! Connects the list of the cluster's connections to the forwarder and the peers.

use std::sync::Arc;

use phalanx_admin::{ConnectionQuery, Connections, Refusal, TopClients, TopQuery};
use phalanx_flow::MemberId;
use phalanx_forwarder::Forwarder;
use phalanx_status::{Absence, Grouping, RowTable, Scanner, Selection, Share, Tally};

use super::services::service_directory;
use super::{DaemonState, Source};
use crate::daemon::peer_rpc::{self, Responder};

/// Starts the scanner of this member's flow table.
pub(super) fn scanner(local: MemberId, forwarder: Arc<dyn Forwarder>, shared: Arc<DaemonState>) -> Scanner {
    let rows = move || {
        let status = shared.status.load_full();
        RowTable {
            settled_view: status.settled_view(),
            services: service_directory(&status),
            holders: Box::new(move |record| status.holders(record)),
        }
    };
    Scanner::start(local, move |cursor, visitor| forwarder.visit_slice(cursor, visitor), rows)
}

impl Source {
    pub(super) async fn list_connections(
        self: Arc<Self>,
        query: ConnectionQuery,
    ) -> Result<Connections, Refusal> {
        let status = self.shared.status.load_full();
        let services = service_directory(&status);
        let selection = Selection::new(query, &services, |id| status.view.get(id).is_some())?;
        let ask = |id: MemberId, absent: Vec<MemberId>| {
            let (source, selection) = (Arc::clone(&self), selection.clone());
            async move {
                let share = if id == source.local {
                    source.scanner.share(selection, absent).await
                } else {
                    let request = peer_rpc::Connections(absent.iter().map(|id| id.0).collect(), selection);
                    source.ask_peer(id, request, Scanner::TIMEOUT).await?
                };
                share.ok_or(Absence::NoReply)
            }
        };
        Ok(self.lister.list(&selection, services, self.collect_reports(ask)).await)
    }

    pub(super) async fn list_top_clients(self: Arc<Self>, query: TopQuery) -> Result<TopClients, Refusal> {
        let TopQuery { service, ipv4_prefix, ipv6_prefix, limit } = query;
        let (services, grouping) =
            (service_directory(&self.shared.status.load()), (ipv4_prefix, ipv6_prefix));
        let selection =
            Selection::new(ConnectionQuery { service, ..ConnectionQuery::default() }, &services, |_| true)?;
        let ask = |id: MemberId, absent: Vec<MemberId>| {
            let (source, selection) = (Arc::clone(&self), selection.clone());
            async move {
                let share = if id == source.local {
                    source.scanner.search(selection, absent, Some(grouping)).await
                } else {
                    let request =
                        peer_rpc::TopClients(absent.iter().map(|id| id.0).collect(), selection, grouping);
                    source.ask_peer(id, request, Scanner::TIMEOUT).await?
                };
                share.ok_or(Absence::NoReply)
            }
        };
        let reports = self.collect_reports(ask).await;
        Ok(super::run_blocking(move || phalanx_status::top_clients(reports, limit)).await)
    }

    /// Answers a peer's [`peer_rpc::TopClients`] in the background.
    pub(in crate::daemon) fn answer_top_clients(
        self: &Arc<Self>,
        absent: Vec<u32>,
        (selection, grouping): (Selection, Grouping),
        reply: Responder<Option<(Share, Tally)>>,
    ) {
        let (source, absent) = (Arc::clone(self), absent.into_iter().map(MemberId).collect());
        self.runtime.spawn(async move {
            reply.send(&source.scanner.search(selection, absent, Some(grouping)).await)
        });
    }

    /// Answers a peer's [`peer_rpc::Connections`] in the background.
    pub(in crate::daemon) fn answer_connections(
        self: &Arc<Self>,
        absent: Vec<u32>,
        selection: Selection,
        reply: Responder<Option<Share>>,
    ) {
        let (source, absent) = (Arc::clone(self), absent.into_iter().map(MemberId).collect());
        self.runtime.spawn(async move { reply.send(&source.scanner.share(selection, absent).await) });
    }
}
