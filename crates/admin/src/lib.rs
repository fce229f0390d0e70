//! The admin API: routes, types and metrics.
//!
//! The daemon implements [`AdminSource`] and [`CatalogSource`], and serves [`router`]. The CLI deserialises the same
//! types, and formats them with [`text`]. Each listener's [`AccessLevel`] decides who may read and who may act.
//!
//! | route | response |
//! |---|---|
//! | `GET /v1/status` | [`Overview`] |
//! | `GET /v1/members` | [`Members`] |
//! | `GET /v1/services` | [`Services`] |
//! | `GET /v1/connections` | [`Connections`] |
//! | `GET /v1/changes` | [`Changes`] |
//! | `GET /v1/explain?src=IP:PORT&dst=IP:PORT&protocol=tcp` | [`Explain`] |
//! | `GET /healthz` | [`Health`]; status 503 while the member is not ready |
//! | `GET /metrics` | [`metrics::text`], in the requested [`metrics::Format`] |
//! | `GET /v1/actions` | [`Actions`]: whether this listener accepts the POST routes |
//! | `POST /v1/drain`, `/v1/undrain`, `/v1/weight`, `/v1/leave` | [`Done`] |
//! | `POST /v1/reload` | [`Reload`]; status 422 if refused |
//! | `GET /v1/services/-/export`, `/v1/services/{name}` | the definitions of services |
//! | `POST /v1/services`; `PUT`, `DELETE /v1/services/{name}[/backends/{address}]` | [`EditResult`] |
//! | `GET /openapi.json` | an OpenAPI document of these routes, generated from the code |
//! | `GET /`, for a browser | the web page (`page/`), which displays the other routes' data |
//!
//! Invariant: this crate reads no flow table and contacts no peer. All its data comes from those two traits.

mod access_level;
mod actions;
mod bodies;
mod caller;
mod catalog_interface;
mod catalog_routes;
mod catalog_types;
mod connection_route;
mod connection_types;
mod csrf_protection;
mod daemon_interface;
mod dns_rebinding;
mod drain_progress;
mod edit_request;
mod endpoint_names;
mod error_response;
pub mod metrics;
mod openapi;
mod orders;
mod overview;
mod page;
mod preconditions;
mod routes;
mod takeover_types;
#[cfg(test)]
mod tests;
pub mod text;
mod tokens;
pub mod types;

pub use access_level::AccessLevel;
pub use bodies::MAX_DOCUMENT_BYTES;
pub use caller::Peer;
pub use catalog_interface::{CatalogSource, Document, Edit, EditRefusal, EditRequest, Tagged, Tags};
pub use catalog_types::{
    BackendChange, CatalogStatus, ChangeKind, EditResult, FieldChange, FieldError, LaggingMember,
    ServiceChange, ServiceSource,
};
pub use connection_types::{
    ConnectionBackend, ConnectionClient, ConnectionQuery, ConnectionService, ConnectionState,
    ConnectionStatus, Connections,
};
pub use daemon_interface::{Action, AdminSource, FlowQuery, Freshness, Refusal};
pub use dns_rebinding::local_names_only;
pub use drain_progress::{DrainProgress, DrainedBackend};
pub use error_response::Problem;
pub use metrics::{Metric, MetricKind, Sample};
pub use orders::{Actions, Done, LeaveOrder, Order};
pub use overview::{
    DropCount, MemberOverview, OverrideStatus, Overview, Reload, ReloadTrigger, UnhealthyBackend,
};
pub use phalanx_forwarder::BackendKey;
pub use routes::{health_only_router, router};
pub use takeover_types::{Takeover, TakeoverState};
pub use tokens::{TokenError, Tokens};
pub use types::{Announcement, VipStatus};
pub use types::{
    BackendHealth, BackendStatus, Change, ChangeLevel, Changes, ErrorBody, Explain, Health, Holder,
    LostMember, MemberStatus, Members, Override, Ranked, ServiceStatus, Services, SiteStatus, Traffic,
};
pub use types::{Coverage, Rates, Usage};
