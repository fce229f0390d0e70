//! Reads a configuration file, and checks its size, encoding and line endings.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use crate::error::{ConfigError, ConfigErrorKind};

/// The maximum file size. The largest cluster needs less, so a larger file is probably the wrong one.
pub(crate) const MAX_BYTES: u64 = 16_000_000;

/// Reads a configuration file as text.
pub fn read(path: &Path) -> Result<String, ConfigError> {
    read_from(path, File::open(path).map_err(|error| ConfigError::file(path, &error))?)
}

/// Reads the text of a configuration file from `reader`. Errors call the file `path`.
pub fn read_from(path: &Path, reader: impl Read) -> Result<String, ConfigError> {
    let mut bytes = Vec::new();
    reader.take(MAX_BYTES + 1).read_to_end(&mut bytes).map_err(|error| ConfigError::file(path, &error))?;
    text(bytes).map_err(|(line, message)| ConfigError {
        file: path.to_owned(),
        line,
        field: String::new(),
        kind: ConfigErrorKind::File,
        message,
    })
}

/// Resolves a path in the configuration file `file`. A relative one starts at that file's directory.
pub(crate) fn beside(file: &Path, path: &Path) -> PathBuf {
    file.parent().unwrap_or(Path::new("")).join(path)
}

/// Decodes `bytes` as text. An error has the line number (0 for the whole file) and a message with the remedy.
fn text(mut bytes: Vec<u8>) -> Result<String, (usize, String)> {
    if bytes.len() as u64 > MAX_BYTES {
        let message =
            format!("the file is larger than {} MB: check that the path is correct", MAX_BYTES / 1_000_000);
        return Err((0, message));
    }
    if let Some(encoding) = wide(&bytes) {
        return Err((0, format!("the file is saved as {encoding}: save it as UTF-8")));
    }
    if bytes.starts_with(b"\xef\xbb\xbf") {
        // Skip the UTF-8 byte order mark.
        bytes.drain(..3);
    }
    if let Some(at) = bytes.iter().position(|byte| *byte == 0) {
        return Err((line_of(&bytes, at), "found a NUL byte: this is not a text file".to_owned()));
    }
    let mut text = String::from_utf8(bytes).map_err(|error| {
        let at = error.utf8_error().valid_up_to();
        let bytes = error.as_bytes();
        let message = format!(
            "the byte 0x{:02x} is not UTF-8: save the file as UTF-8 (it may be in Latin-1 or another code page)",
            bytes[at]
        );
        (line_of(bytes, at), message)
    })?;
    if text.ends_with('\r') && text.contains('\n') {
        // A file with CRLF line endings that was truncated between its last CR and LF.
        text.pop();
    }
    if text.contains('\r') && !text.contains('\n') {
        return Err((0, "the lines end in CR alone: save the file with Unix (LF) line endings".to_owned()));
    }
    Ok(text)
}

/// Detects UTF-16 and UTF-32, and returns the encoding's name.
fn wide(bytes: &[u8]) -> Option<&'static str> {
    match bytes {
        [0xff, 0xfe, 0, 0, ..] | [0, 0, 0xfe, 0xff, ..] => Some("UTF-32"),
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => Some("UTF-16"),
        // Without a byte order mark, UTF-16 is recognised by the zero byte next to each ASCII character.
        [first, 0, second, 0, ..] if *first != 0 && *second != 0 => Some("UTF-16"),
        [0, first, 0, second, ..] if *first != 0 && *second != 0 => Some("UTF-16"),
        _ => None,
    }
}

fn line_of(bytes: &[u8], at: usize) -> usize {
    1 + bytes[..at].iter().filter(|byte| **byte == b'\n').count()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf16(text: &str, order: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(order).collect()
    }

    #[test]
    fn utf8_bom_and_crlf_are_accepted() {
        assert_eq!(text(b"\xef\xbb\xbf[member]\r\n".to_vec()).unwrap(), "[member]\r\n");
        assert_eq!(text(b"a = 1\r\nb = 2\r".to_vec()).unwrap(), "a = 1\r\nb = 2");
        assert_eq!(text("# Schlüssel\n".into()).unwrap(), "# Schlüssel\n");
        assert_eq!(text(Vec::new()).unwrap(), "");
    }

    #[test]
    fn other_encodings_are_named_in_the_error() {
        for bytes in [
            utf16("\u{feff}[member]", u16::to_le_bytes),
            utf16("\u{feff}[member]", u16::to_be_bytes),
            utf16("[member]", u16::to_le_bytes),
            utf16("[member]", u16::to_be_bytes),
        ] {
            let (line, message) = text(bytes).unwrap_err();
            assert!(line == 0 && message.contains("UTF-16") && message.contains("as UTF-8"), "{message}");
        }
        let (line, message) = text(b"a = 1\n# Schl\xfcssel\n".to_vec()).unwrap_err();
        assert!(line == 2 && message.contains("0xfc is not UTF-8"), "{message}");
        let (line, message) = text(b"a\nb\n\0\0\0".to_vec()).unwrap_err();
        assert!(line == 3 && message.contains("not a text file"), "{message}");
        assert!(text(b"a = 1\rb = 2\r".to_vec()).unwrap_err().1.contains("CR alone"));
    }

    #[test]
    fn file_size_is_limited_to_16_mb() {
        let most = usize::try_from(MAX_BYTES).unwrap();
        assert!(text(vec![b'\n'; most]).is_ok());
        assert!(text(vec![b'\n'; most + 1]).unwrap_err().1.contains("larger than 16 MB"));
        // Reading an endless file stops at the limit.
        let endless = read(Path::new("/dev/zero")).unwrap_err().to_string();
        assert!(endless.contains("larger than 16 MB"), "{endless}");
    }
}
