//! Reads a `UDP_CHECK`, by `check_udp.c` and `read_hex_str` in `parser.c`.

use phalanx_config::{BytePattern, CheckProtocol, HealthDefinition, ReplyLength};

use super::statement::{Scope, Statement};
use super::{Reader, leading_number};

/// keepalived's default of `max_reply_length`.
const MAX_REPLY_LENGTH: u16 = 255;

pub(super) fn probe(checker: &Statement, reader: &mut Reader<'_>) -> Result<HealthDefinition, &'static str> {
    let payload = reader.setting_with(Scope(&[checker]), &["payload"], "hexadecimal digits", |statement| {
        pattern(statement).filter(|pattern| pattern.bytes().is_some())
    });
    if payload.is_none() {
        let what = "there is no payload, so the check sends the text \"health check\" in place of keepalived's filler";
        reader.notes.changed(&checker.location, what);
    }
    let required = checker.last(&["require_reply"]);
    let start = required.filter(|statement| statement.peek(1).is_some()).and_then(|statement| {
        reader.refuse_if(statement.has_variable(), statement);
        let found = pattern(statement);
        if found.is_none() {
            let why = "expected hexadecimal digits, so any reply passes, as in keepalived";
            reader.notes.left_out(&statement.location, "the expected reply", why);
        }
        Some(statement.location.with(found?))
    });
    let mut expect_length = None;
    if let Some(start) = &start {
        let mut limit = |keyword, default| {
            let written =
                reader.setting(Scope(&[checker]), &[keyword], "a number up to 65535", leading_number);
            written.map_or(default, |at| at.value)
        };
        let least = limit("min_reply_length", 0);
        let most = limit("max_reply_length", MAX_REPLY_LENGTH);
        if least > most || start.value.length() > usize::from(most) {
            return Err("max_reply_length is below min_reply_length or the length of the expected reply");
        }
        if usize::from(least) < start.value.length() {
            let what = "a reply that is shorter than the expected one fails, while keepalived compares only the bytes it has";
            reader.notes.changed(&start.location, what);
        }
        expect_length = Some(ReplyLength::Range(format!("{least}-{most}")));
    } else {
        for statement in checker.all(&["min_reply_length", "max_reply_length"]) {
            reader.leave_out(
                statement,
                "keepalived ignores it too, unless require_reply has the expected bytes",
            );
        }
    }
    if required.is_none() {
        let what = "silence passes, as before, but not within 10 s of an ICMP error, so a server that never replies returns \
                    that much later";
        reader.notes.changed(&checker.location, what);
    }
    Ok(HealthDefinition {
        kind: CheckProtocol::Udp,
        // Some servers take an empty datagram for an error, and keepalived sends none.
        send: payload.is_none().then(|| "health check".to_owned()),
        send_hex: payload.map(|at| at.value.to_string()),
        expect_reply: (required.is_some() && start.is_none()).then_some(true),
        expect_hex: start.map(|at| at.value.to_string()),
        expect_length,
        ..Default::default()
    })
}

/// Reads all arguments as bytes. A digit that is left over at the end of a word is a byte of its own.
fn pattern(statement: &Statement) -> Option<BytePattern> {
    let words = statement.arguments().iter().flat_map(|argument| argument.split_whitespace());
    let bytes = words
        .flat_map(|word| word.as_bytes().chunks(2))
        .map(|pair| format!("{:0>2} ", String::from_utf8_lossy(pair)));
    BytePattern::parse(&bytes.collect::<String>())
}
