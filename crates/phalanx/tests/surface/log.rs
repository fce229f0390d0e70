//! The fields of log events. Most events need a fault that is hard to provoke, so this test finds their `tracing` calls
//! in the source. The cluster test checks the events of a failover in a real JSON log.

use super::inventory::{Checked, LogEvent, assert_kept, columns, crates, ensure};
use super::source_scan::{Call, calls};

/// Entries are [`LogEvent`]s. Every call with the entry's message must have its fields.
#[test]
fn released_log_events_keep_their_fields() {
    let source = super::source(|_| true);
    let calls = calls(&source);
    let controls = [
        "info services:integer source no such event",
        "info other:integer source configuration reloaded",
        "error services:integer source configuration reloaded",
        "info - reference no such event",
        "info other:integer reference configuration reloaded",
        "error services:integer reference configuration reloaded",
    ];
    let page = std::fs::read_to_string(crates().join("../docs/reference/log-events.md")).expect("the page");
    assert_kept("log", &controls, |entry| match columns(entry) {
        [_, _, "reference", _] => check_reference(&page, &LogEvent::parse(entry)),
        _ => check(&calls, &LogEvent::parse(entry)),
    });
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
fn fields_of_conditions_are_found() {
    let calls = calls(r#"condition!(Code::One, Severity::Warning, "one", &text, %a);"#);
    let check = |entry| check(&calls, &LogEvent::parse(entry));
    assert_eq!(check("warn a:string,detail:string source one"), Ok(()));
    assert!(check("error a:string source one").is_err());
    assert!(check("warn ready:boolean source one").is_err());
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
            let field = call.fields.iter().find(|(key, _)| key == name);
            let (_, value) = field.ok_or(format!("the field {name} is missing"))?;
            // The sigils format a value as a string. The type of a value without one is only known at run time.
            ensure(
                kind.starts_with("string") || !value.starts_with(['%', '?']),
                format!("{name} has become a string"),
            )?;
        }
    }
    Ok(())
}

/// Checks an event against the page that `cargo xtask reference` generates, which lists each value of a variable message.
fn check_reference(page: &str, event: &LogEvent<'_>) -> Checked {
    let start = format!("| `{}`", event.message);
    let mut is_listed = false;
    for table in page.split("<!-- generated: ").skip(1) {
        let Some(fields) = table.lines().find_map(|row| row.strip_prefix(&start)) else { continue };
        is_listed = true;
        let [level, _] = columns(table);
        event.check_level(level)?;
        for (name, _) in &event.fields {
            ensure(fields.contains(&format!("`{name}`")), format!("the field {name} is missing"))?;
        }
    }
    ensure(is_listed, "the reference has no event with this message; if it was reworded, update the entry")
}
