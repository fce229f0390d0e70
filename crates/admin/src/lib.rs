//! The admin API: routes, types and metrics.
//!
//! The daemon implements [`AdminSource`] and serves [`router`]. The CLI deserialises the same types, and formats them with
//! [`text`].
//!
//! | route | response |
//! |---|---|
//! | `GET /v1/status` | [`Overview`] |
//! | `GET /v1/members` | [`Members`] |
//! | `GET /v1/services` | [`Services`] |
//! | `GET /v1/changes` | [`Changes`] |
//! | `GET /v1/explain?src=IP:PORT&dst=IP:PORT&protocol=tcp` | [`Explain`] |
//! | `GET /healthz` | [`Health`]; status 503 while the member is not ready |
//! | `GET /metrics` | [`metrics::text`], in the requested [`metrics::Format`] |
//! | `GET /v1/actions` | [`Actions`]: whether this listener accepts the POST routes |
//! | `POST /v1/drain`, `/v1/undrain`, `/v1/weight`, `/v1/leave` | [`Done`]; only with [`AccessLevel::ReadWrite`] |
//! | `POST /v1/reload` | [`Reload`]; status 422 if refused; only with [`AccessLevel::ReadWrite`] |
//! | `GET /openapi.json` | an OpenAPI document of these routes, generated from the code |
//! | `GET /`, for a browser | the web page (`page/`), which displays the other routes' data |
//!
//! Invariant: this crate reads no flow table and contacts no peer. All its data comes from the [`AdminSource`].

mod access;
mod actions;
mod drain_progress;
mod host_check;
pub mod metrics;
mod openapi;
mod orders;
mod origin;
mod overview;
mod page;
mod problem;
mod routes;
mod source;
#[cfg(test)]
mod tests;
pub mod text;
pub mod types;

pub use access::AccessLevel;
pub use drain_progress::{DrainProgress, DrainedBackend};
pub use host_check::local_names_only;
pub use metrics::{Metric, MetricKind, Sample};
pub use orders::{Actions, Done, LeaveOrder, Order};
pub use overview::{MemberOverview, OverrideStatus, Overview, Reload, ReloadTrigger, UnhealthyBackend};
pub use problem::Problem;
pub use routes::router;
pub use source::{Action, AdminSource, FlowQuery, Freshness, Refusal};
pub use types::{Announcement, VipStatus};
pub use types::{
    BackendHealth, BackendStatus, Change, ChangeLevel, Changes, ErrorBody, Explain, Health, Holder,
    LostMember, MemberStatus, Members, Override, Ranked, ServiceStatus, Services, SiteStatus, Traffic,
};
pub use types::{Coverage, Rates, Usage};
