//! Error responses.

use axum::extract::Request;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use phalanx_admin::{ErrorBody, FieldError, Problem, Refusal};

/// An error response.
pub(crate) struct ApiError {
    status: StatusCode,
    body: ErrorBody,
    errors: Vec<FieldError>,
}

impl ApiError {
    pub(crate) fn new(status: StatusCode, error: impl Into<String>) -> Self {
        Self {
            status,
            body: ErrorBody { error: error.into(), parameter: None, forcible: None },
            errors: Vec::new(),
        }
    }

    /// A malformed request, in which this parameter is at fault.
    pub(crate) fn bad_parameter(parameter: &str, error: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, error).about(parameter)
    }

    /// An invalid definition. The message repeats the first error, for clients that show nothing else.
    pub(crate) fn invalid(errors: Vec<FieldError>) -> Self {
        let mut message = "invalid definition, nothing was changed".to_owned();
        let first = errors.first();
        let line = first.filter(|first| first.line > 0).map(|first| format!("line {}", first.line));
        let field = first.map(|first| first.field.clone()).filter(|field| !field.is_empty());
        for part in [line.as_ref(), field.as_ref(), first.map(|first| &first.message)].into_iter().flatten() {
            message.extend([": ", part]);
        }
        if errors.len() > 1 {
            message += &format!(" (and {} more in `errors`)", errors.len() - 1);
        }
        let body = ErrorBody { error: message, parameter: field, forcible: None };
        Self { status: StatusCode::UNPROCESSABLE_ENTITY, body, errors }
    }

    /// A failure that no request should cause.
    pub(crate) fn bug(error: &str) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, format!("{error}: please report this bug"))
    }

    pub(crate) fn message(&self) -> &str {
        &self.body.error
    }

    fn about(mut self, parameter: &str) -> Self {
        self.body.parameter = Some(parameter.to_owned());
        self
    }
}

impl From<Refusal> for ApiError {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::Invalid(field, error) => Self::bad_parameter(field, error),
            Refusal::Unknown(field, error) => Self::new(StatusCode::NOT_FOUND, error).about(field),
            Refusal::Conflict(error) => Self::new(StatusCode::CONFLICT, error),
            Refusal::Forcible { reason, message } => {
                let mut error = Self::new(StatusCode::CONFLICT, message);
                error.body.forcible = Some(reason);
                error
            }
        }
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let Self { status, body, errors } = self;
        let problem = Problem {
            kind: "about:blank".into(),
            title: status.canonical_reason().unwrap_or_default().into(),
            status: status.as_u16(),
            detail: body.error.clone(),
            errors,
            body,
        };
        (status, Extension(IsProblem), Json(problem)).into_response()
    }
}

/// Marks a response whose body is a [`Problem`].
#[derive(Clone, Copy)]
struct IsProblem;

/// The media type of problem details (RFC 9457 §6.1).
pub(crate) const PROBLEM: &str = "application/problem+json";

/// Returns true if an error always has the type `application/problem+json`, because no release sent it with another.
pub(crate) fn is_always_problem(path: &str, status: u16) -> bool {
    path.starts_with("/v1/services") || matches!(status, 401 | 408 | 413)
}

/// Labels errors as `application/problem+json`. Those that were released as `application/json` keep that type,
/// unless the client lists the other.
pub(crate) async fn negotiate_problem_type(request: Request, next: Next) -> Response {
    let is_asked_for = accepts(request.headers(), PROBLEM);
    let uri = request.uri().clone();
    let answer = next.run(request).await;
    let is_labelled = is_asked_for || is_always_problem(uri.path(), answer.status().as_u16());
    let is_problem = answer.extensions().get::<IsProblem>().is_some();
    if is_labelled && is_problem { with_problem_type(answer) } else { answer }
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
