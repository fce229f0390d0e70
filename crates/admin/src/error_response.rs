//! Error responses.

use axum::extract::Request;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::catalog_types::FieldError;
use crate::types::ErrorBody;

/// An error as RFC 9457 problem details, plus the fields of version 0.1.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Problem {
    /// Always `about:blank`: the status code fully describes the type of problem.
    #[serde(rename = "type")]
    pub kind: String,
    /// The reason phrase of the status code.
    pub title: String,
    /// The HTTP status code.
    pub status: u16,
    /// One sentence that says what is wrong and what to do.
    pub detail: String,
    /// With status 422, everything that is wrong with the definition.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub errors: Vec<FieldError>,
    /// The error in the format of version 0.1.
    #[serde(flatten)]
    pub body: ErrorBody,
}

/// An error response.
pub(crate) struct ApiError(pub(crate) StatusCode, pub(crate) ErrorBody);

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let Self(status, body) = self;
        let problem = Problem {
            kind: "about:blank".into(),
            title: status.canonical_reason().unwrap_or_default().into(),
            status: status.as_u16(),
            detail: body.error.clone(),
            errors: Vec::new(),
            body,
        };
        (status, Extension(IsProblem), Json(problem)).into_response()
    }
}

/// Marks a response whose body is a [`Problem`].
#[derive(Clone, Copy)]
struct IsProblem;

/// The media type of problem details (RFC 9457 §6.1).
const PROBLEM: &str = "application/problem+json";

/// Labels errors as `application/problem+json` for clients that list that type. Other clients get `application/json`,
/// as in version 0.1.
pub(crate) async fn negotiate_problem_type(request: Request, next: Next) -> Response {
    let is_asked_for = accepts(request.headers(), PROBLEM);
    let answer = next.run(request).await;
    let is_problem = answer.extensions().get::<IsProblem>().is_some();
    if is_asked_for && is_problem { with_problem_type(answer) } else { answer }
}

/// Sets a response's content type to `application/problem+json`.
pub(crate) fn with_problem_type(mut answer: Response) -> Response {
    answer.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(PROBLEM));
    answer
}

/// Returns the values of a request's `Accept` headers.
pub(crate) fn accepted(headers: &HeaderMap) -> impl Iterator<Item = &str> {
    headers.get_all(header::ACCEPT).iter().filter_map(|value| value.to_str().ok())
}

/// Returns true if a request's `Accept` headers list this media type explicitly.
pub(crate) fn accepts(headers: &HeaderMap, kind: &str) -> bool {
    accepted(headers).flat_map(|value| value.split([',', ';'])).any(|named| named.trim() == kind)
}
