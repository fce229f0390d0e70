//! Splits a line into words and braces.

use super::passwords::{self, Passwords};

/// The keywords whose argument may contain braces without quotes.
const VERBATIM: &[&str] = &["regex", "path"];

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Token {
    Word(String),
    Open,
    Close,
}

/// The line has a Jinja, Go or ERB template's syntax outside quotes.
pub(super) struct Template;

/// Returns a line without its comment, which starts at a `#` or `!` outside quotes.
pub(super) fn strip_comment(line: &str) -> &str {
    let (mut is_quoted, mut is_escaped) = (false, false);
    let end = line.find(|character| {
        is_quoted ^= character == '"' && !is_escaped;
        is_escaped = character == '\\' && !is_escaped;
        !is_quoted && matches!(character, '#' | '!')
    });
    line[..end.unwrap_or(line.len())].trim_matches(is_space)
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
        let keeps_braces = VERBATIM.contains(&previous);
        let (token, length) = match rest.chars().next() {
            None => return Ok(tokens),
            Some('{') if !keeps_braces => (Token::Open, 1),
            Some('}') => (Token::Close, 1),
            Some(_) => word(rest, keeps_braces)?,
        };
        tokens.push(token);
        rest = &rest[length..];
    }
}

/// Returns the word at the start of `text` without its quotes, and its length in `text`.
fn word(text: &str, keeps_braces: bool) -> Result<(Token, usize), Template> {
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
            // keepalived ignores what follows a number, so files have `weight 1;`.
            (';', None) if word.ends_with(|last: char| last.is_ascii_digit()) && !keeps_braces => {}
            _ => word.push(character),
        }
    };
    Ok((Token::Word(word), end))
}

fn starts_template(text: &str) -> bool {
    ["{{", "{%", "<%"].iter().any(|opening| text.starts_with(opening))
}

/// Also true for a byte order mark, and for a wide space in another encoding than UTF-8.
fn is_space(character: char) -> bool {
    character.is_whitespace() || matches!(character, '\u{feff}' | char::REPLACEMENT_CHARACTER)
}
