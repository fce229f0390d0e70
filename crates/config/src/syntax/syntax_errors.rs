//! Explains TOML syntax errors in an operator's terms.
//!
//! The parser reports the token that it expected, which is rarely the real problem: it calls an unquoted address an
//! "invalid float". This module searches the line itself for common mistakes.

use crate::lookalike_characters::{lookalike, shown};
use crate::syntax::keepalived_terms;
use crate::syntax::port_range;
use crate::syntax::suggestions::{REPEATABLE, head, is_number};
use crate::syntax::toml_reader::Source;
use crate::syntax::values::whole_number;

/// If the error at `line` comes from an unclosed list, returns the line where that list begins. Later errors are then
/// unreliable.
pub(crate) fn open_list(source: &Source<'_>, line: usize, parser: &str) -> Option<usize> {
    let code = without_comment(source.line_text(line)).trim();
    let is_field_or_head = code.starts_with('[') || outside_quotes(code).contains('=');
    if !(parser.contains("array") && is_field_or_head) {
        return None;
    }
    let opens = |line: &usize| {
        let plain = outside_quotes(without_comment(source.line_text(*line)));
        plain.contains('=') && plain.matches('[').count() > plain.matches(']').count()
    };
    (1..=line).rev().take(LONGEST_LIST).find(opens)
}

/// The number of lines to search backwards for the start of a list. It exceeds the maximum number of seeds.
const LONGEST_LIST: usize = 1000;

/// Explains why `line` is not valid TOML and how to fix it. `parser` is the parser's own message.
pub(crate) fn cause(source: &Source<'_>, line: usize, parser: &str) -> String {
    let text = source.line_text(line);
    let code = without_comment(text);
    let diagnosis = if parser.contains("escape") {
        Some("in double quotes, \\ starts an escape sequence: write \\\\, or use single quotes".to_owned())
    } else if parser.starts_with("duplicate key") && !code.is_empty() {
        Some(duplicate(source, line, code))
    } else if code.trim_start().starts_with("```") {
        Some("this is a Markdown code fence: remove the line".to_owned())
    } else if let Some(lookalike) = lookalike(&outside_quotes(code)) {
        Some(format!("the line contains {lookalike}"))
    } else {
        keepalived_terms::line(code.trim()).or_else(|| in_line(code.trim()))
    };
    match diagnosis {
        Some(diagnosis) => diagnosis,
        None => format!("invalid TOML ({})", parser.trim_end_matches('.')),
    }
}

/// Returns a line of TOML without its trailing comment.
pub(crate) fn without_comment(line: &str) -> &str {
    let mut quote = None;
    let mut escaped = false;
    for (at, character) in line.char_indices() {
        match (quote, character) {
            (None, '#') => return &line[..at],
            (None, '"' | '\'') => quote = Some(character),
            (Some('"'), '\\') if !escaped => {
                escaped = true;
                continue;
            }
            (Some(open), _) if character == open && !escaped => quote = None,
            _ => {}
        }
        escaped = false;
    }
    line
}

/// Returns the line of the header to which `line` belongs, which is `line` itself for a header.
pub(crate) fn header_above(source: &Source<'_>, line: usize) -> Option<usize> {
    let is_header = |line: &usize| header_name(without_comment(source.line_text(*line)).trim()).is_some();
    (1..=line).rev().take(LONGEST_LIST).find(is_header)
}

/// Returns the section's name if `code` is a header, in single or double brackets.
pub(crate) fn header_name(code: &str) -> Option<&str> {
    let name = code.strip_prefix('[')?.strip_suffix(']')?.trim_matches(['[', ']', ' ']);
    let is_name = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
    (is_name && !name.is_empty()).then_some(name)
}

/// Returns the parts of the line outside double quotes, where every character is syntax.
fn outside_quotes(code: &str) -> String {
    let parts: Vec<&str> = code.split('"').collect();
    // With an unclosed quote it is unclear what is quoted, so return the whole line.
    if parts.len().is_multiple_of(2) { code.to_owned() } else { parts.into_iter().step_by(2).collect() }
}

fn duplicate(source: &Source<'_>, line: usize, code: &str) -> String {
    let code = code.trim();
    if let Some(section) = header_name(code).filter(|name| REPEATABLE.contains(name)) {
        let is_single = |line: &usize| {
            let code = without_comment(source.line_text(*line)).trim();
            header_name(code) == Some(section) && !code.starts_with("[[")
        };
        let earlier = (1..line).rev().find(is_single).filter(|_| code.starts_with("[["));
        let place = earlier.map_or_else(|| "for each".to_owned(), |line| format!("on line {line} too"));
        return format!(
            "this section is repeatable and needs double brackets: write {} {place}",
            head(section)
        );
    }
    let is_head = code.starts_with('[');
    let name = if is_head { code } else { code.split('=').next().unwrap_or(code).trim() };
    let same = |earlier: &usize| {
        let earlier = without_comment(source.line_text(*earlier)).trim();
        if is_head { earlier == code } else { earlier.split('=').next().map(str::trim) == Some(name) }
    };
    // A duplicate field is in the same section, so search upwards only as far as the section header.
    let own = |earlier: &usize| is_head || !source.line_text(*earlier).trim_start().starts_with('[');
    let first = (1..line).rev().take_while(own).find(same);
    let first = first.map(|first| format!(" (also on line {first})")).unwrap_or_default();
    let what = if is_head { "merge the two sections" } else { "remove one" };
    format!("{} is defined twice{first}: {what}", shown(name))
}

