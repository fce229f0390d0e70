//! Reads and generates key files, which hold the secret that authenticates a cluster's traffic.
//!
//! A file has one key per line: 32 bytes in base64 or hexadecimal. Empty lines and comments after `#` are ignored. So
//! is decoration that editors or people add and that cannot be part of a key. The file is copied to every member, and a
//! rejected copy would tempt the operator to generate another key, which would split the cluster.
//!
//! The first key encrypts, and all keys decrypt. Keys therefore rotate without downtime in three steps, each completed
//! on all members: append the new key, move it to the front, and remove the old key.

use std::fmt;
use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;

use data_encoding::{BASE64, BASE64_NOPAD, HEXLOWER_PERMISSIVE};

/// The size of an AES-256 key, in bytes.
pub const KEY_BYTES: usize = 32;

/// The maximum number of keys in a file. A rotation needs two, and each key costs one decryption attempt per foreign
/// datagram.
pub const MAX_KEYS: usize = 8;

/// A cluster key. Its `Debug` output hides the value.
#[derive(Clone, PartialEq, Eq)]
pub struct ClusterKey(pub [u8; KEY_BYTES]);

impl fmt::Debug for ClusterKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ClusterKey(..)")
    }
}

/// The maximum size of a key file, in bytes. Eight keys with long comments need far less.
const MAX_FILE: u64 = 64 << 10;

/// The reason why a key file cannot be used. Each message is printed after the file's name, and includes the remedy.
///
/// No message advises generating a new key for an existing cluster, because a member with its own key forms a separate
/// cluster.
#[derive(Debug, thiserror::Error)]
pub enum KeyFileError {
    /// The key file cannot be read or written.
    #[error("{}", io_message(.0))]
    Io(#[from] io::Error),
    /// The key file's path is a directory.
    #[error("is a directory: specify the key file")]
    Directory,
    /// Users other than the owner have access to the file.
    #[error("is accessible to users other than its owner (mode {0:o}): run chmod 600 on it")]
    TooOpen(u32),
    /// The file is far too large to be a key file.
    #[error("is too large to be a key file: check that the path is correct")]
    TooLarge,
    /// The key file contains NUL bytes.
    #[error("is not a text file: copy it again from another member")]
    NotText,
    /// A line is not a key.
    #[error("line {line} is not a key{reason}: copy the line again from another member")]
    Line {
        /// The line number in the key file, starting at 1.
        line: usize,
        /// A description of the problem. It never quotes the line, which may contain most of a key.
        reason: String,
    },
    /// The key on this line of the key file is a duplicate.
    #[error("line {0} repeats a key: remove it")]
    Repeated(usize),
    /// The key file contains no key.
    #[error(
        "contains no key: copy the file again from another member; only a new cluster needs a new key (`phalanx keygen`)"
    )]
    Empty,
    /// The key file contains more than [`MAX_KEYS`] keys.
    #[error("contains more than {MAX_KEYS} keys: remove the old ones")]
    TooMany,
}

fn io_message(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::NotFound => {
            "does not exist: copy it from another member; only a new cluster needs a new key (`phalanx keygen`)"
                .to_owned()
        }
        io::ErrorKind::PermissionDenied => {
            "is not readable by this user: run Phalanx as the file's owner, or chown the file to this user"
                .to_owned()
        }
        _ => format!("cannot be read ({error})"),
    }
}

