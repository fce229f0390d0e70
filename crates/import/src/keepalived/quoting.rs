//! The quotes and escapes of `misc_path` and `regex`, as `alloc_strvec_quoted_escaped` in keepalived's `parser.c` reads
//! them. Unlike in a shell, a backslash also escapes between single quotes, and no other character is special.

use std::iter::Peekable;
use std::str::Chars;

/// Returns the length of the word at the start of `text`, with its quotes.
pub(super) fn word_length(text: &str) -> usize {
    let (mut quote, mut is_escaped) = (None, false);
    let end = text.find(|character: char| {
        match (character, quote) {
            _ if is_escaped => is_escaped = false,
            ('\\', _) => is_escaped = true,
            ('"' | '\'', None) => quote = Some(character),
            (_, Some(open)) if character == open => quote = None,
            (_, open) => return open.is_none() && character.is_whitespace(),
        }
        false
    });
    end.unwrap_or(text.len())
}

/// Splits `text` into words without quotes and escapes.
pub(super) fn split(text: &str) -> Option<Vec<String>> {
    let (mut words, mut rest) = (Vec::new(), text.trim_start());
    while !rest.is_empty() {
        let (word, after) = rest.split_at(word_length(rest));
        words.push(unquote(word)?);
        rest = after.trim_start();
    }
    Some(words)
}

/// Removes the quotes and escapes of one word. Returns `None` if one is incomplete, or the result is not UTF-8.
pub(super) fn unquote(word: &str) -> Option<String> {
    let (mut bytes, mut quote) = (Vec::new(), None);
    let mut characters = word.chars().peekable();
    while let Some(character) = characters.next() {
        match (character, quote) {
            ('\\', _) => match escaped_byte(&mut characters) {
                Some(byte) => bytes.push(byte),
                None => bytes.extend(characters.next()?.to_string().bytes()),
            },
            ('"' | '\'', None) => quote = Some(character),
            (_, Some(open)) if character == open => quote = None,
            _ => bytes.extend(character.encode_utf8(&mut [0; 4]).bytes()),
        }
    }
    String::from_utf8(bytes).ok().filter(|_| quote.is_none())
}

/// Reads what follows a backslash, unless that is a character that stands for itself.
fn escaped_byte(characters: &mut Peekable<Chars<'_>>) -> Option<u8> {
    let mut ahead = characters.clone();
    let byte = match (ahead.next()?, ahead.peek().copied()) {
        ('x', Some(digit)) if digit.is_ascii_hexdigit() => number(&mut ahead, 16, usize::MAX),
        ('0'..='7', _) => return Some(number(characters, 8, 3)),
        ('c', Some(_)) => u8::try_from(ahead.next()?).ok()? & 0x1f,
        ('a', _) => 0x07,
        ('b', _) => 0x08,
        ('E', _) => 0x1b,
        ('f', _) => 0x0c,
        ('n', _) => b'\n',
        ('r', _) => b'\r',
        ('t', _) => b'\t',
        ('v', _) => 0x0b,
        _ => return None,
    };
    *characters = ahead;
    Some(byte)
}

/// Reads a number, and returns its lowest byte.
fn number(characters: &mut Peekable<Chars<'_>>, radix: u32, most_digits: usize) -> u8 {
    let digits = std::iter::from_fn(|| characters.next_if(|next| next.is_digit(radix))?.to_digit(radix));
    digits.take(most_digits).fold(0, |value, digit| (value * radix + digit) & 0xff) as u8
}
