//! Finds the configured value that an override replaces.

use phalanx_config::ServiceSpec;
use phalanx_control::overrides::{OverrideSubject, OverrideValue, format_value};
use phalanx_flow::MemberId;

/// Formats the configured value for `subject` like an override's value. Returns `None` if there is no such subject.
/// `services` and the `weight` of member `local` are those without overrides.
pub fn configured_value(
    services: &[ServiceSpec],
    local: MemberId,
    weight: u32,
    subject: &OverrideSubject,
) -> Option<String> {
    let value = match subject {
        OverrideSubject::Member(id) if *id == local.0 => OverrideValue::Weight(weight),
        OverrideSubject::Member(_) | OverrideSubject::Block(_) | OverrideSubject::Site(_) => return None,
        OverrideSubject::Backend(key, backend_key) => {
            let service = services.iter().find(|service| service.key() == *key)?;
            let backend = service.backends.iter().find(|backend| backend.key() == *backend_key)?;
            if backend.drain { OverrideValue::Drain } else { OverrideValue::Weight(backend.weight) }
        }
    };
    Some(format_value(value))
}