/// Diagnoses a line that contains no lookalike characters.
fn in_line(code: &str) -> Option<String> {
    if ["<<<<<<<", "=======", ">>>>>>>", "|||||||"].iter().any(|mark| code.starts_with(mark)) {
        return Some("this is a merge conflict marker: resolve the conflict".to_owned());
    }
    if code.starts_with("//") || code.starts_with(';') || code.starts_with("--") || code.starts_with("/*") {
        return Some("TOML comments start with #".to_owned());
    }
    if code.starts_with('<') {
        return Some("this is HTML or XML: check that this is the right file".to_owned());
    }
    if code.starts_with('{') {
        return Some("this is JSON: write TOML, as in docs/reference/phalanx.toml".to_owned());
    }
    if code.starts_with('[') && !code.contains('=') && !code.ends_with(']') {
        return Some(format!("the section header has no closing ]: {}", shown(code)));
    }
    // The advice below repeats the value.
    if code.strip_prefix("password").is_some_and(|rest| !rest.starts_with('_')) {
        return Some("a password belongs in a file of its own: write password_file = \"PATH\"".to_owned());
    }
    let has_field =
        |key| code.split(|character: char| !character.is_ascii_alphabetic()).any(|word| word == key);
    if has_field("send") || has_field("command") || has_field("path") && code.contains('?') {
        return None;
    }
    let Some((key, value)) = code.split_once('=') else {
        return without_equals_sign(code);
    };
    let (key, value) = (key.trim(), value.trim());
    if key.is_empty() {
        return None;
    }
    if value.is_empty() {
        return Some(format!("{} has no value: set one, or remove the line", shown(key)));
    }
    if value.contains(" //") || value.contains(" /*") {
        return Some("TOML comments start with #".to_owned());
    }
    if let Some((_, next)) = outside_quotes(value).split_once(',')
        && next.contains('=')
    {
        return Some("put each field on its own line".to_owned());
    }
    if let Some(rest) = value.strip_suffix([';', ',']) {
        return Some(format!(
            "unexpected trailing '{}': write {}",
            &value[rest.len()..],
            shown(&format!("{key} = {rest}"))
        ));
    }
    if let Some(list) = value.strip_prefix('[') {
        let items = list.trim_end_matches(']').split(',');
        return items.map(str::trim).find_map(item_without_quotes);
    }
    match value.chars().next()? {
        quote @ ('"' | '\'') if value.matches(quote).count() == 1 => {
            Some(format!("the closing quote {quote} is missing"))
        }
        '"' | '\'' if value.contains("\", \"") || value.contains("\",\"") => {
            Some(format!("multiple values must be in a list: write {}", shown(&format!("{key} = [{value}]"))))
        }
        '"' | '\'' | '{' | '=' => None,
        _ => Some(without_quotes(key, value)),
    }
}

fn without_equals_sign(code: &str) -> Option<String> {
    // The line may be an item of a multi-line list.
    if let Some(item) = code.strip_suffix([',', ']']).or(Some(code)).filter(|item| !item.contains([' ', ':']))
        && code != item
    {
        return item_without_quotes(item.trim());
    }
    let (key, value) = code.split_once(':').or_else(|| code.split_once(char::is_whitespace))?;
    let is_key =
        !key.is_empty() && key.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(&byte));
    is_key.then(|| match value.trim() {
        "" => format!("a section name needs brackets: write [{key}]"),
        value => {
            let is_plain = value.starts_with(['"', '\'', '[']) || value.parse::<f64>().is_ok();
            let value = if is_plain || ["true", "false"].contains(&value) {
                value.to_owned()
            } else {
                format!("\"{value}\"")
            };
            format!(
                "expected = between the field and its value: write {}",
                shown(&format!("{key} = {value}"))
            )
        }
    })
}

fn item_without_quotes(item: &str) -> Option<String> {
    let plain = !item.is_empty() && !item.contains(['"', '\'', '[', '{']) && item.parse::<f64>().is_err();
    plain.then(|| format!("strings in a list need quotes: write \"{}\"", shown(item)))
}

