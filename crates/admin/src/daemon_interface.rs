//! The interface through which the admin API reaches the daemon.

use std::future::Future;
use std::net::SocketAddr;
use std::sync::Arc;

use crate::block_types::BlockOrder;
use crate::connection_types::{ConnectionQuery, Connections};
use crate::doctor_types::DoctorReport;
use crate::event_types::{EventQuery, Events};
use crate::metrics::Sample;
use crate::orders::{Done, ForgetOrder, LeaveOrder, Order};
use crate::overview::{Overview, Reload};
use crate::problem_types::ClusterProblems;
use crate::top_types::{TopClients, TopQuery};
use crate::types::{Changes, Explain, HealthResponse, Members, ServiceHealth, Services};

/// An action that an operator requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OperatorAction {
    /// Stop sending new connections to a backend, or move all connections off a member.
    Drain(Order),
    /// Clear a drain or weight override, so that the configuration files apply again.
    Undrain(Order),
    /// Override the weight of a backend or a member.
    Weight(Order),
    /// Drop the packets of a prefix of clients.
    Block(BlockOrder),
    /// Clear a block.
    Unblock(BlockOrder),
    /// Leave the cluster, and then exit.
    Leave(LeaveOrder),
    /// Stop listing a member that has failed.
    Forget(ForgetOrder),
    /// End or move enough of a service's connections for its backends to be even.
    Rebalance(crate::RebalanceOrder),
}

/// The reason why an action was refused. Nothing has changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The request is invalid. Holds the offending field and a message.
    Invalid(&'static str, String),
    /// The backend, service or member does not exist. Holds the offending field and a message that lists the valid
    /// values.
    Unknown(&'static str, String),
    /// The operator's action is unsafe, or impossible in the cluster's current state.
    Conflict(String),
    /// The action is unsafe, but `force` overrides the refusal.
    Forcible {
        /// The reason, for clients that offer `force` in their own way.
        reason: String,
        /// The reason, with the advice to use `--force`.
        message: String,
    },
}

impl Refusal {
    /// A refusal that `force` overrides. `hint` continues the sentence of `reason`, and names `--force`.
    pub fn forcible(reason: String, hint: &str) -> Self {
        Self::Forcible { message: format!("{reason}{hint}"), reason }
    }
}

/// How long a request waits for the other members' counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freshness {
    /// Only briefly. If a member is slow, the response has earlier cluster-wide figures, or none.
    Recent,
    /// Until every member has replied or timed out, which can take seconds.
    Current,
}

/// Whether a service's health depends on its backends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackendCondition {
    /// A regular backend of the member's site must be healthy and undrained.
    Required,
    /// The backends do not count.
    Ignored,
}

/// The flow that `phalanx explain` asks about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FlowQuery {
    /// The client's address and port.
    pub source: SocketAddr,
    /// The VIP and port, of the same address family as `source`.
    pub destination: SocketAddr,
    /// IP protocol number: 6 (TCP) or 17 (UDP).
    pub protocol: u8,
}

impl FlowQuery {
    /// The name of the flow's protocol: `tcp` or `udp`.
    pub const fn protocol_name(&self) -> &'static str {
        if self.protocol == 17 { "udp" } else { "tcp" }
    }
}

/// The daemon, as the admin API sees it.
///
/// Routers and supervisors poll [`AdminSource::health`], so it must return immediately, without waiting for a lock, a
/// file or another request. The other methods may take longer, but must not block the runtime's threads.
pub trait AdminSource: Send + Sync + 'static {
    /// Returns the members in this member's view, sorted by id.
    fn members(self: Arc<Self>) -> impl Future<Output = Members> + Send;
    /// Returns the services, in configuration order.
    fn services(self: Arc<Self>, freshness: Freshness) -> impl Future<Output = Services> + Send;
    /// Returns an overview of the member and its cluster.
    fn overview(self: Arc<Self>, freshness: Freshness) -> impl Future<Output = Overview> + Send;
    /// Lists the cluster's connections that match `query`. It waits until every member has replied or timed out.
    fn connections(
        self: Arc<Self>,
        query: ConnectionQuery,
    ) -> impl Future<Output = Result<Connections, Refusal>> + Send;
    /// Lists the clients with the most connections. It waits until every member has replied or timed out.
    fn top(self: Arc<Self>, query: TopQuery) -> impl Future<Output = Result<TopClients, Refusal>> + Send;
    /// Lists the problems of all members.
    fn problems(self: Arc<Self>, freshness: Freshness) -> impl Future<Output = ClusterProblems> + Send;
    /// Lists the events of all members. It waits until every member has replied or timed out.
    fn events(self: Arc<Self>, query: EventQuery) -> impl Future<Output = Events> + Send;
    /// Tests what the cluster depends on, within 12 s. With [`Freshness::Recent`], earlier results may be returned.
    fn doctor(self: Arc<Self>, freshness: Freshness) -> impl Future<Output = DoctorReport> + Send;
    /// Reloads the configuration file, and returns the result, also if the file was refused.
    fn reload(self: Arc<Self>) -> impl Future<Output = Result<Reload, Refusal>> + Send;
    /// Returns the latest changes, oldest first, without blocking.
    fn changes(&self) -> Changes;
    /// Explains a flow. It may query peers for their records, but must finish within a few seconds.
    fn explain(self: Arc<Self>, flow: FlowQuery) -> impl Future<Output = Explain> + Send;
    /// Returns whether this member is ready, and whether it is safe to lose.
    fn health(&self) -> HealthResponse;
    /// Returns whether this member's site serves a service, without blocking. It is `None` if the member is ready and knows
    /// no such service.
    fn service_health(&self, name: &str, backends: BackendCondition) -> Option<ServiceHealth>;
    /// Returns the parts of the daemon that have stalled, without blocking.
    fn stalled(&self) -> Vec<&'static str>;
    /// Performs an operator's action, which may take a long time.
    fn act(self: Arc<Self>, action: OperatorAction) -> impl Future<Output = Result<Done, Refusal>> + Send;
    /// Returns all metrics, in any order.
    fn metrics(self: Arc<Self>) -> impl Future<Output = Vec<Sample>> + Send;
}
