//! Lets the problem of a host and those of its backends replace each other, without an end in between.
//!
//! A detector reports a few failed backends of a host one by one, and many as one condition about the host. A change
//! between the two forms repairs nothing.

use std::collections::BTreeMap;
use std::net::IpAddr;

use phalanx_admin::Code;
use phalanx_forwarder::BackendKey;

use super::{Condition, Tracked};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Form {
    Host,
    Backend,
}

/// How far the condition that replaces another has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Successor {
    /// It has not lasted for its `raise_after` yet.
    Pending,
    /// It is a problem.
    Raised,
}

/// The current conditions about hosts and backends.
pub(super) struct Successors(BTreeMap<(Code, IpAddr, Form), Successor>);

impl Successors {
    pub(super) fn among(tracked: &[Tracked]) -> Self {
        let mut found = BTreeMap::new();
        for one in tracked.iter().filter(|one| one.absent_since.is_none()) {
            let Some((host, form)) = host_of(&one.condition) else { continue };
            let state = if one.logged.is_some() { Successor::Raised } else { Successor::Pending };
            let furthest = found.entry((one.condition.code, host, form)).or_insert(state);
            *furthest = state.max(*furthest);
        }
        Self(found)
    }

    /// Returns the state of the condition that continues `ended` in the other form, if there is one.
    pub(super) fn of(&self, ended: &Condition) -> Option<Successor> {
        self.0.get(&other_form(ended)?).copied()
    }
}

/// Returns a function that tells since when the ended problem that a new condition replaces has lasted.
pub(super) fn beginnings(tracked: &[Tracked]) -> impl Fn(&Condition) -> Option<u64> + use<> {
    let mut found = BTreeMap::new();
    for one in tracked.iter().filter(|one| one.absent_since.is_some() && one.logged.is_some()) {
        let Some((host, form)) = host_of(&one.condition) else { continue };
        let earliest = found.entry((one.condition.code, host, form)).or_insert(one.since_ms);
        *earliest = one.since_ms.min(*earliest);
    }
    move |new| found.get(&other_form(new)?).copied()
}

fn other_form(condition: &Condition) -> Option<(Code, IpAddr, Form)> {
    let (host, form) = host_of(condition)?;
    let other = match form {
        Form::Host => Form::Backend,
        Form::Backend => Form::Host,
    };
    Some((condition.code, host, other))
}

fn host_of(Condition { subject, .. }: &Condition) -> Option<(IpAddr, Form)> {
    let backend: BackendKey = subject.backend.as_ref()?.parse().ok()?;
    Some((backend.address, if subject.service.is_some() { Form::Backend } else { Form::Host }))
}
