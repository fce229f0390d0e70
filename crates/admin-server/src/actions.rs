//! The routes for operator actions: drain, undrain, weight, block, unblock, leave, forget, rebalance and reload.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::{MethodRouter, get, post};
use axum::{Extension, Json, Router, middleware};
use phalanx_admin::{
    Actions, AdminSource, BlockOrder, Done, ForgetOrder, LeaveOrder, OperatorAction, Order, Problem,
    RebalanceOrder, Reload,
};
use serde::de::DeserializeOwned;

use crate::access_level::writers_only;
use crate::bodies::{self, BODY_TIMEOUT, MAX_ORDER_BYTES};
use crate::caller::Caller;
use crate::error_response::ApiError;

/// Returns the action routes.
pub(crate) fn routes<S: AdminSource>() -> Router<Arc<S>> {
    let actions: [(&str, MethodRouter<Arc<S>>); _] = [
        ("/v1/drain", post(drain::<S>)),
        ("/v1/undrain", post(undrain::<S>)),
        ("/v1/weight", post(weight::<S>)),
        ("/v1/block", post(block::<S>)),
        ("/v1/unblock", post(unblock::<S>)),
        ("/v1/leave", post(leave::<S>)),
        ("/v1/forget", post(forget::<S>)),
        ("/v1/rebalance", post(rebalance::<S>)),
        ("/v1/reload", post(reload::<S>)),
    ];
    actions.into_iter().fold(Router::new().route("/v1/actions", get(taken)), |router, (path, action)| {
        router.route(path, action.route_layer(middleware::from_fn(writers_only)).fallback(only_post))
    })
}

async fn only_post() -> ApiError {
    ApiError::new(StatusCode::METHOD_NOT_ALLOWED, "this route performs an action and accepts only POST")
}

/// Parses a request body as JSON, regardless of its media type. An empty body yields the defaults.
async fn read<T: DeserializeOwned + Default>(body: Body) -> Result<T, ApiError> {
    let body = bodies::read(body, MAX_ORDER_BYTES, BODY_TIMEOUT).await?;
    if body.is_empty() {
        return Ok(T::default());
    }
    let order = Json::from_bytes(&body).map(|Json(order)| order);
    order.map_err(|error| {
        let error = format!("invalid request body, see /openapi.json for its fields: {}", error.body_text());
        ApiError::new(StatusCode::BAD_REQUEST, error)
    })
}

/// Sets or clears an override in the caller's name.
async fn change_override<S: AdminSource>(
    source: Arc<S>,
    caller: &Caller,
    body: Body,
    name: &str,
    action: fn(Order) -> OperatorAction,
) -> Result<Json<Done>, ApiError> {
    let order: Order = read(body).await?;
    let author = caller.author(&order.author);
    let outcome = source.act(action(Order { author: author.clone(), ..order }));
    caller.logged(name, &author, outcome).await.map(Json)
}

/// Sets or clears a block in the caller's name.
async fn change_block<S: AdminSource>(
    source: Arc<S>,
    caller: &Caller,
    body: Body,
    name: &str,
    action: fn(BlockOrder) -> OperatorAction,
) -> Result<Json<Done>, ApiError> {
    let order: BlockOrder = read(body).await?;
    let author = caller.author(&order.author);
    let outcome = source.act(action(BlockOrder { author: author.clone(), ..order }));
    caller.logged(name, &author, outcome).await.map(Json)
}

/// Reports whether this listener accepts actions from the client, and otherwise which socket does.
#[utoipa::path(get, tag = "actions", path = "/v1/actions", responses((status = 200, description = "Whether this listener accepts actions", body = Actions)))]
pub(crate) async fn taken(Extension(caller): Extension<Caller>) -> Json<Actions> {
    Json(caller.rights)
}

/// Drains a backend, a host, a member or a site. A drained backend gets no new connections, and a drained member owns none.
///
/// `phalanx drain` sends this request.
#[utoipa::path(
    post,
    tag = "actions",
    path = "/v1/drain",
    request_body = Order,
    responses(
        (status = 200, description = "Applied on all members, except those listed in `warnings`", body = Done),
        (status = 400, description = "The request is malformed or invalid", body = Problem),
        (status = 403, description = "The listener or the token is read-only, or the request is cross-origin", body = Problem),
        (status = 404, description = "There is no such backend or member", body = Problem),
        (status = 409, description = "The action is unsafe or not possible now; nothing was changed", body = Problem),
    )
)]
pub(crate) async fn drain<S: AdminSource>(
    State(source): State<Arc<S>>,
    Extension(caller): Extension<Caller>,
    body: Body,
) -> Result<Json<Done>, ApiError> {
    change_override(source, &caller, body, "drain", OperatorAction::Drain).await
}

