//! Reads the fields of `mysql` and `postgres` health checks.

use toml::de::DeValue;

use crate::syntax::values::{self, Read};

/// The longest name that MariaDB accepts for a user. The other limits are lower.
const MAX_BYTES: usize = 128;

/// Reads `health.user` or `health.database`. Both protocols end a name with a NUL.
pub(crate) fn name(value: &DeValue<'_>) -> Read<String> {
    let text = values::string(value)?;
    if !(1..=MAX_BYTES).contains(&text.len()) || text.contains(char::is_control) {
        return Err(values::wrong(
            format!("a name of 1 to {MAX_BYTES} bytes without control characters"),
            value,
        ));
    }
    Ok(text.to_owned())
}
