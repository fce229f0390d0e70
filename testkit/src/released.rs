//! Reads the bytes that a release sends to its peers, from a fixture with lines of the form `NAME HEX`.
//!
//! A line is recorded once, from the release that introduces the message, and never regenerated.

/// Returns the text that follows `name` in each of its lines.
pub fn lines<'a>(fixture: &'a str, name: &str) -> Vec<&'a str> {
    fixture.lines().filter_map(|line| line.strip_prefix(name)?.strip_prefix(' ')).collect()
}

/// Returns the bytes in the only line of `name`.
#[track_caller]
pub fn bytes(fixture: &str, name: &str) -> Vec<u8> {
    let lines = lines(fixture, name);
    assert_eq!(lines.len(), 1, "the fixture needs one line for {name}");
    from_hex(lines[0])
}

/// Asserts that `written` is what the release writes.
#[track_caller]
pub fn assert_same(fixture: &str, name: &str, written: &[u8]) {
    assert_eq!(lines(fixture, name), [to_hex(written)], "{name} differs from the released bytes");
}

/// Formats bytes as a fixture has them.
pub fn to_hex(bytes: &[u8]) -> String {
    bytes
        .iter()
        .flat_map(|byte| [byte >> 4, byte & 15])
        .filter_map(|digit| char::from_digit(digit.into(), 16))
        .collect()
}

/// Parses the result of [`to_hex`].
#[track_caller]
pub fn from_hex(text: &str) -> Vec<u8> {
    let pairs = (0..text.len()).step_by(2).filter_map(|at| text.get(at..at + 2));
    let bytes: Vec<u8> = pairs.filter_map(|pair| u8::from_str_radix(pair, 16).ok()).collect();
    assert_eq!(bytes.len() * 2, text.len(), "{text} is not hexadecimal");
    bytes
}
