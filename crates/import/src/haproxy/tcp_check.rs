//! Converts the dialogue of `tcp-check` rules to one request and one expected reply.

use std::path::Path;

use phalanx_config::{BytePattern, Exchange, HealthDefinition, SecretBytes};

use super::keywords::is_among;
use super::probe::{Expect, unsupported_expect};
use super::sections::Line;
use super::words::hex_byte;
use super::{Obstacle, plain_http};
use crate::notes::Notes;
use crate::{REDIS_QUIT, SecretFile};

/// The words of the requests that are printed. Any other word may be a password.
const PUBLIC_WORDS: &str = "/ /health /healthz get head http/1.0 info isro mntr noop options persistence ping quit \
    replication role ruok server srvr stat stats status version";

/// The protocol headers of AMQP 0-9-1 and 1.0.
const PUBLIC_REQUESTS: [&[u8]; 2] = [b"AMQP\x00\x00\x09\x01", b"AMQP\x00\x01\x00\x00"];

#[derive(PartialEq, Eq)]
enum Reply {
    Contains(String),
    /// The value of `expect_hex`.
    Begins(String),
}

/// An `expect` rule, with the number of bytes that are sent before it.
struct Step<'a> {
    line: &'a Line,
    sent: usize,
    reply: Reply,
}

/// Returns the request and the expected reply. A request that may have a password goes to a file at `path`.
pub(super) fn read(
    rules: &[&Line],
    path: &Path,
    notes: &mut Notes,
) -> Result<(HealthDefinition, Option<SecretFile>), Obstacle> {
    let mut check = HealthDefinition::default();
    let mut request = Vec::new();
    let mut has_variable = false;
    let mut steps = Vec::new();
    for line in rules.iter().filter(|line| line.keyword() != "option") {
        let bytes = match line.words()[1..] {
            ["expect", ref words @ ..] => {
                steps.push(Step { line, sent: request.len(), reply: reply(words, line, notes)? });
                continue;
            }
            ["send" | "send-lf" | "send-binary", _, ref rest @ ..]
                if !matches!(rest, [] | ["comment", _]) =>
            {
                return Err(line.obstacle("its check's request has a space that is neither quoted nor escaped, which HAProxy refuses too"));
            }
            ["send-lf", text, ..] if text.contains('%') => None,
            ["send" | "send-lf", text, ..] => {
                (!text.contains(char::REPLACEMENT_CHARACTER)).then(|| text.into())
            }
            ["send-binary", digits, ..] => binary(digits),
            _ => None,
        };
        let bytes: Vec<u8> =
            bytes.ok_or_else(|| line.obstacle("its check has a rule that needs a script check"))?;
        // A check ends its connection by itself.
        if bytes.trim_ascii().eq_ignore_ascii_case(b"QUIT") && !steps.is_empty() {
            notes.harmless(
                &line.location,
                "QUIT",
                "a check ends when it has the reply, and does not test the rules from QUIT on",
            );
            break;
        }
        has_variable |= line.has_variable;
        request.extend(bytes);
        if request.len() > Exchange::MAX_REQUEST {
            return Err(line.obstacle(format!("its check sends more than {} bytes", Exchange::MAX_REQUEST)));
        }
        if steps.is_empty() && rules.last().is_some_and(|last| std::ptr::eq(*last, *line)) {
            notes
                .changed(&line.location, "the check expects no reply, so it only connects and sends nothing");
        }
    }
    let Some(deciding) = deciding(&steps)? else { return Ok((check, None)) };
    require_one_test(&steps, deciding, &request)?;
    let Step { line, sent, reply } = steps.remove(deciding);
    let http = plain_http::request(&request[..sent]).filter(|_| !has_variable);
    if let (Some(http), Reply::Contains(text), []) = (&http, &reply, &steps[..])
        && let Some(check) = plain_http::expecting(http.clone(), text)
    {
        notes.changed(
            &line.location,
            "the rules become an HTTP check, which uses HTTP/1.1 and sends no header but Host",
        );
        return Ok((check, None));
    }
    let (earlier, later) = steps.split_at(deciding);
    let (start, verified) = match reply {
        Reply::Contains(_) => redis_acknowledgements(earlier, &request),
        Reply::Begins(_) => (String::new(), 0),
    };
    for step in &earlier[verified..] {
        notes.review_traffic(&step.line.location, format!(
            "the check does not test this reply, so a server that fails only this rule passes, such as a Redis replica \
             that is stale or loading and replies to PING with an error. It only expects the reply of line {}: use a script check if that matters",
            line.location.line
        ));
    }
    for step in later {
        notes.review_traffic(&step.line.location, format!(
            "the check ends with the reply of line {}, so a server that then hangs or fails this rule passes: use a \
             script check if that matters",
            line.location.line
        ));
    }
    if !earlier.is_empty() {
        notes.changed(&line.location, "the check sends the requests before this line at once");
    }
    if earlier.iter().any(|step| step.reply == reply) {
        notes.review_traffic(
            &line.location,
            "an earlier reply has the same text, so a server that fails only this rule passes",
        );
    }
    if sent < request.len() {
        notes.changed(&line.location, "the check does not send the requests after this line");
    }
    request.truncate(sent);
    // A Redis server of the other role keeps the connection open, so its check would fail only at the timeout.
    let asks_for_role = matches!(&reply, Reply::Contains(text) if text.trim().starts_with("role:"));
    let last_request = &request[earlier.last().map_or(0, |step| step.sent)..];
    if asks_for_role && is_redis_info(last_request) && sent + REDIS_QUIT.len() <= Exchange::MAX_REQUEST {
        request.extend(REDIS_QUIT);
    }
    match reply {
        Reply::Contains(text) => {
            check.expect = Some(text);
            check.expect_hex = (verified > 0).then(|| BytePattern::from(start.as_bytes()).to_string());
        }
        Reply::Begins(digits) => check.expect_hex = Some(digits),
    }
    if request.is_empty() {
        return Ok((check, None));
    }
    if has_variable || (http.is_none() && !is_public(&request)) {
        check.send_file = Some(path.to_string_lossy().into_owned());
        return Ok((check, Some(SecretFile { path: path.to_owned(), content: SecretBytes(request) })));
    }
    match std::str::from_utf8(&request) {
        Ok(text) if !text.contains('\0') => check.send = Some(text.to_owned()),
        _ => check.send_hex = Some(BytePattern::from(&request[..]).to_string()),
    }
    Ok((check, None))
}

