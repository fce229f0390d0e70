//! The daemon's log events, from the calls of `tracing` macros and of `condition!` in the source.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::Result;

use super::markdown::{code_list, table};
use super::source_scan::{Call, arguments, calls, crate_code, daemon_crates, unquote};
use super::{Parts, unless};

/// The events by level, and by their message in lower case.
type Events = BTreeMap<&'static str, BTreeMap<String, Event>>;

/// All calls with one level and message.
#[derive(Default)]
struct Event {
    message: String,
    fields: Vec<String>,
    is_problem: bool,
}

pub(super) fn parts(crates: &Path) -> Result<Parts> {
    let (mut events, mut problems) = (Events::new(), Vec::new());
    for directory in daemon_crates(crates) {
        let name = directory.file_name().unwrap_or_default().display();
        problems.extend(
            collect(&crate_code(&directory), &mut events).iter().map(|text| format!("crates/{name}: {text}")),
        );
    }
    let parts = events.into_iter().map(|(level, events)| {
        let rows = events.into_values().map(|event| {
            let problem = if event.is_problem { " (problem)" } else { "" };
            let message =
                if event.message.contains('`') { format!("` {} `", event.message) } else { event.message };
            [format!("`{message}`{problem}"), code_list(event.fields)]
        });
        (level.to_owned(), table(["message", "fields"], rows))
    });
    unless(&problems, parts.collect())
}

/// Adds the events of one crate's source, and returns the calls that it cannot describe.
fn collect(source: &str, events: &mut Events) -> Vec<String> {
    let mut problems = Vec::new();
    // The calls with `$` are those in the definition of `condition!`.
    for call in calls(source).iter().filter(|call| !call.fields.iter().any(|(name, _)| name.starts_with('$')))
    {
        let messages = messages(source, call);
        if messages.is_empty() {
            let line = source[call.offset..].lines().next().unwrap_or_default();
            problems.push(format!(
                "cannot list the messages of `{line}`: pass a fixed string literal as the message, and the rest as fields"
            ));
        }
        let mut levels = vec![(call.level, call.fields.clone())];
        if call.severity.is_some_and(|severity| !severity.contains("Severity::")) {
            levels.push(("error", [&call.fields[..], &[("ready", "false")]].concat()));
        }
        for (level, fields) in levels {
            for message in &messages {
                let event = events.entry(level).or_default().entry(message.to_lowercase()).or_default();
                event.message.clone_from(message);
                event.is_problem |= call.severity.is_some();
                for (name, _) in &fields {
                    if !event.fields.iter().any(|known| known == name) {
                        event.fields.push((*name).to_owned());
                    }
                }
            }
        }
    }
    problems
}

/// Returns the messages that a call can log. One `{variable}` in its message stands for each of the variable's values.
fn messages(source: &str, call: &Call<'_>) -> Vec<String> {
    let Some((variable, _)) = call.message.split_once('{').and_then(|(_, rest)| rest.split_once('}')) else {
        return vec![call.message.clone()];
    };
    let values = values(source, call.offset, variable).unwrap_or_default();
    values.iter().map(|value| call.message.replace(&format!("{{{variable}}}"), value)).collect()
}

/// Returns the string literals that the last `let` before `offset` can bind to `variable`. They are in its expression, or
/// else in a function that the expression calls.
fn values(source: &str, offset: usize, variable: &str) -> Option<Vec<String>> {
    let function = &source[source[..offset].rfind("fn ")?..offset];
    let (pattern, expression) = function.rmatch_indices("let ").find_map(|(start, keyword)| {
        let (pattern, rest) = function[start + keyword.len()..].split_once('=')?;
        let binds = !variable.is_empty() && words(pattern).any(|word| word == variable);
        binds.then(|| (pattern, rest.split(";\n").next().unwrap_or(rest)))
    })?;
    let before = &pattern[..pattern.find(variable)?];
    let position = before.rsplit_once('(').map(|(_, elements)| elements.matches(',').count());
    let called = words(expression).filter_map(|name| body(source, name));
    std::iter::once(expression)
        .chain(called)
        .map(|code| literals(code, position))
        .find(|found| !found.is_empty())
}

fn words(code: &str) -> impl Iterator<Item = &str> {
    code.split(|letter: char| !letter.is_alphanumeric() && letter != '_').filter(|word| !word.is_empty())
}

/// Returns the text of the function `name`.
fn body<'a>(source: &'a str, name: &str) -> Option<&'a str> {
    let start = source.find(&format!("fn {name}("))?;
    let line = source[..start].rsplit('\n').next()?;
    let indent = &line[..line.len() - line.trim_start().len()];
    source[start..].split(&format!("\n{indent}}}\n")).next()
}

/// Returns the string literals in `code` that have no placeholder. With a position, only those at that place in a tuple.
fn literals(code: &str, position: Option<usize>) -> Vec<String> {
    let found: Vec<String> = match position {
        None => code.split('"').skip(1).step_by(2).map(str::to_owned).collect(),
        Some(position) => code
            .match_indices('(')
            .filter(|(start, _)| code[..*start].ends_with([' ', '(']))
            .filter_map(|(start, _)| arguments(&code[start + 1..]).get(position).copied())
            .filter(|element| element.starts_with('"') && element.ends_with('"'))
            .map(unquote)
            .collect(),
    };
    found.into_iter().filter(|literal| !literal.contains('{')).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listed(source: &str) -> Vec<String> {
        let mut events = Events::new();
        let problems = collect(source, &mut events);
        let events = events.iter().flat_map(|(level, events)| {
            events
                .values()
                .map(move |event| format!("{level} {} [{}]", event.message, event.fields.join(" ")))
        });
        if problems.is_empty() { events.collect() } else { vec!["problem".to_owned()] }
    }

    #[test]
    fn variable_message_is_listed_with_each_value() {
        let source = r#"
fn log() {
    let (topic, summary) = describe(x);
    condition!(code, severity, summary, &detail, %vip);
    let noun = if x { "gateway" } else { "VIP" };
    tracing::info!(target: "phalanx", via = "arp", "{noun} advertised");
}
fn describe(x: bool) -> (&str, &str) {
    if x { ("a", "one") } else { (format!("{x}"), "two") }
}
"#;
        let expected = [
            "error one [vip code severity detail ready]",
            "error two [vip code severity detail ready]",
            "info gateway advertised [via]",
            "info VIP advertised [via]",
            "warn one [vip code severity detail]",
            "warn two [vip code severity detail]",
        ];
        assert_eq!(listed(source), expected);
    }

    #[test]
    fn message_that_is_only_known_at_run_time_is_a_problem() {
        assert_eq!(
            listed("fn log(error: Error) {\n    tracing::warn!(\"failed: {error}\");\n}\n"),
            ["problem"]
        );
    }
}
