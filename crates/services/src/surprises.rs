//! Finds the effects of a valid edit that its author may not expect.

use std::collections::HashMap;
use std::time::Instant;

use phalanx_config::{BackendSpec, ServiceSpec};
use phalanx_control::overrides::{OverrideSubject, OverrideValue, Overrides, format_value};

use crate::applied::describe;

/// The state beside the catalog on which an edit's effects depend.
pub(crate) struct Surroundings<'a> {
    pub(crate) now: Instant,
    pub(crate) overrides: &'a Overrides,
}

/// Each entry is a sentence without a full stop.
#[derive(Debug, Default)]
pub(crate) struct Surprises {
    pub(crate) warnings: Vec<String>,
    /// The edit needs `force` because of these.
    pub(crate) risks: Vec<String>,
}

impl Surroundings<'_> {
    /// Compares the applied services before and after an edit.
    pub(crate) fn surprises(&self, before: &[ServiceSpec], after: &[ServiceSpec]) -> Surprises {
        let before: HashMap<_, _> = before.iter().map(|service| (service.key(), service)).collect();
        let mut found = Surprises::default();
        for new in after {
            let old = before.get(&new.key()).copied();
            if old == Some(new) {
                continue;
            }
            found.warnings.extend(old.and_then(|old| replacement(old, new)));
            found
                .warnings
                .extend(new.backends.iter().filter_map(|backend| self.inherited_override(old, new, backend)));
            found
                .warnings
                .extend(new.backends.iter().filter_map(|backend| self.lost_override(old?, backend)));
            if self.is_drained_by_overrides(new) && !old.is_some_and(|old| self.is_drained_by_overrides(old))
            {
                found.risks.push(format!("service {} would have only drained backends: run `phalanx undrain` for one of them first", new.name));
            }
        }
        found
    }

    /// Names the override that an added backend gets from an earlier one with its address.
    fn inherited_override(
        &self,
        old: Option<&ServiceSpec>,
        new: &ServiceSpec,
        backend: &BackendSpec,
    ) -> Option<String> {
        let key = backend.key();
        let set = self.overrides.get(self.now, &OverrideSubject::Backend(new.key(), key))?;
        if old.is_some_and(|old| old.backends.iter().any(|one| one.key() == key)) {
            return None;
        }
        let service = &new.name;
        Some(format!(
            "backend {key} of service {service} has an earlier override ({}, set by {}): clear it with \
             `phalanx undrain {service} {key}`",
            format_value(set.value),
            set.shown_author()
        ))
    }

    /// Names the override that a backend leaves behind when its name gets another address.
    fn lost_override(&self, old: &ServiceSpec, backend: &BackendSpec) -> Option<String> {
        let name = &backend.name;
        let former = old
            .backends
            .iter()
            .find(|one| !name.is_empty() && one.name == *name && one.key() != backend.key())?
            .key();
        let set = self.overrides.get(self.now, &OverrideSubject::Backend(old.key(), former))?;
        Some(format!(
            "backend {name} of service {} moves to {}, but its override ({}) stays with {former}: set it again if it should apply",
            old.name,
            backend.key(),
            format_value(set.value)
        ))
    }

    /// Whether no backend takes connections, although the definition has some that would.
    fn is_drained_by_overrides(&self, service: &ServiceSpec) -> bool {
        let takes_connections = |backend: &BackendSpec| match self
            .overrides
            .get(self.now, &OverrideSubject::Backend(service.key(), backend.key()))
        {
            Some(set) => matches!(set.value, OverrideValue::Weight(1..)),
            None => backend.effective_weight() > 0,
        };
        service.backends.iter().any(|backend| backend.effective_weight() > 0)
            && !service.backends.iter().any(takes_connections)
    }
}

/// Warns if `new` seems to be another service that has got the VIP and port of `old` by mistake.
fn replacement(old: &ServiceSpec, new: &ServiceSpec) -> Option<String> {
    let is_common = |backend: &BackendSpec| new.backends.iter().any(|one| one.key() == backend.key());
    if old.name == new.name
        || old.backends.iter().any(is_common)
        || old.backends.is_empty() && new.backends.is_empty()
    {
        return None;
    }
    Some(format!(
        "service {} replaces service {} on {}, and has none of its backends: if both should run, give each its own VIP \
         or port; `phalanx rollback` undoes a change",
        new.name,
        old.name,
        describe(old)
    ))
}

#[cfg(test)]
mod tests {
    use phalanx_config::{DocumentFormat, Validator};
    use phalanx_control::overrides::OverrideRequest;
    use phalanx_flow::MemberId;

    use super::*;

    /// Parses a service's name and the last bytes of its backends.
    fn services(text: &str) -> Vec<ServiceSpec> {
        let Some((name, backends)) = text.split_once(' ') else { return Vec::new() };
        let backends: Vec<String> =
            backends.split(' ').map(|last| format!("{{ address = '10.0.2.{last}' }}")).collect();
        let text =
            format!("address = '192.0.2.1'\nport = 80\nmethod = 'l2'\nbackend = [{}]", backends.join(","));
        vec![Validator::default().service(name, &text, DocumentFormat::Toml).unwrap().value]
    }

    #[test]
    fn edit_reports_only_what_it_causes() {
        let now = Instant::now();
        let drained = &services("web 9")[0];
        let subject = OverrideSubject::Backend(drained.key(), drained.backends[0].key());
        let mut overrides = Overrides::default();
        let author = "alice".to_owned();
        overrides.set(
            now,
            1,
            MemberId(1),
            OverrideRequest { subject, value: OverrideValue::Drain, author, lasts: None, deadline: None },
        );
        let [old, moved] = ["web 9", "web 8"].map(|text| {
            let mut named = services(text);
            named[0].backends[0].name = "web2".to_owned();
            named
        });
        let found = Surroundings { now, overrides: &overrides }.surprises(&old, &moved);
        assert!(found.warnings.concat().contains("stays with 10.0.2.9"), "{found:?}");
        for (before, after, warning, needs_force) in [
            ("web 1", "shop 2", Some("shop replaces service web"), false),
            ("web 1", "shop 1 2", None, false),
            ("web 1", "web 2", None, false),
            ("web 1", "web 1 9", Some("(drain, set by alice)"), false),
            ("web 1 9", "web 9", None, true),
            ("", "web 9", Some("undrain web 10.0.2.9"), true),
            ("web 9", "shop 9", None, false),
        ] {
            let found =
                Surroundings { now, overrides: &overrides }.surprises(&services(before), &services(after));
            assert_eq!(
                found.warnings.len(),
                usize::from(warning.is_some()),
                "{before} to {after}: {found:?}"
            );
            assert!(warning.is_none_or(|words| found.warnings[0].contains(words)), "{found:?}");
            assert_eq!(found.risks.len(), usize::from(needs_force), "{before} to {after}");
        }
    }
}