/// Fails unless each rule whose reply the check cannot test only shows that the server is alive.
fn require_one_test(steps: &[Step<'_>], deciding: usize, request: &[u8]) -> Result<(), Obstacle> {
    let reply = &steps[deciding].reply;
    let is_ambiguous = steps[..deciding].iter().any(|earlier| earlier.reply == *reply);
    let mut from = 0;
    for (index, step) in steps.iter().enumerate() {
        let command = String::from_utf8_lossy(&request[from..step.sent]).to_ascii_lowercase();
        from = step.sent;
        let is_greeting = step.sent == 0;
        // A reply to further commands in the same request comes too late to matter.
        let first =
            if command.starts_with('*') { command.lines().nth(2) } else { command.split_whitespace().next() };
        let shows_life = matches!(first, Some("auth" | "select" | "ping" | "noop"));
        if (index != deciding || is_ambiguous) && !is_greeting && !shows_life {
            return Err(step.line.obstacle("its check expects several replies, which needs a script check"));
        }
    }
    Ok(())
}

/// Returns the bytes with which Redis acknowledges the leading `AUTH`, `SELECT` and `PING` steps, and the number of those.
fn redis_acknowledgements(steps: &[Step<'_>], request: &[u8]) -> (String, usize) {
    let mut start = String::new();
    let mut from = 0;
    for (index, step) in steps.iter().enumerate() {
        let command = String::from_utf8_lossy(&request[from..step.sent]).to_ascii_lowercase();
        let acknowledgement = match redis_command(&command).as_deref() {
            Some(["auth" | "select", _, ..]) => "+OK\r\n",
            Some(["ping"]) => "+PONG\r\n",
            _ => return (start, index),
        };
        if !matches!(&step.reply, Reply::Contains(text) if acknowledgement.contains(text.as_str())) {
            return (start, index);
        }
        start += acknowledgement;
        from = step.sent;
    }
    (start, steps.len())
}

/// Returns true if a request is complete, and has Redis's command `INFO`.
fn is_redis_info(request: &[u8]) -> bool {
    let text = String::from_utf8_lossy(request).to_ascii_lowercase();
    text.ends_with('\n') && text.split_ascii_whitespace().any(|word| word == "info")
}

/// Returns the words of a request that is exactly one Redis command, inline or as a RESP array.
fn redis_command(request: &str) -> Option<Vec<&str>> {
    let lines: Vec<&str> = request.lines().collect();
    match lines[..] {
        [line] if request.ends_with('\n') => Some(line.split_whitespace().collect()),
        [header, ref rest @ ..] => {
            let count: usize = header.strip_prefix('*')?.parse().ok()?;
            let words: Vec<&str> = rest.iter().copied().skip(1).step_by(2).collect();
            (words.len() == count).then_some(words)
        }
        [] => None,
    }
}

/// Returns true if a request is known to have no password.
fn is_public(request: &[u8]) -> bool {
    let is_resp_length =
        |word: &str| matches!(word.as_bytes(), [b'*' | b'$', b'0'..=b'9'] | [b'$', b'1', b'0'..=b'9']);
    let text = String::from_utf8_lossy(request).to_ascii_lowercase();
    PUBLIC_REQUESTS.contains(&request)
        || text.split_ascii_whitespace().all(|word| is_among(word, PUBLIC_WORDS) || is_resp_length(word))
}

/// Returns the index of the step that tells servers apart: the only one that is more than an acknowledgement, or else the
/// last.
fn deciding(steps: &[Step<'_>]) -> Result<Option<usize>, Obstacle> {
    let is_acknowledgement = |step: &Step<'_>| matches!(&step.reply, Reply::Contains(text) if matches!(text.trim().trim_start_matches('+'), "OK" | "PONG"));
    let mut telling = steps.iter().enumerate().filter(|(_, step)| !is_acknowledgement(step));
    match (telling.next(), telling.next()) {
        (_, Some((_, second))) => {
            Err(second.line.obstacle("its check expects several replies, which needs a script check"))
        }
        (Some((index, _)), None) => Ok(Some(index)),
        (None, None) => Ok(steps.len().checked_sub(1)),
    }
}

fn reply(words: &[&str], line: &Line, notes: &mut Notes) -> Result<Reply, Obstacle> {
    let expect = Expect::parse(words, line)?;
    if expect.kind == "binary" && !expect.is_negated {
        let bytes = binary(expect.pattern).ok_or_else(|| unsupported_expect(line))?;
        notes.review_traffic(
            &line.location,
            "the reply must begin with these bytes, which HAProxy accepts anywhere in it",
        );
        return Ok(Reply::Begins(BytePattern::from(&bytes[..]).to_string()));
    }
    expect.text().map(Reply::Contains).ok_or_else(|| unsupported_expect(line))
}

fn binary(digits: &str) -> Option<Vec<u8>> {
    digits.as_bytes().chunks(2).map(hex_byte).collect()
}
