//! Entity tags and conditional requests (RFC 9110 §8.8.3 and §13).

use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use phalanx_admin::Tags;

use crate::error_response::ApiError;

/// The `If-Match` and `If-None-Match` headers of a request.
pub(crate) struct Preconditions {
    pub(crate) if_match: Option<Tags>,
    pub(crate) if_none_match: Option<Tags>,
}

impl Preconditions {
    /// Reads the headers. A malformed one is an error, because ignoring it would make a change unconditional.
    pub(crate) fn of(headers: &HeaderMap) -> Result<Self, ApiError> {
        Ok(Self {
            if_match: tags(headers, &header::IF_MATCH)?,
            if_none_match: tags(headers, &header::IF_NONE_MATCH)?,
        })
    }

    /// Returns the response to a GET whose preconditions are false. `etag` is the tag of the whole response, if it has
    /// one.
    pub(crate) fn short_response(&self, etag: Option<&str>) -> Option<Response> {
        let matches = |tags: &Tags| match tags {
            Tags::Any => true,
            Tags::OneOf(tags) => tags.iter().any(|tag| Some(tag.as_str()) == etag),
        };
        if self.if_match.as_ref().is_some_and(|tags| !matches(tags)) {
            let error = "If-Match does not have the current ETag: repeat the request without it";
            return Some(ApiError::new(StatusCode::PRECONDITION_FAILED, error).into_response());
        }
        self.if_none_match.as_ref().is_some_and(matches).then(|| StatusCode::NOT_MODIFIED.into_response())
    }
}

/// Adds the `ETag` header. The response must not be cached, because the tag covers only the catalog's part of it.
pub(crate) fn with_etag(mut response: Response, etag: Option<&str>) -> Response {
    if let Some(value) = etag.and_then(|etag| HeaderValue::try_from(format!("\"{etag}\"")).ok()) {
        response.headers_mut().insert(header::ETAG, value);
    }
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

fn tags(headers: &HeaderMap, name: &HeaderName) -> Result<Option<Tags>, ApiError> {
    let lines: Vec<_> =
        headers.get_all(name).iter().map(|line| String::from_utf8_lossy(line.as_bytes())).collect();
    if lines.is_empty() {
        return Ok(None);
    }
    // A weak tag never satisfies `If-Match` (RFC 9110 §13.1.1).
    parse(&lines.join(","), name == header::IF_NONE_MATCH).map(Some).ok_or_else(|| {
        let error =
            format!("the {name} header must be * or an ETag with its double quotes, such as \"5f2a\"");
        ApiError::bad_parameter(name.as_str(), error)
    })
}

fn parse(list: &str, keep_weak: bool) -> Option<Tags> {
    const SEPARATORS: [char; 3] = [',', ' ', '\t'];
    let mut rest = list.trim_matches(SEPARATORS);
    if rest == "*" {
        return Some(Tags::Any);
    }
    let mut tags = Vec::new();
    loop {
        let weak = rest.strip_prefix("W/");
        let (tag, after) = weak.unwrap_or(rest).strip_prefix('"')?.split_once('"')?;
        if keep_weak || weak.is_none() {
            tags.push(tag.to_owned());
        }
        if after.is_empty() {
            return Some(Tags::OneOf(tags));
        }
        rest = after.trim_start_matches(SEPARATORS);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_of_strong_and_weak_tags_are_parsed() {
        let one_of = |tags: &[&str]| Some(Tags::OneOf(tags.iter().map(|&tag| tag.to_owned()).collect()));
        assert_eq!(parse(" * ", false), Some(Tags::Any));
        assert_eq!(parse(r#""a,b" , W/"c",,"d","#, true), one_of(&["a,b", "c", "d"]));
        assert_eq!(parse(r#""a", W/"c""#, false), one_of(&["a"]));
        assert_eq!(parse(r#"W/"c""#, false), one_of(&[]));
        for malformed in ["", "a", "\"a", "\"a\" b", "*, \"a\"", "W/"] {
            assert_eq!(parse(malformed, true), None, "{malformed}");
        }
    }
}
