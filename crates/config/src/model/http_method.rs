//! The method of an HTTP or HTTPS health check's request.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The values of `health.method`. The request has no body.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "UPPERCASE")]
pub enum HttpMethod {
    /// The response has a body.
    #[default]
    Get,
    /// The response has no body.
    Head,
    /// HAProxy's default.
    Options,
    /// For an endpoint that accepts no other method.
    Post,
}

impl HttpMethod {
    /// All methods.
    pub const ALL: [Self; 4] = [Self::Get, Self::Head, Self::Options, Self::Post];

    /// Returns the method as a request line has it.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Get => "GET",
            Self::Head => "HEAD",
            Self::Options => "OPTIONS",
            Self::Post => "POST",
        }
    }
}
