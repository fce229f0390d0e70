//! Reads the crates' source, and finds the calls that log an event. `cargo xtask reference` includes this file too.

use std::path::{Path, PathBuf};

/// Returns the directories of the crates whose log events can come from the daemon, sorted by name.
pub(crate) fn daemon_crates(crates: &Path) -> Vec<PathBuf> {
    let mut directories = sorted_entries(crates);
    directories.retain(|path| !path.ends_with("lab"));
    directories
}

/// Returns a crate's Rust source, without its tests.
pub(crate) fn crate_source(directory: &Path) -> String {
    let mut text = String::new();
    append_source(&directory.join("src"), &mut text);
    text
}

fn append_source(path: &Path, text: &mut String) {
    if path.file_stem().is_some_and(|stem| stem == "tests") {
        return;
    }
    if path.is_dir() {
        sorted_entries(path).iter().for_each(|entry| append_source(entry, text));
    } else if path.extension().is_some_and(|extension| extension == "rs") {
        let file = std::fs::read_to_string(path).expect("a source file");
        text.extend(file.lines().take_while(|line| *line != "mod tests {").flat_map(|line| [line, "\n"]));
    }
}

/// Returns [`crate_source`] without comment lines.
pub(crate) fn crate_code(directory: &Path) -> String {
    let source = crate_source(directory);
    source.split_inclusive('\n').filter(|line| !line.trim_start().starts_with("//")).collect()
}

fn sorted_entries(directory: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(directory).expect("a directory");
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.expect("an entry").path()).collect();
    paths.sort();
    paths
}

/// A call of a `tracing` macro, or of `condition!`.
pub(crate) struct Call<'a> {
    /// The position of the macro's name in the source.
    pub(crate) offset: usize,
    /// The event's level. For a condition whose severity is a variable, it is the lower one.
    pub(crate) level: &'static str,
    /// The expression for the severity of a condition.
    pub(crate) severity: Option<&'a str>,
    /// The name and the expression of each field.
    pub(crate) fields: Vec<(&'a str, &'a str)>,
    /// The message's format string.
    pub(crate) message: String,
}

/// Returns the calls in `code`.
pub(crate) fn calls(code: &str) -> Vec<Call<'_>> {
    let mut calls = Vec::new();
    for level in ["error", "warn", "info", "debug", "trace"] {
        for (offset, name) in code.match_indices(&format!("{level}!(")) {
            let arguments = arguments(&code[offset + name.len()..]);
            if let Some(index) = arguments.iter().position(|argument| argument.starts_with('"')) {
                let (fields, message) = (fields(&arguments[..index]), unquote(arguments[index]));
                calls.push(Call { offset, level, severity: None, fields, message });
            }
        }
    }
    for (offset, name) in code.match_indices("condition!(") {
        if let [_, severity, summary, _, own @ ..] = &arguments(&code[offset + name.len()..])[..] {
            let (level, added): (_, &[&str]) = if severity.ends_with("NotReady") {
                ("error", &["code", "severity", "detail", "ready"])
            } else {
                ("warn", &["code", "severity", "detail"])
            };
            let message = if summary.starts_with('"') { unquote(summary) } else { format!("{{{summary}}}") };
            let fields = fields(&[own, added].concat());
            calls.push(Call { offset, level, severity: Some(severity), fields, message });
        }
    }
    calls
}

fn fields<'a>(arguments: &[&'a str]) -> Vec<(&'a str, &'a str)> {
    let fields = arguments.iter().filter(|argument| !argument.is_empty() && !argument.starts_with("target:"));
    let fields = fields.map(|field| field.split_once(" =").unwrap_or((field, field)));
    fields.map(|(name, value)| (name.trim_start_matches(['%', '?']), value.trim())).collect()
}

/// Splits the text after a call's opening parenthesis into the call's arguments.
pub(crate) fn arguments(text: &str) -> Vec<&str> {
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
pub(crate) fn unquote(literal: &str) -> String {
    let lines = literal[1..literal.len() - 1].split("\\\n").map(str::trim_start);
    lines.collect::<String>().replace("\\\"", "\"")
}
