//! Reads the fields of `mysql` and `postgres` health checks, and the role that a service's check selects.

use toml::de::DeValue;

use crate::error::ConfigErrorKind as Kind;
use crate::syntax::toml_reader::{At, Section};
use crate::syntax::values::{self, Read};
use crate::{AllDown, DatabaseRole, HealthKind, Protocol, ServiceSpec};

/// The longest name that MariaDB accepts for a user. The other limits are lower.
const MAX_BYTES: usize = 128;

/// Reads the name of a user or a database. Both protocols end a name with a NUL.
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

/// Reads `health.database`, which is empty for a check that names none.
pub(crate) fn database(value: &DeValue<'_>) -> Read<String> {
    if value.as_str() == Some("") { Ok(String::new()) } else { name(value) }
}

/// Checks `single_primary` against the service's other settings. If `primary_only` implies it, it can only get warnings.
pub(crate) fn check_single_primary(section: &mut Section<'_, '_>, service: &ServiceSpec) {
    let key = if section.skip("single_primary").is_some() { "single_primary" } else { "primary_only" };
    let Some(line) = section.skip(key).filter(|_| service.single_primary) else { return };
    if service.protocol == Protocol::Udp {
        let message = "applies only with protocol = \"tcp\", because it works by ignoring SYNs: write primary_only instead";
        section.fail(line, key, Kind::Conflict, message);
    } else if service.on_members.is_some() {
        let message = "does not work with backends = \"members\", where each member checks only its own server: write \
            primary_only and active = \"one\" instead, or list the servers in [[service.backend]]";
        section.fail(line, key, Kind::Conflict, message);
    } else if service.health.is_none() {
        // The backends' own checks are not enough: one that is added later may have none, and would always be healthy.
        let message =
            "only a check of every backend can tell which server is the primary: add [service.health]";
        section.fail(line, key, Kind::Conflict, message);
    }
    if service.all_down == AllDown::Use {
        let message = "while no server is the primary, clients reach the replicas: remove all_down = \"use\"";
        section.warn(line, key, message);
    }
    let ignores_roles =
        |kind| matches!(kind, &HealthKind::Tcp | &HealthKind::Mysql { .. } | &HealthKind::Postgres { .. });
    if service.health.as_ref().is_some_and(|check| ignores_roles(&check.kind)) {
        let message = "this check cannot tell a primary from a replica, so new connections wait while two servers accept it: \
            use a check that only the primary passes";
        section.warn(line, key, message);
    }
}

/// Reads `primary_only`, `replicas_only` and `may_be_empty`. `service` must have its checks and `single_primary`.
pub(crate) fn role(section: &mut Section<'_, '_>, service: &ServiceSpec) -> Option<DatabaseRole> {
    let primary = section.take("primary_only", values::boolean);
    let replicas = section.take("replicas_only", values::boolean).filter(|at| at.value);
    let optional = section.take("may_be_empty", values::boolean).filter(|at| at.value);
    let has_other_role =
        service.single_primary || replicas.is_some() || primary.as_ref().is_some_and(|at| at.value);
    if let Some(At { line, .. }) = optional {
        if has_other_role {
            let message =
                "a check selects one role: remove this, or the setting for the primary or the replicas";
            section.fail(line, "may_be_empty", Kind::Conflict, message);
        } else if service.checks().next().is_none() {
            section.fail(
                line,
                "may_be_empty",
                Kind::Conflict,
                "only a check can tell a server's role: add [service.health]",
            );
        }
        return Some(DatabaseRole::Optional);
    }
    if service.single_primary {
        if let Some(At { value: false, line }) = primary {
            let message = "single_primary implies primary_only = true: remove this or single_primary";
            section.fail(line, "primary_only", Kind::Conflict, message);
        }
        if let Some(At { line, .. }) = replicas {
            let message = "a check selects the primary or the replicas: remove this or single_primary";
            section.fail(line, "replicas_only", Kind::Conflict, message);
        }
        return Some(DatabaseRole::Primary);
    }
    let mut role = None;
    for (key, field, selected) in
        [("primary_only", primary, DatabaseRole::Primary), ("replicas_only", replicas, DatabaseRole::Replica)]
    {
        let Some(At { value: true, line }) = field else { continue };
        if role.is_some() {
            let message = "a check selects the primary or the replicas: remove this or primary_only";
            section.fail(line, key, Kind::Conflict, message);
        } else if service.checks().next().is_none() {
            let message = "only a check can tell which server is the primary: add [service.health]";
            section.fail(line, key, Kind::Conflict, message);
        }
        role = Some(selected);
    }
    role
}
