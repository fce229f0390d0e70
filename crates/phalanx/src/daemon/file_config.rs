//! The configuration file's values, and the effect of overrides on them.

use std::time::Instant;

use phalanx_config::{Config, ServiceSpec};
use phalanx_control::overrides::{OverrideValue, Overrides, Subject};
use phalanx_flow::MemberId;

/// The configuration file's values of the settings that overrides can change.
#[derive(Clone, Debug, PartialEq)]
pub struct FileConfig {
    /// The services as the configuration file defines them, without runtime overrides.
    pub services: Vec<ServiceSpec>,
    /// The member's weight in the configuration file, without runtime overrides.
    pub weight: u32,
}

impl FileConfig {
    /// Extracts the values from a configuration that has no overrides applied.
    pub fn of(config: &Config) -> Self {
        Self { services: config.services.clone(), weight: config.member.weight }
    }
}

/// Returns the file's services with the active overrides applied.
pub(super) fn with_overrides(
    overrides: &Overrides,
    now: Instant,
    configured: &[ServiceSpec],
) -> Vec<ServiceSpec> {
    let mut services = configured.to_vec();
    for (subject, record) in overrides.active(now) {
        let Subject::Backend(key, address) = subject else { continue };
        let service = services.iter_mut().find(|service| service.key() == *key);
        let backends = service.into_iter().flat_map(|service| &mut service.backends);
        for backend in backends.filter(|backend| backend.address == *address) {
            match record.value {
                OverrideValue::File => {}
                OverrideValue::Drain => backend.drain = true,
                OverrideValue::Weight(weight) => (backend.weight, backend.drain) = (weight, false),
            }
        }
    }
    services
}

/// Formats an override's value as the admin API shows it.
pub(super) fn format_value(value: OverrideValue) -> String {
    match value {
        OverrideValue::File => "no override".to_owned(),
        OverrideValue::Drain => "drain".to_owned(),
        OverrideValue::Weight(weight) => format!("weight {weight}"),
    }
}

impl FileConfig {
    /// Formats the file's value for `subject` like an override's value. Returns `None` if the file has no such subject.
    pub fn value_of(&self, local: MemberId, subject: &Subject) -> Option<String> {
        match subject {
            Subject::Member(id) => (*id == local.0).then(|| format_value(OverrideValue::Weight(self.weight))),
            Subject::Backend(key, address) => {
                let service = self.services.iter().find(|service| service.key() == *key)?;
                let backend = service.backends.iter().find(|backend| backend.address == *address)?;
                Some(format_value(if backend.drain {
                    OverrideValue::Drain
                } else {
                    OverrideValue::Weight(backend.weight)
                }))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use phalanx_config::fixtures::small;
    use phalanx_control::overrides::OverrideRequest;

    use super::*;

    #[test]
    fn overrides_apply_on_top_of_the_file() {
        let (now, configured) = (Instant::now(), small("").services);
        let mut overrides = Overrides::default();
        let mut set = |value| {
            let subject = Subject::Backend(configured[0].key(), configured[0].backends[0].address);
            let request =
                OverrideRequest { subject, value, author: "alice".to_owned(), lasts: None, deadline: None };
            overrides.set(now, 1, MemberId(1), request);
            with_overrides(&overrides, now, &configured)
        };
        assert_eq!(set(OverrideValue::Drain)[0].backends[0].effective_weight(), 0);
        assert_eq!(set(OverrideValue::Weight(7))[0].backends[0].effective_weight(), 7);
        assert_eq!(set(OverrideValue::File), configured);
    }
}
