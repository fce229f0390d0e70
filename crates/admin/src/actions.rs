//! The routes for operator actions: drain, undrain, weight, leave and reload.
//!
//! Only the daemon's Unix socket accepts actions ([`AccessLevel::ReadWrite`]). On other listeners these routes refuse, and name
//! that socket.

use std::sync::Arc;

use axum::body::Bytes;
use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::{MethodRouter, get, post};
use axum::{Extension, Json, Router, middleware};
use serde::de::DeserializeOwned;

use crate::access_level::AccessLevel;
use crate::csrf_protection::own_page_only;
use crate::daemon_interface::{Action, AdminSource, Refusal};
use crate::error_response::{ApiError, Problem};
use crate::orders::{Actions, Done, LeaveOrder, Order};
use crate::overview::Reload;
use crate::types::ErrorBody;

impl From<Refusal> for ApiError {
    fn from(refusal: Refusal) -> Self {
        let (status, parameter, error) = match refusal {
            Refusal::Invalid(field, error) => (StatusCode::BAD_REQUEST, Some(field), error),
            Refusal::Unknown(field, error) => (StatusCode::NOT_FOUND, Some(field), error),
            Refusal::Conflict(error) => (StatusCode::CONFLICT, None, error),
        };
        Self(status, ErrorBody { error, parameter: parameter.map(str::to_owned) })
    }
}

/// Returns the action routes for a listener with these rights.
pub(crate) fn routes<S: AdminSource>(access: &AccessLevel) -> Router<Arc<S>> {
    let actions: [(&str, MethodRouter<Arc<S>>); _] = [
        ("/v1/drain", post(drain::<S>)),
        ("/v1/undrain", post(undrain::<S>)),
        ("/v1/weight", post(weight::<S>)),
        ("/v1/leave", post(leave::<S>)),
        ("/v1/reload", post(reload::<S>)),
    ];
    let status_route = Router::new().route("/v1/actions", get(taken).layer(Extension(access.to_response())));
    actions.into_iter().fold(status_route, |router, (path, action)| {
        let action = match access {
            AccessLevel::ReadWrite => action.layer(middleware::from_fn(own_page_only)),
            AccessLevel::ReadOnly { socket } => {
                let error = read_only_message(path, socket.as_deref());
                post(async move || ApiError(StatusCode::FORBIDDEN, ErrorBody { error, parameter: None }))
            }
        };
        router.route(path, action.fallback(only_post))
    })
}

fn read_only_message(path: &str, socket: Option<&str>) -> String {
    match socket {
        Some(socket) => format!(
            "this listener is read-only; actions are accepted only on the Unix socket {socket}: use the phalanx command on that host, or \
             curl --unix-socket {socket} -X POST http://localhost{path}"
        ),
        None => "actions are accepted only on a Unix socket, and this member has none: see its log for the cause, or \
                 set admin.socket to another path"
            .to_owned(),
    }
}

async fn only_post() -> ApiError {
    let error = "this route performs an action and accepts only POST";
    ApiError(StatusCode::METHOD_NOT_ALLOWED, ErrorBody { error: error.into(), parameter: None })
}

/// Parses a request body as JSON, regardless of its media type. An empty body yields the defaults.
fn read<T: DeserializeOwned + Default>(body: &Bytes) -> Result<T, ApiError> {
    if body.is_empty() {
        return Ok(T::default());
    }
    let order = Json::from_bytes(body).map(|Json(order)| order);
    order.map_err(|error| {
        let error = format!("invalid request body, see /openapi.json for its fields: {}", error.body_text());
        ApiError(StatusCode::BAD_REQUEST, ErrorBody { error, parameter: None })
    })
}

/// Reports whether this listener accepts actions, and otherwise which socket does.
#[utoipa::path(get, tag = "actions", path = "/v1/actions", responses((status = 200, description = "Whether this listener accepts actions", body = Actions)))]
pub(crate) async fn taken(Extension(actions): Extension<Actions>) -> Json<Actions> {
    Json(actions)
}

