//! The routes that read and change the service catalog.

use std::sync::Arc;

use axum::extract::rejection::PathRejection;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, Uri, header};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{MethodRouter, get, post, put};
use axum::{Extension, Json, Router, middleware};
use phalanx_admin::{AdminSource, CatalogSource, Edit, Problem, ServiceSource, Tagged};
use phalanx_config::{BackendDefinition, ServiceDefinition, ServiceDefinitions};

use crate::access_level::writers_only;
use crate::bodies::large_response;
use crate::caller::Caller;
use crate::edit_description::{ConditionalHeaders, EditParameters, EditResponses};
use crate::edit_request::{Parameters, PendingEdit, TOML};
use crate::error_response::{ApiError, accepts};
use crate::preconditions::{Preconditions, with_etag};
use crate::routes::services;

/// Returns the routes under `/v1/services`.
pub(crate) fn routes<S: AdminSource + CatalogSource>() -> Router<Arc<S>> {
    let guarded = |writes: MethodRouter<Arc<S>>| writes.route_layer(middleware::from_fn(writers_only));
    let routes = [
        ("/v1/services", guarded(post(apply::<S>)).get(services::<S>)),
        ("/v1/services/-/export", get(export::<S>)),
        (
            "/v1/services/{name}",
            guarded(put(put_service::<S>).delete(remove_service::<S>)).get(get_service::<S>),
        ),
        (
            "/v1/services/{name}/backends/{address}",
            guarded(put(put_backend::<S>).delete(remove_backend::<S>)),
        ),
    ];
    routes
        .into_iter()
        .fold(Router::new(), |router, (path, route)| router.route(path, route.fallback(no_method)))
}

/// Creates or replaces services on the whole cluster.
///
/// Each service replaces the applied one as a whole: backends that it lacks are removed, and drain. Preconditions refer
/// to the catalog. The body may also be TOML, with `Content-Type: application/toml`.
#[utoipa::path(
    post,
    tag = "catalog",
    path = "/v1/services",
    params(
        ("prune" = Option<bool>, Query, nullable = false, description = "Also remove the applied services that the body lacks"),
        EditParameters,
        ConditionalHeaders,
    ),
    request_body = ServiceDefinitions,
    responses(EditResponses)
)]
pub(crate) async fn apply<S: CatalogSource>(
    State(source): State<Arc<S>>,
    mut request: PendingEdit<true>,
) -> Result<Response, ApiError> {
    let (document, prune) = (request.document().await?, request.prune);
    // A blank body usually means that the program that should have produced it has failed.
    if prune && !request.force && document.text.trim().is_empty() {
        let error = "the document is empty, so pruning would remove every applied service; nothing was changed; \
                     use --force to remove them all";
        return Err(ApiError::bad_parameter("prune", error));
    }
    request.submit(source, Edit::Apply { document, prune }).await
}

/// Returns the definitions of services, in the form that `POST /v1/services` accepts.
///
/// The response is TOML with `Accept: application/toml`, and then has `site_addresses` where it can. A caller who may only read gets `(not shown)` for
/// [the secrets of checks](../operate/security.md#secrets-in-health-checks).
#[utoipa::path(
    get,
    tag = "catalog",
    path = "/v1/services/-/export",
    params(
        ("source" = Option<String>, Query, nullable = false, description = "`api` (default), `file`, `kubernetes` or `all`"),
        ("site" = Option<String>, Query, nullable = false, description = "List only the services that have this site and no other"),
        ConditionalHeaders,
    ),
    responses(
        (status = 200, description = "The services, sorted by name", body = ServiceDefinitions, headers(("ETag" = String, description = "The catalog's entity tag"))),
        (status = 304, description = "The catalog still has the tag in `If-None-Match`; only with the source `api`"),
        (status = 400, description = "The request is malformed", body = Problem),
        (status = 409, description = "The member has not joined the cluster, so it does not know the catalog", body = Problem),
        (status = 412, description = "`If-Match` does not have the catalog's tag", body = Problem),
    )
)]
pub(crate) async fn export<S: AdminSource + CatalogSource>(
    State(source): State<Arc<S>>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let parameters = Parameters::of(&uri, &["source", "site"])?;
    let site = parameters.site()?;
    let sources: &[ServiceSource] = match parameters.get("source") {
        None | Some("api") => &[ServiceSource::Api],
        Some("file") => &[ServiceSource::File],
        Some("kubernetes") => &[ServiceSource::Kubernetes],
        Some("all") => &[ServiceSource::File, ServiceSource::Api, ServiceSource::Kubernetes],
        Some(_) => {
            return Err(ApiError::bad_parameter(
                "source",
                "unknown source: use api, file, kubernetes or all",
            ));
        }
    };
    let mut preconditions = Preconditions::of(&headers)?;
    if sources != [ServiceSource::Api] {
        // The other sources can change while the catalog's tag stays the same.
        preconditions.if_none_match = None;
    }
    let Tagged { mut value, etag } = source.export(sources).await?;
    let has_local_sites = source.has_local_sites();
    if !caller.rights.taken {
        value.service.iter_mut().for_each(ServiceDefinition::hide_secrets);
    }
    if let Some(site) = site {
        value.service.retain(|service| service.has_only_site(&site));
        if value.service.is_empty() && source.members().await.sites.iter().all(|known| known.name != site) {
            let error = format!(
                "no member or service has the site {}: check its spelling",
                phalanx_config::shown(&site)
            );
            return Err(ApiError::bad_parameter("site", error));
        }
    }
    let to_toml =
        if has_local_sites { ServiceDefinitions::to_folded_toml } else { ServiceDefinitions::to_toml };
    let mut response = match preconditions.short_response(etag.as_deref()) {
        Some(response) => response,
        None if accepts(&headers, TOML) => {
            large_response(move || ([(header::CONTENT_TYPE, TOML)], to_toml(&value))).await
        }
        None => large_response(|| Json(value)).await,
    };
    response.headers_mut().insert(header::VARY, HeaderValue::from_static("accept"));
    Ok(with_etag(response, etag.as_deref()))
}

