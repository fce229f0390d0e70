//! Reads the fields of `mysql` and `postgres` health checks, and the role that a service's check selects.

use toml::de::DeValue;

use crate::error::ConfigErrorKind as Kind;
use crate::syntax::toml_reader::Section;
use crate::syntax::values::{self, Read};
use crate::{DatabaseRole, ServiceSpec};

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

/// Reads `primary_only` and `replicas_only`. `service` must have its checks.
pub(crate) fn role(section: &mut Section<'_, '_>, service: &ServiceSpec) -> Option<DatabaseRole> {
    let mut role = None;
    for (key, selected) in [("primary_only", DatabaseRole::Primary), ("replicas_only", DatabaseRole::Replica)]
    {
        let Some(field) = section.take(key, values::boolean).filter(|at| at.value) else { continue };
        if role.is_some() {
            let message = "a check selects the primary or the replicas: remove this or primary_only";
            section.fail(field.line, key, Kind::Conflict, message);
        } else if service.checks().next().is_none() {
            let message = "only a check can tell which server is the primary: add [service.health]";
            section.fail(field.line, key, Kind::Conflict, message);
        }
        role = Some(selected);
    }
    role
}
