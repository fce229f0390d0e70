//! Refuses a document that would need too much memory, before it is parsed.
//!
//! The size in bytes says little: `{"a":1}` becomes a table of 1 kB. One pass therefore adds up what the parser would
//! allocate. `tests/large_input.rs` compares the sum with the allocations.

use toml_parser::lexer::TokenKind;

use crate::syntax::format::DocumentFormat;

/// The most memory that a parsed document may need, by the estimate. It holds 2,048 services with 64 backends each, or
/// XDP's 32,767 backends with a health check each, and leaves room for a daemon that is limited to 700 MB.
pub(crate) const MAX_MEMORY: usize = 350_000_000;

/// The most tokens in a TOML document. A backend with its weight has 21. The parser's lists of tokens need contiguous
/// memory, which the free space that an earlier document has left may not provide.
const MAX_TOKENS: usize = 3_500_000;

/// The longest key or value, in bytes. The longest valid one is an argument of a script (`MAX_ARG_STRLEN`, execve(2)).
const MAX_VALUE_BYTES: usize = 128 * 1024;

/// The most dots in a TOML key. A valid one has two. The parser limits dots and inline tables only separately, and
/// dropping a tree with the product of both as its depth would overflow the stack.
const MAX_DOTS: usize = 16;

/// A table has a B-tree node with room for eleven fields.
const TABLE_BYTES: usize = 1100;
const FIELDS_IN_NODE: usize = 11;
/// What a further field adds, because the nodes of a large table are half empty.
const FURTHER_FIELD_BYTES: usize = 150;
/// A list has room for four values.
const LIST_BYTES: usize = 250;
/// A line has an entry in a growing index.
const LINE_BYTES: usize = 16;
/// The TOML parser keeps a token and an event for each token.
const TOML_TOKEN_BYTES: usize = 48;
/// The place of a TOML key or value in its table or list.
const TOML_WORD_BYTES: usize = 50;
/// The place of a JSON value in its table or list, and the copies of its key and text.
const JSON_VALUE_BYTES: usize = 200;

/// The beginnings of headers whose next dot adds no table, because an earlier header has added it.
const PARENT_HEADERS: [&str; 4] = ["[[service", "[service", "[service.backend", "[[kubernetes"];

/// The limit that a document exceeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Excess {
    Memory,
    /// A key or value that starts at this offset is too long.
    Value(usize),
    /// A key has too many dots at this offset.
    Dots(usize),
}

impl Excess {
    /// Returns the line number in `text`, or 0 for the whole document.
    pub(crate) fn line(self, text: &str) -> usize {
        match self {
            Self::Memory => 0,
            Self::Value(offset) | Self::Dots(offset) => 1 + newlines(&text.as_bytes()[..offset]),
        }
    }

    pub(crate) fn message(self) -> String {
        let excess = match self {
            Self::Memory => {
                "the document has too many sections and values, more than about 130,000 backends need"
                    .to_owned()
            }
            Self::Value(_) => format!("a key or value is longer than {} KiB", MAX_VALUE_BYTES / 1024),
            Self::Dots(_) => format!("a key or value without quotes has more than {MAX_DOTS} dots"),
        };
        format!("{excess}: check that this is the right file")
    }
}

/// Returns the approximate memory that parsing `text` needs, in bytes, or the first limit that it exceeds.
pub(crate) fn estimate(text: &str, format: DocumentFormat) -> Result<usize, Excess> {
    let mut memory = Memory(0);
    memory.add(newlines(text.as_bytes()) * LINE_BYTES)?;
    match format {
        DocumentFormat::Toml => scan_toml(text, &mut memory)?,
        DocumentFormat::Json => scan_json(text, &mut memory)?,
    }
    Ok(memory.0)
}

struct Memory(usize);

impl Memory {
    const fn add(&mut self, bytes: usize) -> Result<(), Excess> {
        self.0 += bytes;
        if self.0 > MAX_MEMORY { Err(Excess::Memory) } else { Ok(()) }
    }
}

fn scan_toml(text: &str, memory: &mut Memory) -> Result<(), Excess> {
    // The offset of the last bracket that may have opened a header.
    let mut header = None;
    let (mut previous, mut dots, mut fields) = (TokenKind::Newline, 0, 0);
    for (index, token) in toml_parser::Source::new(text).lex().enumerate() {
        let (kind, start) = (token.kind(), token.span().start());
        let is_word = kind == TokenKind::Atom || kind.encoding().is_some();
        let bytes = match kind {
            _ if index == MAX_TOKENS => return Err(Excess::Memory),
            _ if is_word && token.span().len() > MAX_VALUE_BYTES => return Err(Excess::Value(start)),
            _ if is_word => TOML_WORD_BYTES,
            TokenKind::Equals => {
                fields += 1;
                if fields > FIELDS_IN_NODE { FURTHER_FIELD_BYTES } else { 0 }
            }
            TokenKind::LeftCurlyBracket => {
                fields = 0;
                TABLE_BYTES
            }
            TokenKind::LeftSquareBracket if previous == TokenKind::Equals => LIST_BYTES,
            TokenKind::LeftSquareBracket if header.is_some_and(|header| header + 1 == start) => 0,
            TokenKind::LeftSquareBracket => {
                (header, fields) = (Some(start), 0);
                TABLE_BYTES
            }
            TokenKind::Dot if dots == MAX_DOTS => return Err(Excess::Dots(start)),
            TokenKind::Dot if header.is_some_and(|header| PARENT_HEADERS.contains(&&text[header..start])) => {
                0
            }
            TokenKind::Dot => TABLE_BYTES,
            _ => 0,
        };
        memory.add(TOML_TOKEN_BYTES + bytes)?;
        if kind == TokenKind::Dot {
            dots += 1;
        } else if !is_word && kind != TokenKind::Whitespace {
            dots = 0;
        }
        if kind != TokenKind::Whitespace {
            previous = kind;
        }
    }
    Ok(())
}

fn scan_json(text: &str, memory: &mut Memory) -> Result<(), Excess> {
    let (mut string_start, mut is_escaped) = (None, false);
    for (offset, byte) in text.bytes().enumerate() {
        match (string_start, byte) {
            (Some(start), _) if offset - start > MAX_VALUE_BYTES => return Err(Excess::Value(start)),
            (Some(_), _) if is_escaped => is_escaped = false,
            (Some(_), b'\\') => is_escaped = true,
            (Some(_), b'"') => string_start = None,
            (None, b'"') => string_start = Some(offset),
            (None, b'{') => memory.add(TABLE_BYTES + JSON_VALUE_BYTES)?,
            (None, b'[') => memory.add(LIST_BYTES + JSON_VALUE_BYTES)?,
            (None, b',') => memory.add(JSON_VALUE_BYTES)?,
            _ => {}
        }
    }
    Ok(())
}

fn newlines(bytes: &[u8]) -> usize {
    bytes.iter().filter(|byte| **byte == b'\n').count()
}
