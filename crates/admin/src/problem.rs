//! The JSON type of error responses.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::catalog_types::FieldError;
use crate::types::ErrorBody;

/// An error as RFC 9457 problem details, plus the fields of [`ErrorBody`].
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
    /// The error for clients that do not read problem details.
    #[serde(flatten)]
    pub body: ErrorBody,
}