fn without_quotes(key: &str, value: &str) -> String {
    match value.to_ascii_lowercase().as_str() {
        truth @ ("true" | "false") => return format!("{truth} must be lower case"),
        "yes" | "on" => return format!("write {} = true", shown(key)),
        "no" | "off" if key != "cache" => return format!("write {} = false", shown(key)),
        _ => {}
    }
    if is_number(key) {
        return match whole_number(value) {
            Some(number) => format!("a number must be plain digits: write {} = {number}", shown(key)),
            None if key == "port"
                && let Some(ports) = port_range::suggest(value) =>
            {
                format!("a service's range or \"all\" needs quotes: write port = {ports}")
            }
            None if key == "port" && value.contains([',', ' ', '-']) => {
                format!("port takes one number or range, not {}: write a [[service]] for each", shown(value))
            }
            None => format!("{} takes one whole number, not {}", shown(key), shown(value)),
        };
    }
    // Hide the hash seed: it is a secret, and errors are logged.
    let value = if key == "hash_seed" { "…" } else { value.trim_matches(['"', '\'']) };
    format!("strings need quotes: write {}", shown(&format!("{key} = \"{value}\"")))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use toml::de::DeTable;

    use super::*;

    /// Returns the number and the explanation of the first invalid line in `text`.
    fn diagnosis(text: &str) -> (usize, String) {
        let source =
            Source::new(Path::new("x"), text, crate::DocumentFormat::Toml, &crate::read::from_toml::SCHEMA);
        let (_, errors) = DeTable::parse_recoverable(text);
        let error = errors.first().unwrap_or_else(|| panic!("{text:?} is TOML"));
        let line = error.span().map_or(1, |span| source.line(span.start));
        (line, cause(&source, line, error.message()))
    }

    #[test]
    fn common_syntax_mistakes_get_a_correction() {
        for (line, words) in [
            ("address = 10.0.1.11", "strings need quotes: write address = \"10.0.1.11\""),
            ("address = 2001:db8::1 # ours", "write address = \"2001:db8::1\""),
            ("hash_seed = 0a1b", "write hash_seed = \"…\""),
            ("name = web", "write name = \"web\""),
            ("name = web\"", "write name = \"web\""),
            ("linger = 15m", "write linger = \"15m\""),
            ("seeds = [10.0.1.11, 10.0.1.12]", "write \"10.0.1.11\""),
            ("seeds = [\"10.0.1.11\", 10.0.1.12]", "write \"10.0.1.12\""),
            ("seeds = \"10.0.1.11\", \"10.0.1.12\"", "write seeds = [\"10.0.1.11\", \"10.0.1.12\"]"),
            ("name = “web”", "curly quote “ (U+201C)"),
            ("name = ‘web’", "typographic quote ‘ (U+2018)"),
            ("name\u{a0}= \"web\"", "no-break space (U+00A0)"),
            ("name = \u{a0}\"web\"", "no-break space (U+00A0)"),
            ("\u{200b}name = \"web\"", "zero-width space (U+200B)"),
            ("weight = –1", "write -"),
            ("name: web", "write name = \"web\""),
            ("port: 80", "write port = 80"),
            ("member:", "write [member]"),
            ("```toml", "Markdown"),
            ("<html>", "HTML"),
            ("{\"member\": 1}", "JSON"),
            ("name \"web\"", "write name = \"web\""),
            ("port = 80;", "unexpected trailing ';': write port = 80"),
            ("port = 80,", "unexpected trailing ',': write port = 80"),
            ("port =", "port has no value"),
            ("drain = True", "true must be lower case"),
            ("drain = yes", "write drain = true"),
            ("name = \"web", "closing quote \" is missing"),
            ("max_flows = 1,000,000", "write max_flows = 1000000"),
            ("max_flows = 1M", "write max_flows = 1000000"),
            ("port = 080", "write port = 80"),
            ("port = 80-90", "write port = \"80-90\""),
            ("port = all", "write port = \"all\""),
            ("port = 80 // http", "TOML comments start with #"),
            ("port = 80, protocol = \"tcp\"", "its own line"),
            ("key_file = \"C:\\keys\"", "starts an escape sequence"),
            ("// old", "TOML comments start with #"),
            ("; old", "TOML comments start with #"),
            ("[member", "no closing ]"),
            ("<<<<<<< HEAD", "merge conflict"),
            ("a = 1\na = 2", "a is defined twice (also on line 1): remove one"),
            ("[a]\nb = 1\n[a]\nc = 1", "[a] is defined twice (also on line 1): merge the two sections"),
        ] {
            let (_, message) = diagnosis(line);
            assert!(message.contains(words), "{line:?}: {message}");
        }
    }

    #[test]
    fn unrecognised_error_keeps_the_parser_message() {
        assert!(diagnosis("port = = 80").1.starts_with("invalid TOML ("));
        // Characters inside quotes or comments are not blamed.
        let (line, message) = diagnosis("name = \"a “b”\" # – \nport = 80 80");
        assert!(line == 2 && !message.contains("curly"), "{message}");
    }
}
