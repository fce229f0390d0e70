//! The requests that signals, the admin API and the catalog send to the control task.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use phalanx_admin::{Done, OperatorAction, Ranked, Refusal};
use phalanx_config::{Config, ServiceSpec};
use phalanx_flow::member::Liveness;
use phalanx_flow::{FlowKey, MemberId};
use phalanx_forwarder::{BackendKey, ServiceKey};
use phalanx_services::KubernetesServices;
use tokio::sync::oneshot;

/// The channel for the result of an operator's action, such as a drain.
pub(super) type Reply = oneshot::Sender<Result<Done, Refusal>>;

/// A request from the operator.
#[derive(Debug)]
pub(crate) enum Request {
    /// Apply this configuration, and reply with the reason if it is refused.
    Reload(Box<Config>, oneshot::Sender<Result<(), String>>),
    /// Put these applied services in force, and reply with the reason if they are refused.
    Install(Arc<Vec<ServiceSpec>>, oneshot::Sender<Result<(), String>>),
    /// Put these Kubernetes services in force, and reply with the reason if they are refused.
    #[cfg_attr(not(feature = "kubernetes"), expect(dead_code, reason = "only the controller sends it"))]
    Kubernetes(Arc<KubernetesServices>, oneshot::Sender<Result<(), String>>),
    /// The configuration file is invalid, so nothing changes. Holds the first error. All have already been logged.
    ReloadRefused(String),
    /// Leave the cluster, then exit (SIGTERM).
    Leave,
    /// Perform an admin action and reply with its result.
    Act(OperatorAction, Reply),
    /// An operator has applied services on these VIPs, which ends suspensions. There is no reply if it ends none.
    Resume(BTreeSet<IpAddr>, Reply),
    /// Eject these backends of a service, whose handshakes fail.
    Eject(ServiceKey, BTreeSet<BackendKey>),
    /// Evict flows of a service: see [`phalanx_control::Control::evict`].
    Evict {
        service: ServiceKey,
        flows: Vec<phalanx_flow::Record>,
        length: std::time::Duration,
        needs_picks: bool,
        /// Is told when the member's status shows the flows as waiting.
        queued: oneshot::Sender<()>,
    },
    /// Look up a flow's owner, backups and hashed backend, for `phalanx explain`.
    Explain(FlowKey, oneshot::Sender<FlowFacts>),
    /// Test gossip and hand-offs with every peer, for `phalanx doctor`.
    TestPaths(super::membership::PathTestRequest),
}

/// The result of looking a flow up in the control task's row and backend tables.
#[derive(Clone, Debug)]
pub(crate) struct FlowFacts {
    pub(super) service: Option<String>,
    pub(super) hash: u64,
    pub(super) row: u32,
    pub(super) site: Option<String>,
    pub(super) ranking: Vec<Ranked>,
    pub(super) owner: Option<MemberId>,
    pub(super) backup: Option<MemberId>,
    pub(super) second_backup: Option<MemberId>,
    pub(super) slot: Option<u32>,
    pub(super) consistent: Option<BackendKey>,
    pub(super) previous_owner: Option<MemberId>,
    /// The least time for which the flow's hash slot stays pinned.
    pub(super) pinned_for: Option<std::time::Duration>,
}

/// The name of a liveness state in the admin API.
pub(super) fn liveness_name(liveness: Liveness) -> &'static str {
    match liveness {
        Liveness::Alive => "alive",
        Liveness::Suspect => "suspect",
        Liveness::Down => "down",
    }
}
