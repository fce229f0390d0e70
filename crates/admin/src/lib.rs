//! The admin API: routes, types and metrics.
//!
//! The daemon implements [`AdminSource`] and serves [`router`]. The CLI deserialises the same types.
//!
//! | route | response |
//! |---|---|
//! | `GET /v1/members` | [`Members`] |
//! | `GET /v1/services` | [`Services`] |
//! | `GET /v1/changes` | [`Changes`] |
//! | `GET /v1/explain?src=IP:PORT&dst=IP:PORT&protocol=tcp` | [`Explain`] |
//! | `GET /healthz` | [`Health`]; status 503 while the member is not ready |
//! | `GET /metrics` | [`metrics::text`], in the requested [`metrics::Format`] |
//! | `GET /v1/actions` | [`Actions`]: whether this listener accepts the POST routes |
//! | `POST /v1/drain`, `/v1/undrain`, `/v1/weight`, `/v1/leave` | [`Done`]; only with [`AccessLevel::ReadWrite`] |
//! | `GET /openapi.json` | an OpenAPI document of these routes, generated from the code |
//! | `GET /`, for a browser | the web page (`page/`), which displays the other routes' data |
//!
//! Invariant: this crate reads no flow table and contacts no peer. All its data comes from the [`AdminSource`].

mod actions;
mod host_check;
pub mod metrics;
mod openapi;
mod orders;
mod origin;
mod page;
mod problem;
mod routes;
mod source;
#[cfg(test)]
mod tests;
pub mod types;

pub use actions::{AccessLevel, Action, Refusal};
pub use host_check::local_names_only;
pub use metrics::{Metric, MetricKind, Sample};
pub use orders::{Actions, Done, LeaveOrder, Order};
pub use problem::Problem;
pub use routes::router;
pub use source::{AdminSource, FlowQuery};
pub use types::{Announcement, VipStatus};
pub use types::{
    BackendHealth, BackendStatus, Change, ChangeLevel, Changes, ErrorBody, Explain, Health, Holder,
    LostMember, MemberStatus, Members, Override, Ranked, ServiceStatus, Services, SiteStatus, Traffic,
};
