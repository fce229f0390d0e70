//! Reads the request and the expected response of `HTTP_GET` and `SSL_GET`.

use phalanx_config::{CheckProtocol, HealthDefinition};
use regex_syntax::hir::HirKind;

use super::statement::{Scope, Statement};
use super::{Reader, defaults, quoting};
use crate::notes::At;
use crate::{definition, ipvs};

/// Reads the checker that is innermost in `scope`.
pub(super) fn probe(scope: Scope<'_>, reader: &mut Reader<'_>) -> Result<HealthDefinition, &'static str> {
    let checker = scope.0[0];
    let (urls, pathless): (Vec<_>, Vec<_>) =
        checker.all(&["url"]).partition(|url| url.children().iter().any(|child| child.keyword == "path"));
    let (url, urls) =
        urls.split_first().ok_or("it has no url block with a path, so keepalived ignores it too")?;
    for other in pathless {
        reader.leave_out(other, "it has no path, so keepalived ignores it too");
    }
    for other in urls {
        reader.leave_out(other, "a check requests only the first URL; a script check can request several");
    }
    let path = url.last(&["path"]);
    if let Some(statement) =
        path.filter(|path| path.argument(0).is_some_and(|text| reader.passwords.in_url(text)))
    {
        let why = "the URL seems to have a password, which is never copied, so the check only connects";
        reader.notes.lost(&statement.location, "the HTTP request", why);
        url.dismiss();
        return Ok(HealthDefinition::default());
    }
    let path =
        reader.value(path, "a path", |text| (!ipvs::has_delimited_variable(text)).then(|| text.to_owned()));
    let path = path.map(|at| encoded(at, reader)).map_or_else(
        || "/".to_owned(),
        |at| {
            if at.value.starts_with('/') {
                return at.value;
            }
            reader.notes.changed(&at.location, "added the slash at the start of the path");
            format!("/{}", at.value)
        },
    );
    let digest = reader.value(url.first(&["digest"]), "32 hexadecimal digits", |word| {
        (word.len() == 32 && word.bytes().all(|byte| byte.is_ascii_hexdigit())).then(|| word.to_owned())
    });
    let tls = checker.keyword == "ssl_get";
    let host = reader.name(url.last(&["virtualhost"]).or_else(|| scope.get(&["virtualhost"])));
    if tls && host.is_some() && checker.last(&["enable_sni"]).is_none() {
        let what =
            "the check sends its host as the TLS server name, which keepalived does only with enable_sni";
        reader.notes.changed(&checker.location, what);
    }
    reader.notes.harmless(&checker.location, checker.label(), "requests use HTTP/1.1 and another User-Agent");
    Ok(HealthDefinition {
        kind: if tls { CheckProtocol::Https } else { CheckProtocol::Http },
        path: Some(path),
        host: host.map(|at| at.value),
        expect_status: Some(definition::statuses(&statuses(url, reader))),
        expect_body: body(url, reader),
        expect_md5: digest.map(|at| at.value),
        ..Default::default()
    })
}

/// Percent-encodes what a request line cannot contain. keepalived sends the path as it is (`request_template` in
/// `check_http.c`).
fn encoded(path: At<String>, reader: &mut Reader<'_>) -> At<String> {
    // The original bytes of a replacement character are unknown, and a path with a version is meant as more than a path.
    let is_unclear = path.value.contains(char::REPLACEMENT_CHARACTER) || path.value.contains(" HTTP/");
    if is_unclear || path.value.bytes().all(|byte| byte.is_ascii_graphic()) {
        return path;
    }
    let what = "spaces and other special characters in the path are percent-encoded, or removed at its ends, while \
                keepalived sends them as they are: check that the backend accepts the request";
    reader.notes.changed(&path.location, what);
    let encode = |byte: u8| {
        if byte.is_ascii_graphic() { char::from(byte).to_string() } else { format!("%{byte:02X}") }
    };
    path.location.with(path.value.trim_ascii().bytes().map(encode).collect())
}

fn statuses(url: &Statement, reader: &mut Reader<'_>) -> Vec<(u16, u16)> {
    let status = |text: &str| text.parse().ok().filter(|status| (100..=599).contains(status));
    let range = |word: &String| {
        let (first, last) = word.split_once('-').unwrap_or((word, word));
        status(first).zip(status(last)).filter(|(first, last)| first <= last)
    };
    let mut ranges = Vec::new();
    for statement in url.all(&["status_code"]) {
        let (words, before) = (statement.arguments(), ranges.len());
        ranges.extend(words.iter().filter_map(range));
        if words.is_empty() || ranges.len() - before < words.len() {
            reader.leave_out(statement, "the words that are not a status or a range such as 200-299");
        }
    }
    if ranges.is_empty() { vec![defaults::STATUSES] } else { ranges }
}

/// Returns the text that `regex` searches for, if the expression is plain text.
fn body(url: &Statement, reader: &mut Reader<'_>) -> Option<String> {
    let regex = url.last(&["regex"])?;
    let is_modified = |child: &Statement| ["regex_no_match", "regex_options"].contains(&&*child.keyword);
    let pattern = regex.argument(0).and_then(quoting::unquote);
    let pattern = pattern.filter(|_| !url.children().iter().any(is_modified));
    if regex.arguments().len() > 1 {
        reader.leave_out(regex, "it has spaces without quotes, so keepalived ignores it too");
        return None;
    }
    if let Some(text) = pattern.as_deref().and_then(literal) {
        return Some(text);
    }
    // keepalived removes one level of backslashes, so even a dot that was written as `\.` matches any character.
    let text = pattern.and_then(|pattern| literal(&pattern.replace("\\.", ".").replace('.', "\\.")));
    if text.is_some() {
        reader.notes.changed(&regex.location, "a dot in the expression matches only a dot");
    } else {
        let why = "expect_body takes only plain text that must occur, so the body is not checked";
        reader.notes.left_out(&regex.location, "regex", why);
    }
    text
}

pub(crate) fn literal(pattern: &str) -> Option<String> {
    let HirKind::Literal(literal) = regex_syntax::parse(pattern).ok()?.into_kind() else { return None };
    String::from_utf8(literal.0.into()).ok().filter(|text| !text.contains(char::REPLACEMENT_CHARACTER))
}
