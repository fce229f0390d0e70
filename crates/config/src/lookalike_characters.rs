//! Detects lookalike characters, and escapes text for printing.
//!
//! Text that is pasted from a word processor, a chat or a web page may contain quotes, spaces and dashes that only look
//! like ASCII. An error about such a line is confusing unless it names the character.

/// The maximum number of characters of a value that a message quotes.
const MAX_VALUE_CHARS: usize = 80;
/// The maximum number of characters in a message, which may quote several values.
const MAX_MESSAGE_CHARS: usize = 800;

/// Describes the first lookalike or invisible character in `text`, and how to fix it.
pub fn lookalike(text: &str) -> Option<String> {
    text.chars().find_map(describe_character)
}

/// Like [`lookalike`], but falls back to the first non-ASCII character, which may resemble an ASCII one.
pub fn describe_non_ascii(text: &str) -> Option<String> {
    lookalike(text).or_else(|| {
        let foreign = text.chars().find(|character| !character.is_ascii())?;
        Some(format!("the character {foreign} ({}), which is not plain ASCII", code(foreign)))
    })
}

/// Describes what is easy to overlook in a value: a character outside ASCII, or a space at either end.
pub(super) fn describe_stray(text: &str) -> Option<String> {
    describe_non_ascii(text)
        .or_else(|| (text.trim() != text).then(|| "a leading or trailing space".to_owned()))
}

fn code(character: char) -> String {
    format!("U+{:04X}", u32::from(character))
}

fn describe_character(character: char) -> Option<String> {
    if character.is_ascii() && character != '`' {
        return None;
    }
    let code = code(character);
    Some(match character {
        '“' | '”' | '„' | '‟' | '″' | '‶' | '«' | '»' | '＂' => {
            format!("a curly quote {character} ({code}): replace it with a straight quote (\")")
        }
        '‘' | '’' | '‚' | '‛' | '′' | '´' | '‹' | '›' | '＇' | '`' => {
            format!("a typographic quote {character} ({code}): replace it with a straight quote (\")")
        }
        '\u{a0}' | '\u{202f}' => format!("a no-break space ({code}): replace it with a plain space"),
        '\u{1680}' | '\u{2000}'..='\u{200a}' | '\u{205f}' | '\u{3000}' => {
            format!("a typographic space ({code}): replace it with a plain space")
        }
        '\u{2028}' | '\u{2029}' | '\u{85}' => {
            format!("a Unicode line separator ({code}): replace it with a plain line break")
        }
        '\u{200b}' => format!("a zero-width space ({code}): remove it"),
        _ if is_invisible(character) => {
            format!("an invisible character ({code}): remove it, or retype the line")
        }
        '\u{2010}'..='\u{2015}' | '−' | '﹣' => {
            format!("a typographic dash {character} ({code}): write -")
        }
        '…' => format!("an ellipsis … ({code}): replace it with the full text"),
        '！'..='～' => {
            let plain = char::from_u32(u32::from(character) - 0xfee0).unwrap_or(' ');
            format!("a full-width {character} ({code}): write {plain}")
        }
        '、' | '،' => format!("a non-ASCII comma {character} ({code}): write ,"),
        '。' | '․' => format!("a non-ASCII dot {character} ({code}): write ."),
        _ => return None,
    })
}

/// Returns true for a control, direction or invisible character.
pub(super) const fn is_unprintable(character: char) -> bool {
    matches!(character, '\0'..='\u{1f}' | '\u{7f}'..='\u{9f}') || is_invisible(character)
}

/// Returns true if a terminal shows nothing for the character, or lets it change the adjacent text.
const fn is_invisible(character: char) -> bool {
    matches!(
        character,
        '\u{ad}'
            | '\u{34f}'
            | '\u{61c}'
            | '\u{115f}'
            | '\u{1160}'
            | '\u{180e}'
            | '\u{200b}'..='\u{200f}'
            | '\u{2028}'..='\u{202e}'
            | '\u{2060}'..='\u{206f}'
            | '\u{3164}'
            | '\u{fe00}'..='\u{fe0f}'
            | '\u{feff}'
            | '\u{fff9}'..='\u{fffb}'
            | '\u{e0000}'..='\u{e0fff}'
    )
}

/// Escapes control and invisible characters, so that an untrusted file cannot forge terminal output.
pub fn printable(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for character in text.chars() {
        if is_unprintable(character) {
            out.extend(character.escape_default());
        } else {
            out.push(character);
        }
    }
    out
}

/// Escapes and truncates a value for use in a message.
pub fn shown(text: &str) -> String {
    excerpt(text, MAX_VALUE_CHARS)
}

/// Escapes and truncates a whole message.
pub(super) fn message(text: &str) -> String {
    excerpt(text, MAX_MESSAGE_CHARS)
}

fn excerpt(text: &str, most: usize) -> String {
    truncate(&printable(&truncate(text, most)), most)
}

fn truncate(text: &str, most: usize) -> String {
    match text.char_indices().nth(most) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

/// Formats a count followed by the singular or the plural phrase.
pub fn counted(count: usize, one: &str, many: &str) -> String {
    format!("{count} {}", if count == 1 { one } else { many })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lookalike_characters_are_named() {
        for (text, words) in [
            ("“web”", "curly quote “ (U+201C)"),
            ("„web“", "(U+201E)"),
            ("‘web’", "typographic quote"),
            ("a\u{a0}b", "no-break space (U+00A0)"),
            ("a\u{202f}b", "no-break space (U+202F)"),
            ("10.0.1.11\u{200b}", "zero-width space (U+200B)"),
            ("\u{feff}10.0.1.11", "invisible character (U+FEFF)"),
            ("a\u{ad}b", "(U+00AD)"),
            ("site–a", "write -"),
            ("－5", "write -"),
            ("１０", "full-width １ (U+FF11): write 1"),
        ] {
            let named = lookalike(text).unwrap_or_default();
            assert!(named.contains(words), "{text:?}: {named}");
        }
        for plain in ["\"web\"", "site-a", "10.0.1.11", "Schlüssel", ""] {
            assert_eq!(lookalike(plain), None, "{plain}");
        }
        // A Cyrillic letter that resembles a Latin one is reported where only ASCII is allowed.
        assert!(describe_non_ascii("w\u{435}b").is_some_and(|named| named.contains("U+0435")));
        assert_eq!(describe_non_ascii("web"), None);
    }

    #[test]
    fn output_is_escaped_and_truncated() {
        assert_eq!(printable("a\u{1b}[31mb\nc\u{202e}d"), "a\\u{1b}[31mb\\nc\\u{202e}d");
        assert_eq!(printable("Schlüssel 10.0.1.11"), "Schlüssel 10.0.1.11");
        assert_eq!(shown(&"x".repeat(81)), format!("{}…", "x".repeat(80)));
        assert_eq!(shown(&"ü".repeat(80)), "ü".repeat(80));
    }

    #[test]
    fn count_of_one_is_singular() {
        let formatted = |count| counted(count, "flow is", "flows are");
        assert_eq!([formatted(0), formatted(1), formatted(2)], ["0 flows are", "1 flow is", "2 flows are"]);
    }
}
