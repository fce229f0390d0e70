//! The routes of the catalog's history: its revisions, a rollback, and the acknowledgement of conflicts.

use std::sync::Arc;

use axum::extract::rejection::PathRejection;
use axum::extract::{Path, State};
use axum::http::Uri;
use axum::response::Response;
use axum::routing::{delete, get, post};
use axum::{Json, Router, middleware};
use phalanx_admin::{CatalogSource, Edit, History, Problem};

use crate::access_level::writers_only;
use crate::bodies::large_response;
use crate::catalog_routes::no_method;
use crate::edit_description::{ConditionalHeaders, EditParameters, EditResponses};
use crate::edit_request::{Parameters, PendingEdit};
use crate::error_response::ApiError;

pub(crate) fn routes<S: CatalogSource>() -> Router<Arc<S>> {
    Router::new()
        .route("/v1/history/{revision}/rollback", post(rollback::<S>).fallback(no_method))
        .route("/v1/conflicts", delete(acknowledge::<S>).fallback(no_method))
        .route_layer(middleware::from_fn(writers_only))
        .route("/v1/history", get(history::<S>).fallback(no_method))
}

/// Lists the revisions of the catalog, newest first.
#[utoipa::path(
    get,
    tag = "catalog",
    path = "/v1/history",
    params(("limit" = Option<u32>, Query, nullable = false, description = "The most revisions to return; by default, all that are kept")),
    responses(
        (status = 200, description = "The revisions", body = History),
        (status = 400, description = "The request is malformed", body = Problem),
        (status = 409, description = "The member has not joined the cluster, so it does not know the catalog", body = Problem),
    )
)]
pub(crate) async fn history<S: CatalogSource>(
    State(source): State<Arc<S>>,
    uri: Uri,
) -> Result<Response, ApiError> {
    let limit = Parameters::of(&uri, &["limit"])?.get("limit").map_or(Ok(usize::MAX), str::parse);
    let limit =
        limit.map_err(|_| ApiError::bad_parameter("limit", "limit must be a whole number: use limit=10"))?;
    let history = source.history(limit).await?;
    Ok(large_response(|| Json(history)).await)
}

/// Restores the applied services as they were at a revision, as a new revision.
///
/// Preconditions refer to the catalog.
#[utoipa::path(
    post,
    tag = "catalog",
    path = "/v1/history/{revision}/rollback",
    params(("revision" = String, Path, description = "The revision's ID"), EditParameters, ConditionalHeaders),
    responses(EditResponses)
)]
pub(crate) async fn rollback<S: CatalogSource>(
    State(source): State<Arc<S>>,
    path: Result<Path<String>, PathRejection>,
    mut request: PendingEdit,
) -> Result<Response, ApiError> {
    let Path(revision) = path?;
    request.no_document().await?;
    request.submit(source, Edit::Rollback { revision }).await
}

/// Acknowledges the changes that were overwritten after a partition, so that they are no longer reported.
///
/// No service changes.
#[utoipa::path(
    delete,
    tag = "catalog",
    path = "/v1/conflicts",
    params(EditParameters, ConditionalHeaders),
    responses(EditResponses)
)]
pub(crate) async fn acknowledge<S: CatalogSource>(
    State(source): State<Arc<S>>,
    mut request: PendingEdit,
) -> Result<Response, ApiError> {
    request.no_document().await?;
    request.submit(source, Edit::Acknowledge).await
}
