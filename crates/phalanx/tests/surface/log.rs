//! The fields of log events. Most events need a fault that is hard to provoke, so this test finds their `tracing` calls
//! in the source. The cluster test checks the events of a failover in a real JSON log.

use super::inventory::{Checked, LogEvent, assert_kept, ensure};

/// Entries are [`LogEvent`]s. Every call with the entry's message must have its fields.
#[test]
fn released_log_events_keep_their_fields() {
    let source = super::source(|name| !["lab", "sim", "testkit"].contains(&name));
    let calls = calls(&source);
    let controls = [
        "info services:integer source no such event",
        "info other:integer source configuration reloaded",
        "error services:integer source configuration reloaded",
    ];
    assert_kept("log", &controls, |entry| check(&calls, &LogEvent::parse(entry)));
}

#[test]
fn fields_are_found_in_every_form_of_call() {
    let calls = calls(r#"tracing::warn!(%a, b = f(x, ")"), c = ?y, d, "one, \"two\" {}", e);"#);
    let check = |fields| check(&calls, &LogEvent::parse(&format!(r#"warn {fields} source one, "two" {{}}"#)));
    assert_eq!(check("a:string,b:integer,c:string,d:boolean"), Ok(()));
    for wrong in ["a:integer", "c:boolean", "e:string", "x:string"] {
        assert!(check(wrong).is_err(), "{wrong}");
    }
}

#[test]
fn fields_of_notices_are_found() {
    let calls = calls(r#"notice!(notices, TOPIC, Severity::Warning, "one", &text, %a);"#);
    let check = |entry| check(&calls, &LogEvent::parse(entry));
    assert_eq!(check("warn a:string,detail:string source one"), Ok(()));
    assert!(check("error a:string source one").is_err());
    assert!(check("warn ready:boolean source one").is_err());
}

/// A call of a `tracing` macro, or of `notice!`.
struct Call<'a> {
    level: &'static str,
    /// The log macro's arguments before the message: the event's fields.
    fields: Vec<&'a str>,
    message: String,
}

fn check(calls: &[Call<'_>], event: &LogEvent<'_>) -> Checked {
    let calls: Vec<&Call<'_>> = calls.iter().filter(|call| call.message == event.message).collect();
    ensure(
        !calls.is_empty(),
        "no event has this message; if it was reworded, update the message in the entry",
    )?;
    for call in calls {
        event.check_level(call.level)?;
        for (name, kind) in &event.fields {
            let value = call.fields.iter().find_map(|field| {
                let (key, value) = field.split_once(" = ").unwrap_or((field, field));
                (key.trim_start_matches(['%', '?']) == *name).then_some(value)
            });
            let value = value.ok_or(format!("the field {name} is missing"))?;
            // The sigils format a value as a string. The type of a value without one is only known at run time.
            ensure(
                kind.starts_with("string") || !value.starts_with(['%', '?']),
                format!("{name} has become a string"),
            )?;
        }
    }
    Ok(())
}

/// Returns the calls in `source` that have a literal message.
fn calls(source: &str) -> Vec<Call<'_>> {
    let mut calls = Vec::new();
    for level in LogEvent::LEVELS {
        for (start, name) in source.match_indices(&format!("{level}!(")) {
            let mut fields = arguments(&source[start + name.len()..]);
            if let Some(index) = fields.iter().position(|argument| argument.starts_with('"')) {
                let message = unquote(fields[index]);
                fields.truncate(index);
                calls.push(Call { level, fields, message });
            }
        }
    }
    for (start, name) in source.match_indices("notice!(") {
        if let [_, _, severity, summary, _, fields @ ..] = &arguments(&source[start + name.len()..])[..]
            && summary.starts_with('"')
        {
            let (level, added): (_, &[&str]) = if severity.ends_with("NotReady") {
                ("error", &["ready", "detail"])
            } else {
                ("warn", &["detail"])
            };
            calls.push(Call { level, fields: [fields, added].concat(), message: unquote(summary) });
        }
    }
    calls
}

/// Splits the text after a call's opening parenthesis into the call's arguments.
fn arguments(text: &str) -> Vec<&str> {
    let (mut arguments, mut start, mut depth, mut in_string) = (Vec::new(), 0, 0, false);
    let mut characters = text.char_indices();
    while let Some((index, character)) = characters.next() {
        match character {
            '\\' => _ = characters.next(),
            '"' => in_string = !in_string,
            _ if in_string => {}
            '(' | '[' | '{' => depth += 1,
            ',' | ')' if depth == 0 => {
                arguments.push(text[start..index].trim());
                start = index + 1;
                if character == ')' {
                    break;
                }
            }
            ')' | ']' | '}' => depth -= 1,
            _ => {}
        }
    }
    arguments
}

/// Returns the text of a string literal, with continued lines joined.
fn unquote(literal: &str) -> String {
    let lines = literal[1..literal.len() - 1].split("\\\n").map(str::trim_start);
    lines.collect::<String>().replace("\\\"", "\"")
}
