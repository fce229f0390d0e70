//! Sets and lifts the drains that keep a backend on standby with `on_recovery = "stay"`.
//!
//! A failed backend is drained as with manual recovery. Members lift that drain once they agree that no other backend is
//! usable, and set it again if the backend is undrained while its substitute works.

use std::time::Instant;

use phalanx_config::{BackendSpec, OnRecovery, ServiceSpec};
use phalanx_control::overrides::{Cause, OverrideSubject, OverrideValue, Overrides};

use super::manual_recovery::has_outlived;
use super::provisional::request;
use super::set_drains;
use crate::backends::knowledge::Knowledge;
use crate::backends::votes::Votes;
use crate::backends::writers::Writers;
use crate::backends::{Context, ServiceBackend};

/// A backend on standby that its service needs.
pub(crate) struct Recall {
    standby: ServiceBackend,
    /// The service's undrained backends. All have failed.
    pub(crate) failed: Vec<ServiceBackend>,
}

/// Finds the backends whose drains this member would lift.
pub(crate) fn recalls(known: &Knowledge, now: Instant, overrides: &Overrides) -> Vec<Recall> {
    // In the common case no backend is drained, and the scan is skipped.
    if overrides.is_empty() {
        return Vec::new();
    }
    let services = known.services.served.iter().filter(|service| service.stays_on_substitute());
    services.filter_map(|service| recall(known, now, service, overrides)).collect()
}

/// Lifts the drains on which the members of all sites agree, and drains the backends that would displace a writer.
pub(crate) fn decide_standbys(
    known: &Knowledge,
    votes: &Votes,
    writers: &Writers,
    context: &mut Context<'_>,
    recalls: &[Recall],
) {
    if known.may_be_cut_off() {
        return;
    }
    let now = context.now;
    let is_agreed = |recall: &&Recall| {
        recall.failed.iter().all(|backend| votes.tally(now, backend, known.all_members()).is_agreed())
    };
    let lifted = recalls.iter().filter(is_agreed);
    let lifted = lifted.map(|recall| request(&recall.standby, OverrideValue::File, Cause::Failure.author()));
    // An operator's drain that is still on its way must win.
    context.overrides.set_yielding(now, known.local, lifted.collect());

    let mut returning = writers.returning_servers(known);
    returning.retain(|(service, backend)| {
        let set = context.overrides.overrides().get(now, &OverrideSubject::Backend(*service, *backend));
        set.is_none_or(|set| !matches!(set.value, OverrideValue::Drain | OverrideValue::Weight(0)))
    });
    let drains =
        returning.iter().map(|backend| request(backend, OverrideValue::Drain, Cause::Failure.author()));
    set_drains(context, known.local, Cause::Failure, drains.collect());
}

/// Returns the standby backend that a service needs, if all its undrained backends have failed.
fn recall(known: &Knowledge, now: Instant, service: &ServiceSpec, overrides: &Overrides) -> Option<Recall> {
    let key = service.key();
    let override_of =
        |backend: &BackendSpec| overrides.get(now, &OverrideSubject::Backend(key, backend.key()));
    let result = |backend: &BackendSpec| known.own_result(service, backend);
    let mut failed = Vec::new();
    for backend in &service.backends {
        if backend.effective_weight() > 0 {
            if !known.has_failed(service, backend) {
                return None;
            }
            failed.push(backend);
        } else if has_pending_override(known, overrides, &(key, backend.key())) {
            return None;
        }
    }
    // A standby that has failed together with the others, as behind a switch that reboots, is no better than they are.
    let is_fit = |standby: &&BackendSpec| {
        let outlives = |other: &&BackendSpec| {
            result(standby).is_some_and(|check| has_outlived(service, &check, other, &known.checks))
        };
        service.recovery_of(standby) == OnRecovery::Stay
            && known.passes(service, standby)
            && failed.iter().all(outlives)
    };
    let drained = service.backends.iter().filter(is_fit).filter_map(|backend| {
        let drain = override_of(backend).filter(|set| set.cause() == Some(Cause::Failure))?;
        Some((drain.version, backend.key()))
    });
    // The backend that was drained last has the latest data.
    let (_, standby) = drained.max()?;
    Some(Recall {
        standby: (key, standby),
        failed: failed.iter().map(|backend| (key, backend.key())).collect(),
    })
}

/// Returns true if a backend's override is not in force yet. Members may just have lifted its drain.
fn has_pending_override(
    known: &Knowledge,
    overrides: &Overrides,
    (service, backend): &ServiceBackend,
) -> bool {
    let subject = OverrideSubject::Backend(*service, *backend);
    let version = |overrides: &Overrides| overrides.latest(&subject).map(|set| set.version);
    version(overrides) != version(&known.overrides_in_force)
}
