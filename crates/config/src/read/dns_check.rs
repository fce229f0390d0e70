//! Reads the query of a DNS health check.

use toml::de::DeValue;

use crate::model::dns_query::{RECORD_TYPES, RecordType};
use crate::syntax::values::{self, Read};

/// The longest label and the longest name without its final dot, in bytes (RFC 1035 §2.3.4).
const MAX_LABEL: usize = 63;
const MAX_NAME: usize = 253;

/// Reads `health.query_type`.
pub(crate) fn record_type(value: &DeValue<'_>) -> Read<RecordType> {
    values::choice(value, RECORD_TYPES)
}

/// Reads `health.query_name`.
pub(crate) fn name(value: &DeValue<'_>) -> Read<String> {
    let text = values::string(value)?;
    let is_label = |label: &str| {
        (1..=MAX_LABEL).contains(&label.len())
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };
    let bare = text.strip_suffix('.').unwrap_or(text);
    if text == "." || bare.len() <= MAX_NAME && bare.split('.').all(is_label) {
        return Ok(text.to_owned());
    }
    Err(values::wrong("a domain name such as \"example.org\", or \".\" for the root".to_owned(), value))
}
