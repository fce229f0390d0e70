//! The admin API's types and metric definitions.
//!
//! The daemon implements [`AdminSource`] and [`CatalogSource`], `phalanx-admin-server` serves them, and
//! `phalanx-commands` deserialises the same types.
//!
//! | route | response |
//! |---|---|
//! | `GET /v1/status` | [`Overview`] |
//! | `GET /v1/members` | [`Members`] |
//! | `GET /v1/services` | [`Services`] |
//! | `GET /v1/connections` | [`Connections`] |
//! | `GET /v1/top` | [`TopClients`] |
//! | `GET /v1/problems` | [`ClusterProblems`] |
//! | `GET /v1/events` | [`Events`] |
//! | `GET /v1/doctor` | [`DoctorReport`] |
//! | `GET /v1/changes` | [`Changes`] |
//! | `GET /v1/explain?src=IP:PORT&dst=IP:PORT&protocol=tcp` | [`Explain`] |
//! | `GET /healthz` | [`HealthResponse`]; status 503 while the member is not ready |
//! | `GET /healthz/services/{name}` | [`ServiceHealth`]; status 503 while clients should use another site |
//! | `GET /metrics` | the [`metrics`], for Prometheus |
//! | `GET /v1/actions` | [`Actions`]: whether this listener accepts the POST routes |
//! | `POST /v1/drain`, `/v1/undrain`, `/v1/weight`, `/v1/block`, `/v1/unblock`, `/v1/leave`, `/v1/forget`, `/v1/rebalance` | [`Done`] |
//! | `POST /v1/reload` | [`Reload`]; status 422 if refused |
//! | `GET /v1/services/-/export`, `/v1/services/{name}` | the definitions of services |
//! | `POST /v1/services`; `PUT`, `DELETE /v1/services/{name}[/backends/{address}]` | [`EditResult`] |
//! | `GET /openapi.json` | an OpenAPI document of these routes, generated from the code |
//! | `GET /`, for a browser | the web page, which displays the other routes' data |
//!
//! Invariant: the drivers depend on this crate, so it contains no HTTP code.

mod bgp_types;
mod block_types;
mod catalog_interface;
mod catalog_types;
mod connection_types;
mod daemon_interface;
mod doctor_types;
mod duration;
mod edit_warnings;
mod endpoint_names;
mod event_types;
mod member_names;
pub mod metrics;
mod orders;
mod overview;
mod problem;
mod problem_codes;
mod problem_types;
mod rebalance_types;
mod takeover_types;
mod top_types;
pub mod types;

pub use bgp_types::{BgpPeering, DrainedSite, PlannedWithdrawal};
pub use block_types::{BlockOrder, BlockStatus};
pub use catalog_interface::{CatalogSource, Document, Edit, EditRefusal, EditRequest, Tagged, Tags};
pub use catalog_types::{
    BackendChange, CatalogStatus, ChangeKind, EditResult, EditWarning, FieldChange, FieldError, History,
    LaggingMember, Revision, ServiceChange, ServiceSource,
};
pub use connection_types::{
    ConnectionBackend, ConnectionClient, ConnectionQuery, ConnectionService, ConnectionState,
    ConnectionStatus, Connections,
};
pub use daemon_interface::{AdminSource, BackendCondition, FlowQuery, Freshness, OperatorAction, Refusal};
pub use doctor_types::{DoctorCheck, DoctorOutcome, DoctorReport, Finding};
pub use duration::rough_duration;
pub use event_types::{Event, EventKind, EventQuery, EventSummary, Events};
pub use member_names::{FIRST_DERIVED_ID, MemberNames};
pub use metrics::{Metric, MetricKind, Sample};
pub use orders::{Actions, Done, Forecast, ForgetOrder, KeptDrain, LeaveOrder, Order};
pub use overview::{
    BackendSources, DropCount, InterfaceHook, MemberOverview, OverrideStatus, Overview, Reload,
    ReloadTrigger, UnhealthyBackend,
};
pub use phalanx_forwarder::BackendKey;
pub use problem::Problem;
pub use problem_codes::{Code, CodeDefinition};
pub use problem_types::{ClusterProblem, ClusterProblems, ProblemSeverity, Subject};
pub use rebalance_types::{BackendShare, Rebalance, RebalanceOrder};
pub use takeover_types::{Takeover, TakeoverState};
pub use top_types::{TopClient, TopClients, TopQuery};
pub use types::{Announcement, VipStatus};
pub use types::{
    BackendHealth, BackendStatus, Change, ChangeLevel, Changes, ErrorBody, Explain, HealthResponse, Holder,
    LostMember, MemberStatus, Members, Override, Ranked, ServiceHealth, ServiceStatus, Services, SiteLink,
    SiteStatus, Traffic,
};
pub use types::{Coverage, Handshakes, Occupancy, Rates, Usage};