/// Returns the definition of one service.
///
/// A caller who may only read gets `(not shown)` for [the secrets of checks](../operate/security.md#secrets-in-health-checks).
#[utoipa::path(
    get,
    tag = "catalog",
    path = "/v1/services/{name}",
    params(("name" = String, Path, description = "The service's name"), ConditionalHeaders),
    responses(
        (status = 200, description = "The service", body = ServiceDefinition, headers(("ETag" = String, description = "The entity tag of an applied service"))),
        (status = 304, description = "The service still has the tag in `If-None-Match`"),
        (status = 400, description = "The request is malformed", body = Problem),
        (status = 404, description = "There is no such service", body = Problem),
        (status = 412, description = "`If-Match` does not have the service's tag", body = Problem),
    )
)]
pub(crate) async fn get_service<S: CatalogSource>(
    State(source): State<Arc<S>>,
    Extension(caller): Extension<Caller>,
    path: Result<Path<String>, PathRejection>,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let (Path(name), preconditions) = (path?, Preconditions::of(&headers)?);
    let Tagged { mut value, etag } = source.definition(&name)?;
    if !caller.rights.taken {
        value.hide_secrets();
    }
    let response =
        preconditions.short_response(etag.as_deref()).unwrap_or_else(|| Json(value).into_response());
    Ok(with_etag(response, etag.as_deref()))
}

/// Creates or replaces one service, including its backends.
///
/// The body may omit `name`. With `If-None-Match: *`, an existing service is not replaced.
#[utoipa::path(
    put,
    tag = "catalog",
    path = "/v1/services/{name}",
    params(("name" = String, Path, description = "The service's name"), EditParameters, ConditionalHeaders),
    request_body = ServiceDefinition,
    responses(EditResponses)
)]
pub(crate) async fn put_service<S: CatalogSource>(
    State(source): State<Arc<S>>,
    path: Result<Path<String>, PathRejection>,
    mut request: PendingEdit,
) -> Result<Response, ApiError> {
    let (Path(service), document) = (path?, request.document().await?);
    request.submit(source, Edit::PutService { service, document }).await
}

/// Removes a service. This is refused while it has connections, unless forced.
#[utoipa::path(
    delete,
    tag = "catalog",
    path = "/v1/services/{name}",
    params(("name" = String, Path, description = "The service's name"), EditParameters, ConditionalHeaders),
    responses(EditResponses)
)]
pub(crate) async fn remove_service<S: CatalogSource>(
    State(source): State<Arc<S>>,
    path: Result<Path<String>, PathRejection>,
    mut request: PendingEdit,
) -> Result<Response, ApiError> {
    let Path(service) = path?;
    request.no_document().await?;
    request.submit(source, Edit::RemoveService { service }).await
}

/// Adds a backend to an applied service, or replaces its settings.
///
/// The body may be empty, or omit `address`. Preconditions refer to the service.
#[utoipa::path(
    put,
    tag = "catalog",
    path = "/v1/services/{name}/backends/{address}",
    params(
        ("name" = String, Path, description = "The service's name"),
        ("address" = String, Path, description = "The backend's address, or `ADDRESS:PORT` for a NAT backend"),
        EditParameters,
        ConditionalHeaders,
    ),
    request_body = BackendDefinition,
    responses(EditResponses)
)]
pub(crate) async fn put_backend<S: CatalogSource>(
    State(source): State<Arc<S>>,
    path: Result<Path<(String, String)>, PathRejection>,
    mut request: PendingEdit,
) -> Result<Response, ApiError> {
    let (Path((service, backend)), document) = (path?, request.document().await?);
    request.submit(source, Edit::PutBackend { service, backend, document }).await
}

/// Removes a backend from an applied service. Its connections continue.
///
/// Preconditions refer to the service.
#[utoipa::path(
    delete,
    tag = "catalog",
    path = "/v1/services/{name}/backends/{address}",
    params(
        ("name" = String, Path, description = "The service's name"),
        ("address" = String, Path, description = "The backend's address, or `ADDRESS:PORT` for a NAT backend"),
        EditParameters,
        ConditionalHeaders,
    ),
    responses(EditResponses)
)]
pub(crate) async fn remove_backend<S: CatalogSource>(
    State(source): State<Arc<S>>,
    path: Result<Path<(String, String)>, PathRejection>,
    mut request: PendingEdit,
) -> Result<Response, ApiError> {
    let Path((service, backend)) = path?;
    request.no_document().await?;
    request.submit(source, Edit::RemoveBackend { service, backend }).await
}

pub(crate) async fn no_method() -> ApiError {
    ApiError::new(StatusCode::METHOD_NOT_ALLOWED, "this route does not accept the method: see /openapi.json")
}

impl From<PathRejection> for ApiError {
    fn from(_: PathRejection) -> Self {
        Self::new(
            StatusCode::BAD_REQUEST,
            "the path is not UTF-8: percent-encode the service's name as UTF-8",
        )
    }
}

#[cfg(test)]
pub(crate) mod tests;
