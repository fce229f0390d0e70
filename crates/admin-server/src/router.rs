//! Assembles the routes.

use std::sync::Arc;

use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use axum::{Json, Router, middleware};
use phalanx_admin::{AdminSource, CatalogSource};

use crate::access_level::{AccessLevel, Authenticator, authenticate};
use crate::body_admission::{FREE_BYTES, admit};
use crate::compression::compress;
use crate::error_response::{ApiError, accepts, negotiate_problem_type};
use crate::routes::{changes, explain, health, liveness, members, metrics_text, status};
use crate::service_health_route::{self, service_health};
use crate::{actions, catalog_routes, connection_route, history_routes, on_call_routes, page};

/// Returns the admin API for `source`, on a listener with the rights in `access`.
pub fn router<S: AdminSource + CatalogSource>(source: Arc<S>, access: &AccessLevel) -> Router {
    // Routers poll `/healthz`, and the page must load before it can ask for a token.
    let public = Router::new()
        .route("/", get(index))
        .route("/healthz", get(health::<S>))
        .route(service_health_route::PATH, get(service_health::<S>))
        .route("/livez", get(liveness::<S>));
    let public = page::FILES
        .iter()
        .fold(public, |router, file| router.route(file.path, get(move || std::future::ready(file.answer()))));
    let edits = catalog_routes::routes().merge(history_routes::routes());
    Router::new()
        .route("/v1/status", get(status::<S>))
        .route("/v1/members", get(members::<S>))
        .route("/v1/connections", get(connection_route::connections::<S>))
        .route("/v1/top", get(on_call_routes::top::<S>))
        .route("/v1/problems", get(on_call_routes::problems::<S>))
        .route("/v1/events", get(on_call_routes::events::<S>))
        .route("/v1/doctor", get(crate::doctor_route::doctor::<S>))
        .route("/v1/changes", get(changes::<S>))
        .route("/v1/explain", get(explain::<S>))
        .route("/metrics", get(metrics_text::<S>))
        .route("/openapi.json", get(description))
        .merge(actions::routes())
        .merge(edits.route_layer(middleware::from_fn_with_state(&FREE_BYTES, admit)))
        .route_layer(middleware::from_fn(compress))
        .route_layer(middleware::from_fn_with_state(Authenticator::new(access), authenticate))
        .merge(public)
        .fallback(no_route)
        .method_not_allowed_fallback(no_method)
        .layer(middleware::from_fn(negotiate_problem_type))
        .with_state(source)
}

/// Returns the routes for plain HTTP on a listener that has TLS. Only the probes are answered, so that routers and
/// supervisors need no change when TLS is turned on.
pub fn health_only_router<S: AdminSource>(source: Arc<S>) -> Router {
    let error = "this listener answers only /healthz and /livez without TLS: use https://, or the Unix socket on the \
                 member's host";
    only(probes(), source, error)
}

/// Returns the routes of `admin.health_listen`.
pub(crate) fn poller_router<S: AdminSource>(source: Arc<S>) -> Router {
    let metrics = get(metrics_text::<S>).route_layer(middleware::from_fn(compress)).fallback(no_method);
    let error = "this listener answers only /healthz, /healthz/services/{name}, /livez and /metrics";
    only(probes().route("/metrics", metrics), source, error)
}

/// Returns the health routes.
fn probes<S: AdminSource>() -> Router<Arc<S>> {
    // HAProxy's `option httpchk` sends OPTIONS by default.
    Router::new()
        .route("/healthz", get(health::<S>).options(health::<S>).fallback(no_method))
        .route(
            service_health_route::PATH,
            get(service_health::<S>).options(service_health::<S>).fallback(no_method),
        )
        .route("/livez", get(liveness::<S>).options(liveness::<S>).fallback(no_method))
}

/// Serves `routes`, and refuses all other paths with `error`.
fn only<S: AdminSource>(routes: Router<Arc<S>>, source: Arc<S>, error: &'static str) -> Router {
    routes
        .fallback(async move || ApiError::new(StatusCode::FORBIDDEN, error))
        .layer(middleware::from_fn(negotiate_problem_type))
        .with_state(source)
}

async fn description() -> Json<utoipa::openapi::OpenApi> {
    Json(crate::openapi())
}

/// Serves the web page to browsers. Clients that do not accept HTML get the list of routes, as for any unknown path.
async fn index(headers: HeaderMap) -> Response {
    let mut answer =
        if accepts(&headers, "text/html") { page::INDEX.answer() } else { no_route().await.into_response() };
    answer.headers_mut().insert(header::VARY, HeaderValue::from_static("accept"));
    answer
}

async fn no_route() -> ApiError {
    let error = "no such route: GET /v1/status, /v1/members, /v1/services, /v1/connections, /v1/top, /v1/problems, /v1/events, /v1/doctor, /v1/changes, /v1/explain, /healthz, /healthz/services/{name}, /livez, /metrics, /v1/actions or /openapi.json, or open / in a browser; for actions, POST to /v1/drain, /v1/undrain, /v1/weight, /v1/block, /v1/unblock, /v1/leave, /v1/forget, /v1/rebalance or /v1/reload; for the service catalog, use /v1/services/-/export, /v1/services/{name}, /v1/services/{name}/backends/{address}, /v1/history, /v1/history/{revision}/rollback or /v1/conflicts";
    ApiError::new(StatusCode::NOT_FOUND, error)
}

async fn no_method() -> ApiError {
    let error = "this route accepts only GET: to change services, run `phalanx apply`; for other settings, edit the configuration file and run `phalanx reload`";
    ApiError::new(StatusCode::METHOD_NOT_ALLOWED, error)
}
