//! Converts `option httpchk` and `http-check` rules.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use phalanx_config::{CheckProtocol, HealthDefinition, HttpMethod};
use regex_syntax::hir::{Class, Hir, HirKind, Look};

use super::Obstacle;
use super::probe::{Expect, HAS_PASSWORD, MAX_TEXT, unsupported_expect};
use super::sections::Line;
use crate::definition;
use crate::keepalived::passwords::{Passwords, is_credential};
use crate::notes::Notes;

/// The statuses of a final response.
const STATUSES: RangeInclusive<u16> = 200..=599;

/// The statuses that pass without an `expect` rule.
const DEFAULT_STATUSES: RangeInclusive<u16> = 200..=399;

/// The headers on which the response of a health endpoint does not depend.
pub(super) const MINOR_HEADERS: &[&str] =
    &["accept", "cache-control", "connection", "content-length", "content-type", "user-agent"];

/// The most `expect` rules, the longest pattern of statuses and the most repetitions within one another. They bound the time
/// for testing every status.
const MAX_EXPECTS: usize = 8;
const MAX_PATTERN: usize = 100;
const MAX_NESTING: u32 = 8;

/// `lines` has the option and the rules in their order, because a later part of the request replaces an earlier one.
pub(super) fn read(lines: &[&Line], option: &Line, notes: &mut Notes) -> Result<HealthDefinition, Obstacle> {
    let mut probe = HealthDefinition {
        kind: CheckProtocol::Http,
        method: Some(HttpMethod::Options),
        path: Some("/".to_owned()),
        ..Default::default()
    };
    let mut statuses: BTreeSet<u16> = STATUSES.collect();
    let mut expects = 0;
    let mut has_send = false;
    let mut disables_on_404 = false;
    for line in lines {
        if line.has_secret {
            return Err(line.obstacle(HAS_PASSWORD));
        }
        match line.words()[1..] {
            ["httpchk"] => {}
            ["httpchk", path] => probe.path = Some(read_path(path, line)?),
            ["httpchk", method, path, ref version @ ..] => {
                probe.method = Some(read_method(method, line, notes)?);
                probe.path = Some(read_path(path, line)?);
                match *version {
                    // HAProxy 3.1 and later take the Host header as a fourth argument.
                    [version, host] if !version.contains('\n') => {
                        read_version(version, &mut probe, line, notes)?;
                        read_header("host", host, &mut probe, line, notes)?;
                    }
                    _ => read_version(&version.join(" "), &mut probe, line, notes)?,
                }
            }
            ["send", ..] if has_send => {
                return Err(line.obstacle("its check sends several requests, which needs a script check"));
            }
            ["send", ref words @ ..] => {
                has_send = true;
                read_send(words, &mut probe, line, notes)?;
            }
            ["expect", ref words @ ..] if expects < MAX_EXPECTS => {
                expects += 1;
                let expect = Expect::parse(words, line)?;
                if let Some(text) = expect.text().filter(|_| probe.expect_body.is_none()) {
                    probe.expect_body = Some(text);
                } else {
                    let matching = matching_statuses(&expect).ok_or_else(|| unsupported_expect(line))?;
                    statuses.retain(|status| matching.contains(status) != expect.is_negated);
                }
            }
            ["disable-on-404"] => {
                disables_on_404 = true;
                let what = "status 404 makes a backend unhealthy, so on_failure applies to it, where HAProxy only drains it";
                notes.changed(&line.location, what);
            }
            _ => return Err(line.obstacle("its check has a rule that needs a script check")),
        }
    }
    // An `expect` rule replaces the default, so one for the body alone accepts every status.
    statuses.retain(|status| {
        (expects > 0 || DEFAULT_STATUSES.contains(status)) && !(disables_on_404 && *status == 404)
    });
    let mut ranges: Vec<(u16, u16)> = Vec::new();
    for status in statuses {
        match ranges.last_mut() {
            Some((_, last)) if *last + 1 == status => *last = status,
            _ => ranges.push((status, status)),
        }
    }
    if ranges.is_empty() {
        return Err(option.obstacle("no status passes its check"));
    }
    notes.usual(&option.location, "option httpchk");
    probe.expect_status = Some(definition::statuses(&ranges));
    probe.method = probe.method.filter(|method| *method != HttpMethod::Get);
    Ok(probe)
}

fn read_method(text: &str, line: &Line, notes: &mut Notes) -> Result<HttpMethod, Obstacle> {
    let method = HttpMethod::ALL.into_iter().find(|method| text.eq_ignore_ascii_case(method.as_str()));
    let method =
        method.ok_or_else(|| line.obstacle("its check's method is none of GET, HEAD, OPTIONS and POST"))?;
    if text != method.as_str() {
        notes.changed(&line.location, "the method is sent in upper case");
    }
    Ok(method)
}

fn read_path(text: &str, line: &Line) -> Result<String, Obstacle> {
    if Passwords::default().in_url(text) {
        return Err(line.obstacle(HAS_PASSWORD));
    }
    if !text.starts_with('/') || text.len() > MAX_TEXT || !text.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err(line.obstacle("its check must request a path that begins with / and has no spaces"));
    }
    Ok(text.to_owned())
}