/// Clears a drain or weight override, so that the configuration files apply again.
///
/// `phalanx undrain` sends this request.
#[utoipa::path(
    post,
    tag = "actions",
    path = "/v1/undrain",
    request_body = Order,
    responses(
        (status = 200, description = "Applied on all members, except those listed in `warnings`", body = Done),
        (status = 400, description = "The request is malformed or invalid", body = Problem),
        (status = 403, description = "The listener or the token is read-only, or the request is cross-origin", body = Problem),
        (status = 404, description = "There is no such backend or member", body = Problem),
        (status = 409, description = "The action is unsafe or not possible now; nothing was changed", body = Problem),
    )
)]
pub(crate) async fn undrain<S: AdminSource>(
    State(source): State<Arc<S>>,
    Extension(caller): Extension<Caller>,
    body: Body,
) -> Result<Json<Done>, ApiError> {
    change_override(source, &caller, body, "undrain", OperatorAction::Undrain).await
}

/// Overrides the weight of a backend or a member.
///
/// `phalanx weight` sends this request.
#[utoipa::path(
    post,
    tag = "actions",
    path = "/v1/weight",
    request_body = Order,
    responses(
        (status = 200, description = "Applied on all members, except those listed in `warnings`", body = Done),
        (status = 400, description = "The request is malformed or invalid", body = Problem),
        (status = 403, description = "The listener or the token is read-only, or the request is cross-origin", body = Problem),
        (status = 404, description = "There is no such backend or member", body = Problem),
        (status = 409, description = "The action is unsafe or not possible now; nothing was changed", body = Problem),
    )
)]
pub(crate) async fn weight<S: AdminSource>(
    State(source): State<Arc<S>>,
    Extension(caller): Extension<Caller>,
    body: Body,
) -> Result<Json<Done>, ApiError> {
    change_override(source, &caller, body, "weight", OperatorAction::Weight).await
}

/// Blocks a prefix of clients. The members drop its packets, also those of open connections.
///
/// `phalanx block` sends this request.
#[utoipa::path(
    post,
    tag = "actions",
    path = "/v1/block",
    request_body = BlockOrder,
    responses(
        (status = 200, description = "Applied on all members, except those listed in `warnings`", body = Done),
        (status = 400, description = "The request is malformed or invalid", body = Problem),
        (status = 403, description = "The listener or the token is read-only, or the request is cross-origin", body = Problem),
        (status = 404, description = "There is no such service", body = Problem),
        (status = 409, description = "The block looks like a mistake, or there are too many; nothing was changed", body = Problem),
    )
)]
pub(crate) async fn block<S: AdminSource>(
    State(source): State<Arc<S>>,
    Extension(caller): Extension<Caller>,
    body: Body,
) -> Result<Json<Done>, ApiError> {
    change_block(source, &caller, body, "block", OperatorAction::Block).await
}

/// Clears the block of a prefix.
///
/// `phalanx unblock` sends this request.
#[utoipa::path(
    post,
    tag = "actions",
    path = "/v1/unblock",
    request_body = BlockOrder,
    responses(
        (status = 200, description = "Applied on all members, except those listed in `warnings`", body = Done),
        (status = 400, description = "The request is malformed or invalid", body = Problem),
        (status = 403, description = "The listener or the token is read-only, or the request is cross-origin", body = Problem),
        (status = 404, description = "There is no such service", body = Problem),
        (status = 409, description = "Only other blocks overlap the prefix; nothing was changed", body = Problem),
    )
)]
pub(crate) async fn unblock<S: AdminSource>(
    State(source): State<Arc<S>>,
    Extension(caller): Extension<Caller>,
    body: Body,
) -> Result<Json<Done>, ApiError> {
    change_block(source, &caller, body, "unblock", OperatorAction::Unblock).await
}

