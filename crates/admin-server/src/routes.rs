//! The read-only routes.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;

use axum::Json;
use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, RawQuery, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use phalanx_admin::{
    AdminSource, Changes, Explain, FlowQuery, Freshness, HealthResponse, Members, Overview, Problem, Services,
};

use crate::bodies::large_response;
use crate::error_response::{ApiError, accepted};
use crate::exposition::{self, Format};
use crate::preconditions::with_etag;

/// Lists the members as this member sees them.
///
/// `phalanx members` shows the response.
#[utoipa::path(get, tag = "member", path = "/v1/members", responses((status = 200, description = "The members", body = Members)))]
pub(crate) async fn members<S: AdminSource>(State(source): State<Arc<S>>) -> Json<Members> {
    Json(source.members().await)
}

/// Lists the services and their backends.
///
/// `phalanx services` shows the response.
#[utoipa::path(
    get,
    tag = "member",
    path = "/v1/services",
    params(("wait" = Option<bool>, Query, description = "Wait for every member's current counts, which can take seconds")),
    responses((status = 200, description = "The services", body = Services, headers(("ETag" = String, description = "The catalog's entity tag"))))
)]
pub(crate) async fn services<S: AdminSource>(State(source): State<Arc<S>>, query: RawQuery) -> Response {
    let services = source.services(freshness(&query)).await;
    let etag = services.catalog.as_ref().map(|catalog| catalog.etag.clone());
    with_etag(large_response(|| Json(services)).await, etag.as_deref())
}

/// Summarises the member and its cluster: readiness, members, VIPs, unhealthy backends, overrides and the last reload.
///
/// `phalanx status` shows the response.
#[utoipa::path(
    get,
    tag = "member",
    path = "/v1/status",
    params(("wait" = Option<bool>, Query, description = "Wait for every member's current counts, which can take seconds")),
    responses((status = 200, description = "The overview, also if the member is not ready", body = Overview))
)]
pub(crate) async fn status<S: AdminSource>(State(source): State<Arc<S>>, query: RawQuery) -> Json<Overview> {
    Json(source.overview(freshness(&query)).await)
}

/// Reads the `wait` parameter. Others are ignored.
fn freshness(RawQuery(query): &RawQuery) -> Freshness {
    let waits = query.iter().flat_map(|query| query.split('&')).any(|parameter| parameter == "wait=true");
    if waits { Freshness::Current } else { Freshness::Recent }
}

/// Lists the latest changes that this member noticed, oldest first.
///
/// It lists the last 200 since the member started. `/v1/events` has the stored history of all members.
#[utoipa::path(get, tag = "member", path = "/v1/changes", responses((status = 200, description = "The changes", body = Changes)))]
pub(crate) async fn changes<S: AdminSource>(State(source): State<Arc<S>>) -> Json<Changes> {
    Json(source.changes())
}

/// Explains where a flow's packets go, and by which rule.
///
/// `phalanx explain` shows the response. Put IPv6 addresses in brackets. To explain a NAT reply, give the backend as `src`
/// and the client as `dst`.
#[utoipa::path(
    get,
    tag = "member",
    path = "/v1/explain",
    params(
        ("src" = String, Query, description = "The client's address and port", example = "198.51.100.7:1234"),
        ("dst" = String, Query, description = "The VIP and port", example = "192.0.2.1:80"),
        ("protocol" = Option<String>, Query, description = "`tcp` (default) or `udp`", example = "tcp"),
    ),
    responses(
        (status = 200, description = "The flow's holders, backend and verdict", body = Explain),
        (status = 400, description = "A parameter is missing or invalid", body = Problem),
    )
)]
pub(crate) async fn explain<S: AdminSource>(
    State(source): State<Arc<S>>,
    query: Result<Query<HashMap<String, String>>, QueryRejection>,
) -> Result<Json<Explain>, ApiError> {
    let Query(query) = query.map_err(|_| ApiError::new(StatusCode::BAD_REQUEST, "invalid query string: use the form /v1/explain?src=198.51.100.7:1234&dst=192.0.2.1:80&protocol=tcp"))?;
    let flow = flow(&query)?;
    Ok(Json(source.explain(flow).await))
}

/// Reports whether routers may send packets to this member.
///
/// The body also says whether the member is safe to lose. `phalanx wait` polls this route.
#[utoipa::path(
    get,
    tag = "member",
    path = "/healthz",
    security(()),
    responses(
        (status = 200, description = "The member is ready", body = HealthResponse),
        (status = 503, description = "The member is not ready; `reasons` lists why", body = HealthResponse),
    )
)]
pub(crate) async fn health<S: AdminSource>(
    State(source): State<Arc<S>>,
) -> (StatusCode, Json<HealthResponse>) {
    let health = source.health();
    let status = if health.ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    (status, Json(health))
}

