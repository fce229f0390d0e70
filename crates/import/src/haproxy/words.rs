//! Splits a line into words, with HAProxy's quotes, escapes and environment variables (configuration.txt §2.2 and §2.3).

use super::keywords::is_among;
use super::variables::Variables;
use crate::keepalived::passwords::is_credential;
use crate::limits::MAX_LINE_BYTES;

/// The last parts of the variable names that show a value to be no password.
const PUBLIC_NAMES: &str =
    "ADDR ADDRESS DOMAIN HOST HOSTNAME IP METHOD PATH PORT SNI STATUS URI USER USERNAME VIP";

/// The words of a line, and the variables in them.
#[derive(Default)]
pub(super) struct Words {
    pub(super) words: Vec<String>,
    pub(super) has_variable: bool,
    /// True if the name of a variable suggests a password.
    pub(super) has_secret: bool,
    /// True if the name of a variable does not rule out a password.
    pub(super) has_opaque_variable: bool,
    /// The first variable that has neither a value nor a default.
    pub(super) unset: Option<String>,
    /// The first variable whose default was used.
    pub(super) defaulted: Option<String>,
}

/// Bytes that are not UTF-8 become U+FFFD. An error never quotes the line, which may have a password.
pub(super) fn split(line: &str, variables: &Variables) -> Result<Words, &'static str> {
    let mut splitter =
        Splitter { rest: line.as_bytes(), word: None, out: Words::default(), variables, expanded: 0 };
    let mut quote = None;
    while let Some(byte) = splitter.next() {
        match (byte, quote) {
            (b'\'' | b'"', None) => {
                quote = Some(byte);
                splitter.push(&[]);
            }
            _ if quote == Some(byte) => quote = None,
            (_, Some(b'\'')) => splitter.push(&[byte]),
            (b'\\', _) => splitter.escape(quote.is_some())?,
            (b'$', _) if quote.is_some() || splitter.is_in_address() => splitter.variable()?,
            (b'#', None) => break,
            (_, None) if byte.is_ascii_whitespace() => splitter.end_word(),
            _ => splitter.push(&[byte]),
        }
    }
    if quote.is_some() {
        return Err("a quotation mark is not closed");
    }
    splitter.end_word();
    Ok(splitter.out)
}

struct Splitter<'a> {
    rest: &'a [u8],
    word: Option<Vec<u8>>,
    out: Words,
    variables: &'a Variables,
    /// The bytes that variables have added.
    expanded: usize,
}

impl Splitter<'_> {
    fn next(&mut self) -> Option<u8> {
        self.rest.split_off_first().copied()
    }

    fn skip(&mut self, prefix: &[u8]) -> bool {
        let Some(rest) = self.rest.strip_prefix(prefix) else { return false };
        self.rest = rest;
        true
    }

    fn take_while(&mut self, fits: impl Fn(u8) -> bool) -> String {
        let (taken, rest) = self.rest.split_at(self.rest.iter().take_while(|byte| fits(**byte)).count());
        self.rest = rest;
        String::from_utf8_lossy(taken).into_owned()
    }

    fn push(&mut self, bytes: &[u8]) {
        self.word.get_or_insert_default().extend(bytes);
    }

    fn end_word(&mut self) {
        self.out.words.extend(self.word.take().map(|word| String::from_utf8_lossy(&word).into_owned()));
    }

    /// HAProxy expands the variables in an address even without quotes (`str2sa_range` in src/tools.c).
    fn is_in_address(&self) -> bool {
        match &self.out.words[..] {
            [keyword] => keyword == "bind",
            [keyword, _] => keyword == "server",
            _ => false,
        }
    }

    fn escape(&mut self, is_quoted: bool) -> Result<(), &'static str> {
        let byte = match self.rest.first() {
            Some(byte @ (b' ' | b'\t' | b'#' | b'\\' | b'\'' | b'"')) => *byte,
            Some(b'$') if is_quoted => b'$',
            Some(b'n') => b'\n',
            Some(b'r') => b'\r',
            Some(b't') => b'\t',
            Some(b'x') => {
                let byte =
                    self.rest.get(1..3).and_then(hex_byte).ok_or("\\x needs two hexadecimal digits")?;
                self.rest = &self.rest[2..];
                byte
            }
            _ => {
                self.push(b"\\");
                return Ok(());
            }
        };
        self.rest = &self.rest[1..];
        self.push(&[byte]);
        Ok(())
    }

    fn variable(&mut self) -> Result<(), &'static str> {
        let has_braces = self.skip(b"{");
        // `.FILE`, `.LINE` and `.SECTION` only label things.
        let is_pseudo = self.skip(b".");
        let name = self.take_while(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
        if !name.starts_with(|first: char| !first.is_ascii_digit()) {
            return Err("a $ must be followed by a variable's name, or be written as \\$");
        }
        let is_list = has_braces && self.skip(b"[*]");
        let default =
            if has_braces && self.skip(b"-") { Some(self.take_while(|byte| byte != b'}')) } else { None };
        if has_braces && !self.skip(b"}") {
            return Err("a variable lacks its closing brace");
        }
        self.out.has_variable = true;
        // `AUTH_PORT` and its like are no credentials.
        let is_address =
            ["PORT", "HOST", "ADDR", "IP"].iter().any(|part| name.to_ascii_uppercase().contains(part));
        self.out.has_secret |=
            is_credential(&name) && (!is_address || name.to_ascii_uppercase().contains("PASSW"));
        let last_part = name.rsplit('_').next().unwrap_or_default().to_ascii_uppercase();
        self.out.has_opaque_variable |= !is_pseudo && !is_among(&last_part, PUBLIC_NAMES);
        let value = match (self.variables.get(&name), default) {
            _ if is_pseudo => name,
            (Some(value), _) => {
                self.out.has_secret |= value.has_secret;
                self.out.unset = self.out.unset.take().or_else(|| value.unset.clone());
                self.out.defaulted = self.out.defaulted.take().or_else(|| value.defaulted.clone());
                value.text.clone()
            }
            (None, default) if !self.variables.is_unknown(&name) => default.unwrap_or_default(),
            (None, Some(default)) => {
                self.out.defaulted.get_or_insert(name);
                default
            }
            (None, None) => {
                self.out.unset.get_or_insert(name);
                String::new()
            }
        };
        self.expanded += value.len();
        if self.expanded > MAX_LINE_BYTES {
            return Err("the variables make this line too long");
        }
        if !is_list {
            self.push(value.as_bytes());
            return Ok(());
        }
        for (index, part) in value.split_whitespace().enumerate() {
            if index > 0 {
                self.end_word();
            }
            self.push(part.as_bytes());
        }
        Ok(())
    }
}

/// Parses two hexadecimal digits.
pub(super) fn hex_byte(digits: &[u8]) -> Option<u8> {
    let [high, low] = digits else { return None };
    u8::try_from(char::from(*high).to_digit(16)? << 4 | char::from(*low).to_digit(16)?).ok()
}
