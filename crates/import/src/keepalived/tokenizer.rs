//! Splits a line into words and braces.

use super::passwords::{self, Passwords};
use super::quoting;

/// The keywords whose argument keeps its quotes and escapes, for [`quoting`].
const ESCAPED: &[&str] = &["misc_path", "regex"];

/// Likewise, but only at the start of a statement, because they are also likely as names.
const SCRIPTS: &[&str] =
    &["script", "notify", "notify_master", "notify_backup", "notify_fault", "notify_stop"];

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Token {
    Word(String),
    Open,
    Close,
    /// The next token is written in a way that keepalived does not understand.
    Slip,
}

/// The line has a Jinja, Go or ERB template's syntax outside quotes.
pub(super) struct Template;

/// Returns a line without its comment, which starts at a `#` or `!` outside quotes. There, `\#` and `\!` stand for the
/// characters themselves (`decomment` in keepalived's `parser.c`).
pub(super) fn strip_comment(line: &str) -> String {
    let (mut code, mut is_quoted) = (String::new(), false);
    let mut characters = line.chars();
    while let Some(character) = characters.next() {
        match character {
            '#' | '!' if !is_quoted => break,
            '\\' => match characters.next() {
                Some(next @ ('#' | '!')) if !is_quoted => code.push(next),
                next => code.extend(['\\'].into_iter().chain(next)),
            },
            _ => {
                is_quoted ^= character == '"';
                code.push(character);
            }
        }
    }
    code.trim_matches(is_space).to_owned()
}

/// Returns the tokens of a line. Passwords go to `passwords` instead.
pub(super) fn tokenize(line: &str, passwords: &mut Passwords) -> Result<Vec<Token>, Template> {
    let (mut tokens, mut rest) = (Vec::new(), line);
    loop {
        rest = rest.trim_start_matches(is_space);
        let previous = if let Some(Token::Word(word)) = tokens.last() { word.as_str() } else { "" };
        if passwords::KEYWORDS.iter().any(|keyword| previous.eq_ignore_ascii_case(keyword)) {
            // A password may contain anything, so only a brace that stands alone counts.
            for word in rest.split(is_space) {
                if word == "}" { tokens.push(Token::Close) } else { passwords.insert(word) }
            }
            return Ok(tokens);
        }
        if starts_template(rest) {
            return Err(Template);
        }
        let is_first = matches!(tokens[..], [_] | [.., Token::Open, _]) && !rest.starts_with('{');
        let mut escaped = ESCAPED.iter().chain(if is_first { SCRIPTS } else { &[] });
        let is_escaped = escaped.any(|keyword| previous.eq_ignore_ascii_case(keyword));
        let (token, length, has_slip) = match rest.chars().next() {
            None => return Ok(tokens),
            Some('}') => (Token::Close, 1, false),
            Some(_) if is_escaped => {
                let mut written = &rest[..quoting::word_length(rest)];
                if line[..line.len() - rest.len()].contains('{') {
                    written = written.trim_end_matches('}');
                }
                (
                    Token::Word(written.to_owned()),
                    written.len(),
                    !written.starts_with('"') && written.contains(['#', '!']),
                )
            }
            Some('{') if previous != "path" => (Token::Open, 1, false),
            Some(_) => {
                let (word, length) = word(rest, previous == "path")?;
                let written = &rest[..length];
                // keepalived 2.2.7 removes comments twice, so an escaped `#` or `!` starts one after all.
                let has_slip = !written.starts_with('"') && (written != word || word.contains(['#', '!']));
                (Token::Word(word), length, has_slip)
            }
        };
        tokens.extend(has_slip.then_some(Token::Slip));
        tokens.push(token);
        rest = &rest[length..];
    }
}

/// Returns the word at the start of `text` without its quotes, and its length in `text`.
fn word(text: &str, keeps_braces: bool) -> Result<(String, usize), Template> {
    let mut word = String::new();
    let mut quote = None;
    let mut depth = 0_usize;
    let mut characters = text.char_indices().peekable();
    let end = loop {
        let Some((at, character)) = characters.next() else { break text.len() };
        match (character, quote) {
            ('\\', Some('"')) if characters.next_if(|(_, next)| *next == '"').is_some() => word.push('"'),
            (_, Some(open)) if character == open => quote = None,
            (_, Some(_)) => word.push(character),
            ('"', None) => quote = Some('"'),
            ('\'', None) if at == 0 && text[1..].contains('\'') => quote = Some('\''),
            _ if starts_template(&text[at..]) => return Err(Template),
            _ if is_space(character) => break at,
            ('{', None) if keeps_braces || word.ends_with('$') => {
                depth += 1;
                word.push('{');
            }
            ('}', None) if depth > 0 => {
                depth -= 1;
                word.push('}');
            }
            ('{' | '}', None) => break at,
            // keepalived ignores what follows some numbers, so files have `weight 1;`.
            (';', None) if word.ends_with(|last: char| last.is_ascii_digit()) && !keeps_braces => {}
            _ => word.push(character),
        }
    };
    Ok((word, end))
}

fn starts_template(text: &str) -> bool {
    ["{{", "{%", "<%"].iter().any(|opening| text.starts_with(opening))
}

/// Also true for a byte order mark, and for a wide space in another encoding than UTF-8.
pub(super) fn is_space(character: char) -> bool {
    character.is_whitespace() || matches!(character, '\u{feff}' | char::REPLACEMENT_CHARACTER)
}