/// Drains a backend or a member. A drained backend gets no new connections, and a drained member owns none.
#[utoipa::path(
    post,
    tag = "actions",
    path = "/v1/drain",
    request_body = Order,
    responses(
        (status = 200, description = "Applied on all members, except those listed in `warnings`", body = Done),
        (status = 400, description = "The request is malformed or invalid", body = Problem),
        (status = 403, description = "The listener is read-only, or the request is cross-origin", body = Problem),
        (status = 404, description = "There is no such backend or member", body = Problem),
        (status = 409, description = "The action is unsafe or not possible now; nothing was changed", body = Problem),
    )
)]
pub(crate) async fn drain<S: AdminSource>(
    State(source): State<Arc<S>>,
    body: Bytes,
) -> Result<Json<Done>, ApiError> {
    Ok(Json(source.act(Action::Drain(read(&body)?)).await?))
}

/// Clears a drain or weight override, so that the configuration files apply again.
#[utoipa::path(
    post,
    tag = "actions",
    path = "/v1/undrain",
    request_body = Order,
    responses(
        (status = 200, description = "Applied on all members, except those listed in `warnings`", body = Done),
        (status = 400, description = "The request is malformed or invalid", body = Problem),
        (status = 403, description = "The listener is read-only, or the request is cross-origin", body = Problem),
        (status = 404, description = "There is no such backend or member", body = Problem),
        (status = 409, description = "The action is unsafe or not possible now; nothing was changed", body = Problem),
    )
)]
pub(crate) async fn undrain<S: AdminSource>(
    State(source): State<Arc<S>>,
    body: Bytes,
) -> Result<Json<Done>, ApiError> {
    Ok(Json(source.act(Action::Undrain(read(&body)?)).await?))
}

/// Overrides the weight of a backend or a member.
#[utoipa::path(
    post,
    tag = "actions",
    path = "/v1/weight",
    request_body = Order,
    responses(
        (status = 200, description = "Applied on all members, except those listed in `warnings`", body = Done),
        (status = 400, description = "The request is malformed or invalid", body = Problem),
        (status = 403, description = "The listener is read-only, or the request is cross-origin", body = Problem),
        (status = 404, description = "There is no such backend or member", body = Problem),
        (status = 409, description = "The action is unsafe or not possible now; nothing was changed", body = Problem),
    )
)]
pub(crate) async fn weight<S: AdminSource>(
    State(source): State<Arc<S>>,
    body: Bytes,
) -> Result<Json<Done>, ApiError> {
    Ok(Json(source.act(Action::Weight(read(&body)?)).await?))
}

/// Makes the member hand over its connections, leave the cluster and exit, as SIGTERM does.
#[utoipa::path(
    post,
    tag = "actions",
    path = "/v1/leave",
    request_body = LeaveOrder,
    responses(
        (status = 200, description = "The member is leaving, or has left", body = Done),
        (status = 400, description = "The request is malformed", body = Problem),
        (status = 403, description = "The listener is read-only, or the request is cross-origin", body = Problem),
        (status = 409, description = "Leaving would break connections", body = Problem),
    )
)]
pub(crate) async fn leave<S: AdminSource>(
    State(source): State<Arc<S>>,
    body: Bytes,
) -> Result<Json<Done>, ApiError> {
    Ok(Json(source.act(Action::Leave(read(&body)?)).await?))
}

/// Makes the member read its configuration file again, as SIGHUP does, and reports the result.
#[utoipa::path(
    post,
    tag = "actions",
    path = "/v1/reload",
    responses(
        (status = 200, description = "The file is in force, except for the settings in `needs_restart`", body = Reload),
        (status = 403, description = "The listener is read-only, or the request is cross-origin", body = Problem),
        (status = 409, description = "The member is shutting down", body = Problem),
        (status = 422, description = "The reload was refused for the reasons in `errors`; nothing was changed", body = Reload),
    )
)]
pub(crate) async fn reload<S: AdminSource>(
    State(source): State<Arc<S>>,
) -> Result<(StatusCode, Json<Reload>), ApiError> {
    let reload = source.reload().await?;
    Ok((if reload.applied { StatusCode::OK } else { StatusCode::UNPROCESSABLE_ENTITY }, Json(reload)))
}