/// Reports whether the daemon's loops are running.
///
/// They are the forwarder, the membership thread and the control task. A supervisor restarts a member that keeps failing
/// this probe.
#[utoipa::path(
    get,
    tag = "member",
    path = "/livez",
    security(()),
    responses(
        (status = 204, description = "No part of the daemon has stalled, although the member may not be ready"),
        (status = 503, description = "A part of the daemon has not run for 2 s", body = Problem),
    )
)]
pub(crate) async fn liveness<S: AdminSource>(State(source): State<Arc<S>>) -> Result<StatusCode, ApiError> {
    let stalled = source.stalled();
    if stalled.is_empty() {
        return Ok(StatusCode::NO_CONTENT);
    }
    let error = format!("stalled: {}; restart this member if that lasts", stalled.join(", "));
    Err(ApiError::new(StatusCode::SERVICE_UNAVAILABLE, error))
}

/// Returns the metrics, in the Prometheus text format or as OpenMetrics.
///
/// The response is OpenMetrics with `Accept: application/openmetrics-text`.
#[utoipa::path(get, tag = "member", path = "/metrics", params(("name[]" = Option<String>, Query, description = "Return only the metric with this name. May be repeated")), responses((status = 200, description = "The metrics", body = String, content_type = "text/plain")))]
pub(crate) async fn metrics_text<S: AdminSource>(
    State(source): State<Arc<S>>,
    query: Result<Query<Vec<(String, String)>>, QueryRejection>,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let format = Format::wanted(accepted(&headers));
    // Prometheus's client libraries have the same parameter. Others are ignored.
    let parameters = query.map(|Query(parameters)| parameters).unwrap_or_default();
    let names: Vec<&str> =
        parameters.iter().filter(|(key, _)| key == "name[]").map(|(_, name)| name.as_str()).collect();
    let mut samples = source.metrics().await;
    if !names.is_empty() {
        samples.retain(|sample| {
            names.iter().any(|name| name.strip_suffix("_total").unwrap_or(*name) == sample.metric.name)
        });
    }
    match exposition::text(samples, format) {
        // `Vary` keeps HTTP caches from serving one format to a client that requested the other.
        Ok(text) => {
            let headers = [(header::CONTENT_TYPE, format.content_type()), (header::VARY, "accept")];
            Ok((headers, text).into_response())
        }
        Err(_) => Err(ApiError::bug("cannot encode the metrics")),
    }
}

fn flow(query: &HashMap<String, String>) -> Result<FlowQuery, ApiError> {
    let known = ["src", "dst", "protocol"];
    if let Some(unknown) = query.keys().find(|key| !known.contains(&key.as_str())) {
        return Err(ApiError::bad_parameter(
            unknown,
            format!("unknown parameter {unknown}: use src, dst and protocol"),
        ));
    }
    let source = socket(query, "src", "198.51.100.7:1234")?;
    let destination = socket(query, "dst", "192.0.2.1:80")?;
    if source.is_ipv4() != destination.is_ipv4() {
        return Err(ApiError::bad_parameter(
            "dst",
            "src and dst have different address families: give both as IPv4 or both as IPv6",
        ));
    }
    let protocol = match query.get("protocol").map(String::as_str) {
        None | Some("tcp") => 6,
        Some("udp") => 17,
        Some(other) => {
            return Err(ApiError::bad_parameter(
                "protocol",
                format!("unknown protocol {other}: use tcp or udp"),
            ));
        }
    };
    Ok(FlowQuery { source, destination, protocol })
}

fn socket(query: &HashMap<String, String>, parameter: &str, example: &str) -> Result<SocketAddr, ApiError> {
    let Some(text) = query.get(parameter) else {
        return Err(ApiError::bad_parameter(
            parameter,
            format!("{parameter} is missing: add, for example, {parameter}={example}"),
        ));
    };
    // Servers that listen on IPv6 log their IPv4 clients as ::ffff:198.51.100.7 (RFC 4291 §2.5.5.2).
    let parsed = text.parse::<SocketAddr>();
    parsed.map(|socket| SocketAddr::new(socket.ip().to_canonical(), socket.port())).map_err(|_| {
        ApiError::bad_parameter(
            parameter,
            format!(
                "{parameter} is not an address with a port: use the form {example} or [2001:db8::7]:1234"
            ),
        )
    })
}
