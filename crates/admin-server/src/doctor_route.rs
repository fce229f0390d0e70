//! The route that tests what the cluster depends on.

use std::sync::Arc;

use axum::extract::State;
use axum::http::Uri;
use axum::{Extension, Json};
use phalanx_admin::{AdminSource, DoctorReport, Freshness, Problem};

use crate::caller::Caller;
use crate::edit_request::Parameters;
use crate::error_response::ApiError;

/// Tests the network and the hosts that the cluster depends on, from every member. It takes up to 12 s.
///
/// Concurrent requests share one run. For clients that may not make changes, a member runs its tests at most every 30 s,
/// and otherwise returns its earlier results. `phalanx doctor` shows the response.
#[utoipa::path(
    get,
    tag = "member",
    path = "/v1/doctor",
    responses(
        (status = 200, description = "The results, also if a test failed", body = DoctorReport),
        (status = 400, description = "The request has a parameter", body = Problem),
    )
)]
pub(crate) async fn doctor<S: AdminSource>(
    State(source): State<Arc<S>>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<Json<DoctorReport>, ApiError> {
    Parameters::of(&uri, &[])?;
    Ok(Json(source.doctor(if caller.rights.taken { Freshness::Current } else { Freshness::Recent }).await))
}