/// Reads the headers that older files hide behind the version, as in `HTTP/1.1\r\nHost:\ www`.
fn read_version(
    text: &str,
    probe: &mut HealthDefinition,
    line: &Line,
    notes: &mut Notes,
) -> Result<(), Obstacle> {
    let mut lines = text.lines();
    if lines.next().is_some_and(|version| !matches!(version.trim(), "HTTP/1.0" | "HTTP/1.1")) {
        let what = "the check's version is more than HTTP/1.0 or HTTP/1.1, and is left out: set host if it names one";
        notes.review_traffic(&line.location, what);
    }
    for header in lines.filter(|header| !header.trim().is_empty()) {
        let (name, value) = header.split_once(':').unwrap_or(("", header));
        read_header(name, value.trim(), probe, line, notes)?;
    }
    Ok(())
}

fn read_send(
    mut words: &[&str],
    probe: &mut HealthDefinition,
    line: &Line,
    notes: &mut Notes,
) -> Result<(), Obstacle> {
    loop {
        words = match *words {
            [] => return Ok(()),
            ["meth", method, ref rest @ ..] => {
                probe.method = Some(read_method(method, line, notes)?);
                rest
            }
            ["uri", path, ref rest @ ..] => {
                probe.path = Some(read_path(path, line)?);
                rest
            }
            ["hdr", name, value, ref rest @ ..] => {
                read_header(name, value, probe, line, notes)?;
                rest
            }
            ["ver", version, ref rest @ ..] => {
                read_version(version, probe, line, notes)?;
                rest
            }
            ["comment", _, ref rest @ ..] => rest,
            _ => {
                return Err(
                    line.obstacle("its check sends a body or a computed path, which needs a script check")
                );
            }
        };
    }
}

fn read_header(
    name: &str,
    value: &str,
    probe: &mut HealthDefinition,
    line: &Line,
    notes: &mut Notes,
) -> Result<(), Obstacle> {
    let name = name.to_ascii_lowercase();
    if name == "host" && !value.contains(['%', '@']) {
        probe.host = Some(value.to_owned());
    } else if MINOR_HEADERS.contains(&name.as_str()) {
        notes.left_out(&line.location, format!("the header {name}"), "only Host can be set in a check");
    } else if is_credential(&name) {
        return Err(line.obstacle(HAS_PASSWORD));
    } else {
        return Err(
            line.obstacle("its check sends another header than a fixed Host, which needs a script check")
        );
    }
    Ok(())
}

/// Returns the statuses that a `status` or `rstatus` pattern matches.
fn matching_statuses(expect: &Expect<'_>) -> Option<BTreeSet<u16>> {
    match expect.kind {
        _ if expect.pattern.len() > MAX_PATTERN => None,
        "status" => {
            let range = |text: &str| {
                let (first, last) = text.split_once('-').unwrap_or((text, text));
                Some(first.parse().ok()?..=last.parse().ok()?)
            };
            let ranges: Vec<RangeInclusive<u16>> =
                expect.pattern.split(',').map(range).collect::<Option<_>>()?;
            Some(STATUSES.filter(|status| ranges.iter().any(|range| range.contains(status))).collect())
        }
        "rstatus" => {
            let mut parser =
                regex_syntax::ParserBuilder::new().nest_limit(MAX_NESTING).unicode(false).utf8(false).build();
            let pattern = parser.parse(expect.pattern).ok()?;
            if !pattern.properties().look_set().remove(Look::Start).remove(Look::End).is_empty() {
                return None;
            }
            Some(
                STATUSES
                    .filter(|status| ends(&pattern, status.to_string().as_bytes(), 0b1111) != 0)
                    .collect(),
            )
        }
        _ => None,
    }
}

/// Returns the positions in `text` at which a match of `pattern` can end, if it begins at one of `starts`. Both are bit sets.
fn ends(pattern: &Hir, text: &[u8], starts: u8) -> u8 {
    let step = |starts: u8, fits: &dyn Fn(u8) -> bool| {
        let fitting = text.iter().rev().fold(0, |set, byte| set << 1 | u8::from(fits(*byte)));
        (starts & fitting) << 1
    };
    match pattern.kind() {
        HirKind::Empty => starts,
        HirKind::Literal(literal) => {
            literal.0.iter().fold(starts, |starts, wanted| step(starts, &|byte| byte == *wanted))
        }
        HirKind::Class(Class::Bytes(class)) => {
            step(starts, &|byte| class.iter().any(|range| (range.start()..=range.end()).contains(&byte)))
        }
        HirKind::Class(Class::Unicode(class)) => step(starts, &|byte| {
            class.iter().any(|range| (range.start()..=range.end()).contains(&char::from(byte)))
        }),
        HirKind::Look(Look::Start) => starts & 1,
        HirKind::Look(_) => starts & 1 << text.len(),
        HirKind::Capture(capture) => ends(&capture.sub, text, starts),
        HirKind::Concat(parts) => parts.iter().fold(starts, |starts, part| ends(part, text, starts)),
        HirKind::Alternation(parts) => parts.iter().fold(0, |all, part| all | ends(part, text, starts)),
        HirKind::Repetition(repetition) => {
            // A status has three digits, so further rounds change nothing.
            const ROUNDS: u32 = 4;
            let mut all = if repetition.min == 0 { starts } else { 0 };
            let mut current = starts;
            for round in 1..=repetition.max.unwrap_or(ROUNDS).min(ROUNDS) {
                current = ends(&repetition.sub, text, current);
                if round >= repetition.min.min(ROUNDS) {
                    all |= current;
                }
            }
            all
        }
    }
}
