//! Reads the request and the expected response of `HTTP_GET` and `SSL_GET`.

use phalanx_config::{CheckProtocol, HealthDefinition};
use regex_syntax::hir::HirKind;

use super::statement::{Scope, Statement};
use super::{Reader, Unconverted, defaults, quoting};
use crate::notes::At;
use crate::{definition, ipvs};

/// The facts that decide which further URLs of a checker only show that the server is alive.
#[derive(Clone, Copy)]
pub(super) struct Urls {
    /// True if the checker connects to the port that serves the clients.
    pub(super) is_on_own_port: bool,
    /// True if the virtual server has no other server.
    pub(super) is_alone: bool,
}

/// Reads the checker that is innermost in `scope`.
pub(super) fn probe(
    scope: Scope<'_>,
    facts: Urls,
    reader: &mut Reader<'_>,
) -> Result<HealthDefinition, Unconverted> {
    let checker = scope.0[0];
    let has = |url: &Statement, keyword: &str| url.children().iter().any(|child| child.keyword == keyword);
    let (mut urls, pathless): (Vec<_>, Vec<_>) = checker.all(&["url"]).partition(|url| has(url, "path"));
    let only_shows_life = |url: &Statement| {
        facts.is_on_own_port && (is_front_page(url) || facts.is_alone && has(url, "digest"))
    };
    urls.sort_by_key(|url| only_shows_life(url));
    let (url, urls) = urls
        .split_first()
        .ok_or(Unconverted::Ignored("it has no url block with a path, so keepalived ignores it too"))?;
    for other in pathless {
        reader.leave_out(other, "it has no path, so keepalived ignores it too");
    }
    for other in urls {
        let why = "a check requests only one URL; a script check can request several";
        if only_shows_life(other) { reader.leave_out(other, why) } else { reader.obstruct(other, why) }
    }
    let path = url.last(&["path"]);
    if path.and_then(|path| path.argument(0)).is_some_and(|text| reader.passwords.in_url(text)) {
        return Err(
            "its URL seems to have a password, which is never copied: use a script that reads it from a file"
                .into(),
        );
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

/// Returns true if a `url` block only asks whether `/` succeeds.
pub(super) fn is_front_page(url: &Statement) -> bool {
    url.children().iter().all(|child| match child.keyword.as_str() {
        "path" => child.peek(1) == Some("/"),
        "status_code" => child.peek(1).is_some_and(|status| status.starts_with("200")),
        keyword => !["digest", "regex", "virtualhost"].contains(&keyword),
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
    for limit in url.all(&["regex_min_offset", "regex_max_offset"]) {
        reader.obstruct(limit, "a check searches the whole body, so this needs a script check");
    }
    if let Some(text) = pattern.as_deref().and_then(literal) {
        return Some(text);
    }
    // keepalived removes one level of backslashes, so even a dot that was written as `\.` matches any character.
    let text = pattern.and_then(|pattern| literal(&pattern.replace("\\.", ".").replace('.', "\\.")));
    if text.is_some() {
        reader.notes.changed(&regex.location, "a dot in the expression matches only a dot");
    } else {
        reader.obstruct(
            regex,
            "a check can only expect plain text that must occur, so this needs a script check",
        );
    }
    text
}

pub(crate) fn literal(pattern: &str) -> Option<String> {
    let HirKind::Literal(literal) = regex_syntax::parse(pattern).ok()?.into_kind() else { return None };
    String::from_utf8(literal.0.into()).ok().filter(|text| !text.contains(char::REPLACEMENT_CHARACTER))
}
