//! Keeps the secrets of a check's request out of the errors about it, because a member logs those.

use toml::de::DeValue;

use crate::error::ConfigErrorKind as Kind;
use crate::syntax::values::Read;
use crate::{NOT_SHOWN, REQUEST_FIELDS, may_be_secret};

/// Reads a field of a check with `read`. The error about an invalid request says only what was expected.
pub(crate) fn read<'a, 'i, T>(
    key: &str,
    value: &'a DeValue<'i>,
    read: impl FnOnce(&'a DeValue<'i>) -> Read<T>,
) -> Read<T> {
    let Some(text) = value.as_str().filter(|_| REQUEST_FIELDS.contains(&key)) else { return read(value) };
    if text == NOT_SHOWN {
        let message = "the API has hidden this value from a caller who may only read: write the real one, or export the \
                       service as root or with a read-write token";
        return Err((Kind::Value, message.to_owned()));
    }
    read(value).map_err(|(kind, message)| match message.split_once(", not ") {
        Some((expected, _)) if may_quote_secret(key, text) => (kind, expected.to_owned()),
        _ => (kind, message),
    })
}

/// An invalid path is usually a URL, and an invalid command has a program. Neither is a secret as such.
fn may_quote_secret(key: &str, text: &str) -> bool {
    match key {
        "path" => text.contains(['?', '@']),
        "command" => text.split_whitespace().skip(1).any(may_be_secret),
        _ => may_be_secret(text),
    }
}
