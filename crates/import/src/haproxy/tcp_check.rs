//! Converts the dialogue of `tcp-check` rules to one request and one expected reply.

use phalanx_config::{BytePattern, Exchange};

use super::Obstacle;
use super::probe::{Expect, Reply, unsupported_expect};
use super::sections::Line;
use super::words::hex_byte;
use crate::keepalived::passwords::is_credential;
use crate::notes::Notes;

pub(super) struct Dialogue {
    pub(super) request: Vec<u8>,
    /// True if the request may have a password.
    pub(super) is_secret: bool,
    pub(super) expect: Reply,
}

/// An `expect` rule, with the number of bytes that are sent before it.
struct Step<'a> {
    line: &'a Line,
    sent: usize,
    reply: Reply,
}

/// Returns `None` if the check expects nothing.
pub(super) fn read(rules: &[&Line], notes: &mut Notes) -> Result<Option<Dialogue>, Obstacle> {
    let mut request = Vec::new();
    let mut has_variable = false;
    let mut steps = Vec::new();
    for line in rules.iter().filter(|line| line.keyword() != "option") {
        let bytes = match line.words()[1..] {
            ["expect", ref words @ ..] => {
                steps.push(Step { line, sent: request.len(), reply: reply(words, line, notes)? });
                continue;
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
            notes.harmless(&line.location, "QUIT", "a check resets its connection when it has the reply");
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
    let Some(deciding) = deciding(&steps)? else { return Ok(None) };
    let Step { line, sent, reply } = steps.swap_remove(deciding);
    if !steps.is_empty() || sent < request.len() {
        notes.changed(
            &line.location,
            "the check sends the requests before this line at once, and expects only this reply",
        );
    }
    request.truncate(sent);
    let text = String::from_utf8_lossy(&request).to_ascii_lowercase();
    // Nothing tells a password in a binary protocol from its other bytes.
    let is_binary = request.iter().any(|byte| !byte.is_ascii_graphic() && !byte.is_ascii_whitespace());
    let is_secret = has_variable
        || is_binary
        || is_credential(&text)
        || ["login", "cookie", "key"].iter().any(|word| text.contains(word));
    Ok(Some(Dialogue { request, is_secret, expect: reply }))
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
