//! The bytes that a TCP or UDP health check sends, and the reply that it expects.

use std::fmt;
use std::ops::RangeInclusive;
use std::path::PathBuf;

use super::secrets::MIN_SECRET;

/// A request and the conditions on its reply.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Exchange {
    /// The request. Without one, a TCP check waits for the server to speak, and a UDP check sends an empty datagram.
    pub send: Option<Payload>,
    /// `None` if the check needs no reply.
    pub expect: Option<ExpectedReply>,
}

impl Exchange {
    /// The longest request, in bytes. It then fits into one packet through every tunnel.
    pub const MAX_REQUEST: usize = 1024;

    /// Returns true if the request must not be shown. A reply may repeat it, so that must not be shown either.
    pub fn is_secret(&self) -> bool {
        match &self.send {
            None => false,
            Some(Payload::Text(text)) => crate::may_be_secret(text),
            Some(Payload::Binary(bytes)) => bytes.len() >= MIN_SECRET,
            Some(Payload::File { .. }) => true,
        }
    }

    /// Returns the bytes to send.
    pub fn request(&self) -> &[u8] {
        match &self.send {
            None => &[],
            Some(Payload::Text(text)) => text.as_bytes(),
            Some(Payload::Binary(bytes) | Payload::File { content: SecretBytes(bytes), .. }) => bytes,
        }
    }
}

/// A request, in the form in which it was written.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Payload {
    /// The value of `send`.
    Text(String),
    /// The value of `send_hex`.
    Binary(Vec<u8>),
    /// The file that `send_file` names.
    File {
        /// The file's path.
        path: PathBuf,
        /// The file's content when the configuration was read.
        content: SecretBytes,
    },
}

/// Bytes that may have a password. Their `Debug` output hides them.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct SecretBytes(pub Vec<u8>);

impl fmt::Debug for SecretBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SecretBytes(..)")
    }
}

/// The conditions that a reply must all meet. The default accepts any reply.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct ExpectedReply {
    /// A text that the reply must contain.
    pub text: Option<String>,
    /// The bytes with which the reply must begin.
    pub start: Option<BytePattern>,
    /// The accepted lengths of a datagram's payload.
    pub length: Option<RangeInclusive<u16>>,
}

/// At least one byte, written as hexadecimal digits. An `x` stands for any digit.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct BytePattern(Vec<[Option<u8>; 2]>);

impl BytePattern {
    /// Parses pairs of digits, which white space may separate.
    pub fn parse(text: &str) -> Option<Self> {
        let digit = |digit: u8| match digit {
            b'x' | b'X' => Some(None),
            _ => char::from(digit).to_digit(16).map(|value| Some(value as u8)),
        };
        // "0x10" would otherwise be two bytes with a wildcard.
        let has_prefix = |word: &str| word.len() > 2 && word.starts_with("0x");
        if text.split_whitespace().any(has_prefix) {
            return None;
        }
        let pairs = text.split_whitespace().flat_map(|word| word.as_bytes().chunks(2));
        let bytes = pairs.map(|pair| Some([digit(pair[0])?, digit(*pair.get(1)?)?]));
        bytes.collect::<Option<Vec<_>>>().filter(|bytes| !bytes.is_empty()).map(Self)
    }

    /// Returns the number of bytes.
    pub const fn length(&self) -> usize {
        self.0.len()
    }

    /// Returns the bytes, unless there is a wildcard.
    pub fn bytes(&self) -> Option<Vec<u8>> {
        self.0.iter().map(|[high, low]| Some((*high)? << 4 | (*low)?)).collect()
    }

    /// Returns true if the pattern and `bytes` agree as far as both go.
    pub fn agrees_with(&self, bytes: &[u8]) -> bool {
        self.0.iter().zip(bytes).all(|([high, low], byte)| {
            high.is_none_or(|high| high == byte >> 4) && low.is_none_or(|low| low == byte & 0xf)
        })
    }
}

impl From<&[u8]> for BytePattern {
    fn from(bytes: &[u8]) -> Self {
        Self(bytes.iter().map(|byte| [Some(byte >> 4), Some(byte & 0xf)]).collect())
    }
}

impl fmt::Display for BytePattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let digit =
            |digit: Option<u8>| digit.and_then(|value| char::from_digit(value.into(), 16)).unwrap_or('x');
        for (index, [high, low]) in self.0.iter().enumerate() {
            let space = if index == 0 { "" } else { " " };
            write!(f, "{space}{}{}", digit(*high), digit(*low))?;
        }
        Ok(())
    }
}
