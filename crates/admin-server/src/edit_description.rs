//! What the OpenAPI document says about every change to the catalog.

use phalanx_admin::{EditResult, Problem};
use utoipa::{IntoParams, IntoResponses};

/// The query parameters of every change to the catalog.
#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
#[expect(dead_code, reason = "the type only describes the parameters")]
pub(crate) struct EditParameters {
    /// Validate the change and report the difference, but change nothing.
    dry_run: Option<bool>,
    /// Proceed even if connections break, a service loses its last backend, or `prune` has a body without services. It implies `take_addresses`.
    force: Option<bool>,
    /// Proceed even if a new VIP, source address or gateway is in use by another host.
    take_addresses: Option<bool>,
    /// Refuse the change unless each service that it adds, changes or removes has only this site, before and after. `prune` then leaves the other services alone, and `force` does not lift it.
    site: Option<String>,
    /// The name that is logged with the change, after the name of the token if there is one.
    author: Option<String>,
}

/// The headers of a conditional request.
#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
#[expect(dead_code, reason = "the type only describes the headers")]
pub(crate) struct ConditionalHeaders {
    /// Proceed only if the resource still has this `ETag`, or, with `*`, if it exists.
    #[param(rename = "If-Match", nullable = false)]
    if_match: Option<String>,
    /// Proceed only if the resource does not have this `ETag`, or, with `*`, if it does not exist.
    #[param(rename = "If-None-Match", nullable = false)]
    if_none_match: Option<String>,
}

/// The responses to every change to the catalog.
#[derive(IntoResponses)]
#[expect(dead_code, reason = "the type only describes the responses")]
pub(crate) enum EditResponses {
    /// Accepted, and in force and on disk on all active members except those in `lagging`
    #[response(status = 200, headers(("ETag" = String, description = "The entity tag of the resource to which preconditions refer")))]
    Accepted(EditResult),
    /// The request is malformed, has an unknown parameter, or is a DELETE with a body
    #[response(status = 400)]
    Malformed(Problem),
    /// The listener or the token is read-only, or the request is cross-origin
    #[response(status = 403)]
    Forbidden(Problem),
    /// There is no such service, backend or revision
    #[response(status = 404)]
    Unknown(Problem),
    /// The change would break connections or take an address that is in use or not allowed, the configuration file defines the service, or a member is too old, cannot hold the result or disagrees with this one's clock; nothing was changed
    #[response(status = 409)]
    Conflict(Problem),
    /// A precondition is false; nothing was changed
    #[response(status = 412)]
    Precondition(Problem),
    /// The definition is invalid for the reasons in `errors`; nothing was changed
    #[response(status = 422)]
    Invalid(Problem),
}
