//! Gives a service the role that its checks select.

use phalanx_config::{DatabaseRole, HealthDefinition, ServiceDefinition};

use crate::notes::{Location, Notes};

/// Returns the role that the checks of a service select. Each comes with the port on which its server gets the clients.
pub(crate) fn of_checks<'a>(
    checks: impl Iterator<Item = (&'a HealthDefinition, Option<u16>)> + Clone,
) -> Option<DatabaseRole> {
    let (known, role) = checks.clone().find_map(|(check, port)| Some((check, of_check(check, port)?)))?;
    let mut all = checks;
    let has_same_path = |check: &HealthDefinition| check.path.is_some() && check.path == known.path;
    all.all(|(check, port)| of_check(check, port) == Some(role) || has_same_path(check)).then_some(role)
}

pub(crate) fn set(service: &mut ServiceDefinition, role: Option<DatabaseRole>) {
    service.primary_only = (role == Some(DatabaseRole::Primary)).then_some(true);
    service.replicas_only = (role == Some(DatabaseRole::Replica)).then_some(true);
    service.may_be_empty = (role == Some(DatabaseRole::Optional)).then_some(true);
}

pub(crate) fn note(role: Option<DatabaseRole>, location: &Location, notes: &mut Notes) {
    match role {
        None => {}
        Some(DatabaseRole::Primary) => notes.changed(
            location,
            "the check tells the primary, so the service gets primary_only: new connections wait while two servers pass, \
             and a replaced primary loses its connections",
        ),
        Some(_) => {
            let why = "the check tells a server's role, so members do not report its expected failures";
            notes.harmless(location, "replicas_only or may_be_empty is added", why);
        }
    }
}

fn of_check(check: &HealthDefinition, own_port: Option<u16>) -> Option<DatabaseRole> {
    check.role(own_port != check.port)
}
