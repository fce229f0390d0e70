//! Recognises the checks of Patroni and Redis that tell a server's role.

use phalanx_config::{DatabaseRole, HealthDefinition, ServiceDefinition, StatusList, StatusRange};

use crate::notes::{Location, Notes};

/// The port of Patroni's REST API, on which `/` passes only on the primary.
pub(crate) const PATRONI_PORT: u16 = 8008;

/// Returns the role that the checks of a service select. Each comes with the port on which its server gets the clients.
pub(crate) fn of_checks<'a>(
    checks: impl Iterator<Item = (&'a HealthDefinition, Option<u16>)> + Clone,
) -> Option<DatabaseRole> {
    let (known, role) = checks.clone().find_map(|(check, port)| Some((check, of_check(check, port)?)))?;
    let mut all = checks;
    all.all(|(check, _)| check.path == known.path && check.expect == known.expect).then_some(role)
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
    let Some(path) = &check.path else {
        return match check.expect.as_ref()?.trim() {
            "role:master" => Some(DatabaseRole::Primary),
            "role:slave" => Some(DatabaseRole::Replica),
            _ => None,
        };
    };
    // Patroni answers with status 200 if the server has the role, and otherwise with 503.
    let passes = |status| check.expect_status.as_ref().map_or(status == 200, |list| contains(list, status));
    let names_role = |text: &String| ["primary", "master", "replica"].iter().any(|role| text.contains(role));
    if !passes(200) || (passes(503) && !check.expect_body.as_ref().is_some_and(names_role)) {
        return None;
    }
    match path.split('?').next()? {
        "/primary" | "/master" | "/leader" | "/read-write" => Some(DatabaseRole::Primary),
        // A web server may listen on this port too.
        "/" if check.port == Some(PATRONI_PORT) && own_port != check.port => Some(DatabaseRole::Primary),
        "/replica" => Some(DatabaseRole::Replica),
        "/sync" | "/synchronous" | "/async" | "/asynchronous" | "/quorum" | "/standby-leader" => {
            Some(DatabaseRole::Optional)
        }
        // `/read-only` and its variants pass on the primary too, so a service without a server is an outage.
        _ => None,
    }
}

fn contains(statuses: &StatusList, wanted: u16) -> bool {
    let ranges = match statuses {
        StatusList::One(range) => std::slice::from_ref(range),
        StatusList::Several(ranges) => ranges,
    };
    ranges.iter().any(|range| match range {
        StatusRange::Status(status) => *status == wanted,
        // Each status has three digits, so the texts compare as the numbers do.
        StatusRange::Range(text) => {
            text.split_once('-').is_some_and(|(first, last)| (first..=last).contains(&&*wanted.to_string()))
        }
    })
}
