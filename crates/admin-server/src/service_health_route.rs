//! The route that pollers such as a DNS server use to choose a site.

use std::sync::Arc;

use axum::Json;
use axum::extract::rejection::PathRejection;
use axum::extract::{Path, State};
use axum::http::{StatusCode, Uri};
use phalanx_admin::{AdminSource, BackendCondition, Problem, ServiceHealth};

use crate::edit_request::Parameters;
use crate::error_response::ApiError;

/// The route's path before the service's name.
pub(crate) const PREFIX: &str = "/healthz/services/";

/// The route's path.
pub(crate) const PATH: &str = "/healthz/services/{name}";

/// Reports whether clients of a service should be sent to this member's site.
///
/// That is so while the member is ready, its site is undrained and has the service, and a backend of that site is healthy
/// and undrained. Backends without `site` count, and spares do not. It is not so while the handshakes of the
/// site's clients fail.
#[utoipa::path(
    get,
    tag = "member",
    path = "/healthz/services/{name}",
    security(()),
    params(
        ("name" = String, Path, description = "The service's name"),
        ("backends" = Option<String>, Query, nullable = false, description = "`ignore` drops the condition on the backends"),
    ),
    responses(
        (status = 200, description = "The site serves the service", body = ServiceHealth),
        (status = 400, description = "A parameter is invalid", body = Problem),
        (status = 404, description = "The member is ready, and knows no such service", body = Problem),
        (status = 503, description = "The site does not serve it, or the member is not ready; `reason` says why", body = ServiceHealth),
    )
)]
pub(crate) async fn service_health<S: AdminSource>(
    State(source): State<Arc<S>>,
    path: Result<Path<String>, PathRejection>,
    uri: Uri,
) -> Result<(StatusCode, Json<ServiceHealth>), ApiError> {
    let Path(name) = path?;
    let backends = match Parameters::of(&uri, &["backends"])?.get("backends") {
        None => BackendCondition::Required,
        Some("ignore") => BackendCondition::Ignored,
        Some(_) => return Err(ApiError::bad_parameter("backends", "invalid backends: use backends=ignore")),
    };
    // The route needs no token, so the error suggests no names.
    let unknown = || phalanx_admin::Refusal::Unknown("service", "there is no such service".to_owned());
    let health = source.service_health(&name, backends).ok_or_else(unknown)?;
    let status = if health.serving { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    Ok((status, Json(health)))
}