/// Reads the keys in a file, which must be accessible only to its owner.
pub fn read(path: &Path) -> Result<Vec<ClusterKey>, KeyFileError> {
    let metadata = std::fs::metadata(path)?;
    if metadata.is_dir() {
        return Err(KeyFileError::Directory);
    }
    let mode = metadata.mode() & 0o777;
    if mode & 0o077 != 0 {
        return Err(KeyFileError::TooOpen(mode));
    }
    let mut bytes = Vec::new();
    File::open(path)?.take(MAX_FILE + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > MAX_FILE {
        return Err(KeyFileError::TooLarge);
    }
    parse(&bytes)
}

/// Parses the contents of a key file. Comments may use any ASCII-compatible encoding.
pub fn parse(text: impl AsRef<[u8]>) -> Result<Vec<ClusterKey>, KeyFileError> {
    let text = decoded(text.as_ref());
    if text.contains('\0') {
        return Err(KeyFileError::NotText);
    }
    let mut keys: Vec<ClusterKey> = Vec::new();
    // Both CRLF and a lone CR end a line.
    let text = text.replace("\r\n", "\n");
    for (line, text) in (1..).zip(text.split(['\n', '\r'])) {
        let word = bare(text.split('#').next().unwrap_or_default());
        if word.is_empty() {
            continue;
        }
        let key = decode(&word).map_err(|reason| KeyFileError::Line { line, reason })?;
        if keys.contains(&key) {
            return Err(KeyFileError::Repeated(line));
        }
        keys.push(key);
    }
    match keys.len() {
        0 => Err(KeyFileError::Empty),
        1..=MAX_KEYS => Ok(keys),
        _ => Err(KeyFileError::TooMany),
    }
}

/// Decodes UTF-16 if there is a byte order mark, and UTF-8 otherwise. Invalid bytes are tolerated, because comments may
/// contain them.
fn decoded(bytes: &[u8]) -> String {
    let order: fn([u8; 2]) -> u16 = match bytes {
        [0xff, 0xfe, ..] => u16::from_le_bytes,
        [0xfe, 0xff, ..] => u16::from_be_bytes,
        _ => return String::from_utf8_lossy(bytes).into_owned(),
    };
    let units: Vec<u16> = bytes.chunks_exact(2).map(|pair| order([pair[0], pair[1]])).collect();
    String::from_utf16_lossy(&units)
}

/// Extracts the key from a line by removing `key =`, quotes, commas, spaces and invisible characters.
fn bare(line: &str) -> String {
    let line = line.trim_start_matches('\u{feff}');
    // Base64 padding is not a separator, because no value follows it.
    let value = line.split_once(['=', ':']).filter(|(name, value)| {
        let name = name.trim();
        name.len() < KEY_BYTES
            && !name.contains(' ')
            && value.chars().any(|character| character.is_alphanumeric())
    });
    let value = value.map_or(line, |(name, value)| if is_hexadecimal(name) { line } else { value });
    let is_decoration = |character: char| {
        character.is_whitespace()
            || character.is_control()
            || "\"'`,;:“”„‘’\u{200b}\u{feff}\u{2060}".contains(character)
    };
    value.chars().filter(|character| !is_decoration(*character)).collect()
}

/// Returns true if `name` is one hexadecimal byte, such as the first one of `00:01:02…`.
fn is_hexadecimal(name: &str) -> bool {
    let name = name.trim();
    name.len() == 2 && name.bytes().all(|byte| byte.is_ascii_hexdigit())
}

fn decode(word: &str) -> Result<ClusterKey, String> {
    let hexadecimal = word.strip_prefix("0x").unwrap_or(word);
    let bytes = if hexadecimal.len() == 2 * KEY_BYTES {
        HEXLOWER_PERMISSIVE.decode(hexadecimal.as_bytes())
    } else {
        // Accept Base64 with or without padding, in either alphabet (RFC 4648 §4 and §5).
        let word = word.trim_end_matches('=').replace('-', "+").replace('_', "/");
        BASE64_NOPAD.decode(word.as_bytes())
    };
    match bytes.map(<[u8; KEY_BYTES]>::try_from) {
        Ok(Ok(key)) => Ok(ClusterKey(key)),
        Ok(Err(bytes)) => Err(format!(" (it has {} bytes, a key has {KEY_BYTES})", bytes.len())),
        Err(_) => Err(format!(
            " ({} characters; a key is exactly 44 base64 characters or 64 hexadecimal digits)",
            word.chars().count()
        )),
    }
}

/// Creates a file with one new key, readable only by its owner. Fails if the file exists.
pub fn generate(path: &Path) -> io::Result<()> {
    let key: [u8; KEY_BYTES] = random()?;
    let mut file = std::fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    writeln!(file, "# Phalanx cluster keys: the first encrypts, and all decrypt.\n{}", BASE64.encode(&key))
        .and_then(|()| file.sync_all())
        // A partial file would make the next attempt refuse.
        .inspect_err(|_| drop(std::fs::remove_file(path)))
}

/// Generates a random value for `cluster.hash_seed`.
pub fn hash_seed() -> io::Result<String> {
    random::<16>().map(|seed| HEXLOWER_PERMISSIVE.encode(&seed))
}

/// Returns random bytes from the kernel.
fn random<const N: usize>() -> io::Result<[u8; N]> {
    const { assert!(N <= 256, "getrandom(2) fills at most 256 bytes in one call") };
    let mut bytes = [0; N];
    rustix::rand::getrandom(&mut bytes, rustix::rand::GetRandomFlags::empty())?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    const HEX: &str = "000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f";
    const B64: &str = "ICEiIyQlJicoKSorLC0uLzAxMjM0NTY3ODk6Ozw9Pj8=";

    #[test]
    fn keys_are_hex_or_base64_one_per_line() {
        let keys = parse(format!("# first\n{HEX}\n\n  {B64} # second\n")).unwrap();
        assert_eq!(keys.len(), 2);
        assert_eq!(keys[0].0[31], 0x1f);
        assert_eq!(keys[1].0[0], 0x20);
    }

    #[test]
    fn invalid_line_is_reported_by_number() {
        assert!(matches!(parse(format!("{HEX}\nhello\n")), Err(KeyFileError::Line { line: 2, .. })));
        assert!(matches!(parse(&HEX[2..]), Err(KeyFileError::Line { line: 1, .. })));
        assert!(matches!(parse(format!("{HEX}\n{HEX}")), Err(KeyFileError::Repeated(2))));
        assert!(matches!(parse("# nothing\n"), Err(KeyFileError::Empty)));
    }

    #[test]
    fn key_is_parsed_despite_decoration_and_encoding() {
        let expected = parse(B64).unwrap();
        let unpadded = B64.trim_end_matches('=');
        for text in [
            format!("\u{feff}# first\r\n{B64}\r\n"),
            format!("# first\r{B64}\r"),
            unpadded.to_owned(),
            format!("\"{B64}\""),
            format!("'{unpadded}',"),
            format!("“{B64}”"),
            format!("key = \"{B64}\""),
            format!("key={B64}"),
            format!("cluster_key: {B64}"),
            format!("\t{B64}\u{a0}"),
            format!("{} {}", &B64[..20], &B64[20..]),
            B64.replace('+', "-").replace('/', "_"),
        ] {
            assert_eq!(parse(&text).ok().as_ref(), Some(&expected), "{text:?}");
        }
        for order in [u16::to_le_bytes, u16::to_be_bytes] {
            let wide: Vec<u8> = format!("\u{feff}{B64}\r\n").encode_utf16().flat_map(order).collect();
            assert_eq!(parse(wide).unwrap(), expected);
        }
        // A key file may contain a comment in Latin-1.
        let latin: Vec<u8> = [b"# Schl\xfcssel\n", B64.as_bytes()].concat();
        assert_eq!(parse(latin).unwrap(), expected);

        let expected = parse(HEX).unwrap();
        let pairs: Vec<&str> = (0..KEY_BYTES).map(|at| &HEX[2 * at..2 * at + 2]).collect();
        for text in
            [HEX.to_uppercase(), format!("0x{HEX}"), format!("key = {HEX}"), pairs.join(":"), pairs.join(" ")]
        {
            assert_eq!(parse(&text).ok().as_ref(), Some(&expected), "{text:?}");
        }
    }

    #[test]
    fn key_errors_neither_suggest_keygen_nor_leak_the_key() {
        let wide: Vec<u8> = B64.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for (text, words) in [
            (B64.as_bytes()[..40].to_vec(), "it has 30 bytes, a key has 32"),
            (format!("{B64}!").into_bytes(), "line 1 is not a key (45 characters"),
            (format!("{}ü", &B64[..43]).into_bytes(), "line 1 is not a key"),
            (wide, "not a text file"),
        ] {
            let message = parse(text).unwrap_err().to_string();
            assert!(
                message.contains(words) && !message.contains("keygen") && !message.contains(&B64[..8]),
                "{message}"
            );
        }
        let denied = KeyFileError::Io(io::ErrorKind::PermissionDenied.into()).to_string();
        assert!(denied.contains("is not readable by this user") && !denied.contains("keygen"));
        assert!(matches!(read(Path::new("/")), Err(KeyFileError::Directory)));
    }

    #[test]
    fn debug_output_hides_the_key() {
        assert!(!format!("{:?}", parse(HEX).unwrap()).contains("31"));
    }

    #[test]
    fn keygen_writes_a_valid_file_and_never_overwrites() {
        let directory = std::env::temp_dir().join(format!("phalanx-keys-{}", std::process::id()));
        std::fs::create_dir_all(&directory).unwrap();
        let path = directory.join("cluster.key");
        let _ = std::fs::remove_file(&path);
        generate(&path).unwrap();
        let first = read(&path).unwrap();
        assert_eq!(generate(&path).unwrap_err().kind(), io::ErrorKind::AlreadyExists);
        assert_eq!(read(&path).unwrap(), first);
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o640)).unwrap();
        assert!(matches!(read(&path), Err(KeyFileError::TooOpen(0o640))));
        std::fs::remove_dir_all(&directory).unwrap();
    }
}
