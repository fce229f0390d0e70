//! Reads `service.interface`.

use std::collections::HashMap;

use toml::de::DeValue;

use crate::ServiceSpec;
use crate::error::ConfigErrorKind as Kind;
use crate::syntax::toml_reader::Section;
use crate::syntax::values::{self, Read};

/// Reads a name that Linux accepts (`dev_valid_name` in net/core/dev.c).
pub(crate) fn name(value: &DeValue<'_>) -> Read<String> {
    let text = values::string(value)?;
    if text.is_empty()
        || text.len() >= libc::IFNAMSIZ
        || !text.bytes().all(|byte| byte.is_ascii_graphic() && !b"/:".contains(&byte))
    {
        return Err(values::wrong("an interface's name, such as \"eth0\"".to_owned(), value));
    }
    Ok(text.to_owned())
}

/// Rejects services that name different interfaces for one VIP.
pub(crate) fn check_across(root: &Section<'_, '_>, services: &[ServiceSpec], lines: &[usize]) {
    let mut by_vip = HashMap::new();
    for (service, line) in services.iter().zip(lines).filter(|(service, _)| service.interface.is_some()) {
        let first = *by_vip.entry(service.address).or_insert(service);
        if first.interface != service.interface {
            let message = format!(
                "services {} and {} have the same VIP: give them the same interface",
                first.name, service.name
            );
            root.fail(*line, "service.interface", Kind::Conflict, message);
        }
    }
}
