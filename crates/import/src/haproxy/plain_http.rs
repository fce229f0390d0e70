//! Recognises a `tcp-check` that sends a plain HTTP request.

use phalanx_config::{CheckProtocol, HealthDefinition, HttpMethod};

use super::http_check::MINOR_HEADERS;
use super::probe::MAX_TEXT;
use crate::definition;
use crate::keepalived::passwords::Passwords;

/// Returns the HTTP check that sends `request`, unless that has a body, a further header, or something like a password.
pub(super) fn request(request: &[u8]) -> Option<HealthDefinition> {
    let text = std::str::from_utf8(request).ok()?.replace("\r\n", "\n");
    let (header, body) = text.split_once("\n\n")?;
    let mut lines = header.lines();
    let [method, path, "HTTP/1.0" | "HTTP/1.1"] = Vec::from_iter(lines.next()?.split(' '))[..] else {
        return None;
    };
    let method = HttpMethod::ALL.into_iter().find(|known| known.as_str() == method)?;
    let is_plain = |text: &str| text.len() <= MAX_TEXT && text.bytes().all(|byte| byte.is_ascii_graphic());
    if !body.trim().is_empty()
        || !path.starts_with('/')
        || !is_plain(path)
        || Passwords::default().in_url(path)
    {
        return None;
    }
    let mut host = None;
    for line in lines {
        let (name, value) = line.split_once(':')?;
        let name = name.to_ascii_lowercase();
        if name == "host" && is_plain(value.trim()) && !value.contains('@') {
            host = Some(value.trim().to_owned()).filter(|host| !host.is_empty());
        } else if !MINOR_HEADERS.contains(&name.as_str()) {
            return None;
        }
    }
    Some(HealthDefinition {
        kind: CheckProtocol::Http,
        method: Some(method).filter(|method| *method != HttpMethod::Get),
        path: Some(path.to_owned()),
        host,
        ..Default::default()
    })
}

/// Returns `check` for the status in `expected`, if that text is a part of a status line, such as `200 OK`.
pub(super) fn expecting(check: HealthDefinition, expected: &str) -> Option<HealthDefinition> {
    let mut words = expected.split_whitespace().skip_while(|word| matches!(*word, "HTTP/1.0" | "HTTP/1.1"));
    let status = words.next()?.parse().ok().filter(|status| (200..=599).contains(status))?;
    let is_reason = words.all(|word| word.bytes().all(|byte| byte.is_ascii_alphabetic()));
    is_reason
        .then(|| HealthDefinition { expect_status: Some(definition::statuses(&[(status, status)])), ..check })
}
