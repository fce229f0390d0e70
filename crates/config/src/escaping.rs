//! Escapes control, direction and invisible characters in whole outputs, without changing what JSON or TOML means.

use std::fmt::Write as _;

use toml_parser::lexer::TokenKind;

use crate::lookalike_characters::is_unprintable;

/// Escapes the unprintable characters in lines of text, except line feeds and tabs. The notation is TOML's.
pub fn printable_lines(text: &str) -> String {
    escape(text, needs_escape, toml_escape)
}

/// Escapes the unprintable characters in JSON. They can only occur in strings.
pub fn printable_json(json: &str) -> String {
    escape(json, needs_escape, |character, out| {
        // RFC 8259 §7: a character outside the Basic Multilingual Plane becomes a surrogate pair.
        for unit in character.encode_utf16(&mut [0; 2]) {
            let _ = write!(out, "\\u{unit:04x}");
        }
    })
}

/// Escapes the unprintable characters in TOML. A literal string has no escapes, so it becomes a basic string.
pub fn printable_toml(toml: &str) -> String {
    if !toml.contains(needs_escape) {
        return toml.to_owned();
    }
    let source = toml_parser::Source::new(toml);
    let mut out = String::with_capacity(toml.len());
    for token in source.lex() {
        let Some(raw) = source.get(token) else { continue };
        let is_literal = matches!(token.kind(), TokenKind::LiteralString | TokenKind::MlLiteralString);
        if is_literal && raw.as_str().contains(needs_escape) {
            let mut value = String::new();
            let _ = raw.decode_scalar(&mut value, &mut ());
            let is_special = |character| is_unprintable(character) || matches!(character, '"' | '\\');
            out.extend(["\"", &escape(&value, is_special, toml_escape), "\""]);
        } else {
            out += &printable_lines(raw.as_str());
        }
    }
    out
}

const fn needs_escape(character: char) -> bool {
    !matches!(character, '\n' | '\t' | ' '..='~') && is_unprintable(character)
}

fn toml_escape(character: char, out: &mut String) {
    let _ = match u32::from(character) {
        code @ ..=0xffff => write!(out, "\\u{code:04x}"),
        code => write!(out, "\\U{code:08x}"),
    };
}

fn escape(text: &str, is_escaped: impl Fn(char) -> bool, write: impl Fn(char, &mut String)) -> String {
    let mut out = String::with_capacity(text.len());
    for character in text.chars() {
        if is_escaped(character) { write(character, &mut out) } else { out.push(character) }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    /// ESC, CR, DEL, the 8-bit CSI, a right-to-left override, an isolate and a tag.
    const UNPRINTABLE: &str = "\u{1b}\r\u{7f}\u{9b}\u{202e}\u{2066}\u{e0041}";

    #[test]
    fn lines_keep_their_layout() {
        assert_eq!(printable_lines("ä\tb\u{1b}[2J\r\n\u{202e}"), "ä\tb\\u001b[2J\\u000d\n\\u202e");
    }

    #[test]
    fn json_and_toml_keep_their_values() {
        // The TOML writer chooses the kind of string by the quotes, backslashes and line feeds in it.
        for rest in ["", "\"", "\\", "'", "\"'", "\n", "\"\\\n", "\n'''\"\"\""] {
            for character in UNPRINTABLE.chars() {
                let value = format!("{rest}a{character}b{rest}");
                let json = printable_json(&serde_json::to_string(&value).unwrap());
                assert_eq!(serde_json::from_str::<String>(&json).unwrap(), value);
                let table = toml::Table::from_iter([("key".to_owned(), value.into())]);
                let toml = printable_toml(&table.to_string());
                assert_eq!(toml.parse::<toml::Table>().unwrap(), table, "{toml}");
                assert!(json.is_ascii() && toml.is_ascii() && !(json + &toml).contains(character), "{toml}");
            }
        }
    }
}
