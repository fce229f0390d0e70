//! Reads the request of an HTTP or HTTPS health check.

use toml::de::DeValue;

use crate::Statuses;
use crate::lookalike_characters::shown;
use crate::model::server_name::server_name;
use crate::syntax::toml_reader::{At, Section};
use crate::syntax::url;
use crate::syntax::values::{self, Read};

/// Reads `health.path`.
pub(crate) fn path(value: &DeValue<'_>) -> Read<String> {
    let text = values::string(value)?;
    if text.starts_with('/') && is_plain(text) {
        return Ok(text.to_owned());
    }
    let text = text.trim();
    let text = text.strip_prefix("GET ").unwrap_or(text);
    let (host, path) =
        if text.contains("://") && !text.starts_with('/') { url::split(text) } else { ("", text) };
    let path = format!("/{}", path.trim_start_matches('/').replace(' ', "%20"));
    let host = if host.is_empty() { String::new() } else { format!(", and host = \"{}\"", shown(host)) };
    let instead = is_plain(&path).then(|| format!("\"{}\"{host}", shown(&path)));
    Err(values::wrong_with_suggestion(
        "a path that starts with '/' and has no spaces".to_owned(),
        value,
        instead,
    ))
}

/// Reads `health.host`.
pub(crate) fn host(value: &DeValue<'_>) -> Read<String> {
    let text = values::string(value)?;
    if !text.is_empty() && is_plain(text) {
        return Ok(text.to_owned());
    }
    let text = text.trim();
    let bare = url::split(text.strip_prefix("Host:").unwrap_or(text).trim()).0;
    let instead = server_name(bare).map(|_| format!("\"{}\"", shown(bare)));
    Err(values::wrong_with_suggestion("a host name".to_owned(), value, instead))
}

/// If `host` is a URL or has a path, returns the advice for it.
pub(crate) fn host_is_url(host: &str) -> Option<String> {
    let (bare, path) = url::split(host);
    if bare == host || bare.is_empty() {
        return None;
    }
    let path = if path.len() > 1 && path.starts_with('/') {
        format!(", and path = \"{}\"", shown(path))
    } else {
        String::new()
    };
    Some(format!("this is a URL, but the Host header takes only a name: write \"{}\"{path}", shown(bare)))
}

/// Warns about a valid path or status with which checks are unlikely to pass.
pub(crate) fn warn_of_request(
    section: &Section<'_, '_>,
    path: Option<&At<String>>,
    status: Option<&At<Statuses>>,
) {
    if let Some(At { value: path, line }) = path
        && path.contains('#')
    {
        // A request target has no fragment (RFC 9110 §7.1).
        let message = "a fragment (#) is not part of an HTTP request: remove it, or write # as %23";
        section.warn(*line, "path", message);
    }
    if let Some(At { value: status, line }) = status
        && status.ranges().iter().all(|range| *range.end() < 200)
    {
        // A 1xx status is an interim response (RFC 9110 §15.2).
        let message = format!(
            "{status} is an interim status and never the final response to a check: use a status from 200 to 599"
        );
        section.warn(*line, "expect_status", message);
    }
}

/// Warns about HTTP checks on the well-known port of HTTPS, and the reverse.
pub(crate) fn warn_of_port(section: &Section<'_, '_>, line: usize, tls: bool, port: u16) {
    let (usual, kind) = match (tls, port) {
        (false, 443) => ("HTTPS", "https"),
        (true, 80) => ("HTTP without TLS", "http"),
        _ => return,
    };
    let message =
        format!("the check goes to port {port}, which usually serves {usual}: if so, write \"{kind}\"");
    section.warn(line, "kind", message);
}

/// Returns true if the text can be sent in a request line or a header as it is.
fn is_plain(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_graphic())
}