/// Makes the member hand over its connections, leave the cluster and exit, as SIGTERM does.
///
/// `phalanx leave` sends this request.
#[utoipa::path(
    post,
    tag = "actions",
    path = "/v1/leave",
    request_body = LeaveOrder,
    responses(
        (status = 200, description = "The member is leaving, or has left", body = Done),
        (status = 400, description = "The request is malformed", body = Problem),
        (status = 403, description = "The listener or the token is read-only, or the request is cross-origin", body = Problem),
        (status = 409, description = "Leaving would break connections", body = Problem),
    )
)]
pub(crate) async fn leave<S: AdminSource>(
    State(source): State<Arc<S>>,
    Extension(caller): Extension<Caller>,
    body: Body,
) -> Result<Json<Done>, ApiError> {
    let outcome = source.act(OperatorAction::Leave(read(body).await?));
    caller.logged("leave", &caller.author(""), outcome).await.map(Json)
}

/// Makes all members stop listing one that has failed and will not return.
///
/// `phalanx forget` sends this request.
#[utoipa::path(
    post,
    tag = "actions",
    path = "/v1/forget",
    request_body = ForgetOrder,
    responses(
        (status = 200, description = "Forgotten on all members, except those listed in `warnings`", body = Done),
        (status = 400, description = "The request is malformed", body = Problem),
        (status = 403, description = "The listener or the token is read-only, or the request is cross-origin", body = Problem),
        (status = 404, description = "No member lists it as down", body = Problem),
        (status = 409, description = "The member is in the cluster; nothing was changed", body = Problem),
    )
)]
pub(crate) async fn forget<S: AdminSource>(
    State(source): State<Arc<S>>,
    Extension(caller): Extension<Caller>,
    body: Body,
) -> Result<Json<Done>, ApiError> {
    let outcome = source.act(OperatorAction::Forget(read(body).await?));
    caller.logged("forget", &caller.author(""), outcome).await.map(Json)
}

/// Ends just enough of a service's TCP connections for its backends to be even, or moves its UDP flows.
///
/// The response comes when the members have begun. A dry run then shows the progress. `phalanx rebalance` sends this request.
#[utoipa::path(
    post,
    tag = "actions",
    path = "/v1/rebalance",
    request_body = RebalanceOrder,
    responses(
        (status = 200, description = "Begun on all members, except those listed in `warnings`", body = Done),
        (status = 400, description = "The request is malformed or invalid", body = Problem),
        (status = 403, description = "The listener or the token is read-only, or the request is cross-origin", body = Problem),
        (status = 404, description = "There is no such service", body = Problem),
        (status = 409, description = "The service cannot be rebalanced, or not now; nothing was changed", body = Problem),
    )
)]
pub(crate) async fn rebalance<S: AdminSource>(
    State(source): State<Arc<S>>,
    Extension(caller): Extension<Caller>,
    body: Body,
) -> Result<Json<Done>, ApiError> {
    let order: RebalanceOrder = read(body).await?;
    let author = caller.author(&order.author);
    let is_dry_run = order.dry_run;
    let outcome = source.act(OperatorAction::Rebalance(RebalanceOrder { author: author.clone(), ..order }));
    // Clients poll the progress by dry runs, which would fill the log.
    if is_dry_run {
        Ok(Json(outcome.await?))
    } else {
        caller.logged("rebalance", &author, outcome).await.map(Json)
    }
}

/// Makes the member read its configuration file again, as SIGHUP does, and reports the result.
///
/// `phalanx reload` sends this request.
#[utoipa::path(
    post,
    tag = "actions",
    path = "/v1/reload",
    responses(
        (status = 200, description = "The file is in force, except for the settings in `needs_restart`", body = Reload),
        (status = 403, description = "The listener or the token is read-only, or the request is cross-origin", body = Problem),
        (status = 409, description = "The member is shutting down", body = Problem),
        (status = 422, description = "The reload was refused for the reasons in `errors`; nothing was changed", body = Reload),
    )
)]
pub(crate) async fn reload<S: AdminSource>(
    State(source): State<Arc<S>>,
    Extension(caller): Extension<Caller>,
) -> Result<(StatusCode, Json<Reload>), ApiError> {
    let reload = caller.logged("reload", &caller.author(""), source.reload()).await?;
    Ok((if reload.applied { StatusCode::OK } else { StatusCode::UNPROCESSABLE_ENTITY }, Json(reload)))
}
