//! Suggests corrections for unknown and misplaced configuration fields.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use crate::syntax::keepalived_terms;
use crate::syntax::values::nearest;

/// All valid fields and sections, as `section.field`. They are collected only when advice is needed.
pub(crate) type Schema = LazyLock<BTreeSet<String>>;

/// The configuration sections that may occur more than once.
pub(crate) const REPEATABLE: [&str; 2] = ["service", "service.backend"];

/// The most fields that an error lists. A longer list would bury the error.
const MAX_LISTED: usize = 32;

/// Formats a section's name as a TOML header.
pub(crate) fn head(section: &str) -> String {
    if REPEATABLE.contains(&section) { format!("[[{section}]]") } else { format!("[{section}]") }
}

/// Suggests a fix for the unknown field `name` in `section`, which is empty at the top level. `asked` lists the
/// section's valid fields.
pub(crate) fn advice(schema: &Schema, section: &str, name: &str, asked: &BTreeSet<&'static str>) -> String {
    // Every valid key at the top level is a section.
    let written = |field: &str| if section.is_empty() { head(field) } else { field.to_owned() };
    let own = nearest(name, asked.iter().copied());
    if let Some(own) = own
        && own.eq_ignore_ascii_case(&name.replace('-', "_"))
    {
        return format!("write {}", written(own));
    }
    if let Some(advice) = keepalived_terms::field(section, name).or_else(|| elsewhere(schema, section, name))
    {
        return advice;
    }
    if let Some(own) = own {
        let form = if section.is_empty() { format!(", as {}", head(own)) } else { String::new() };
        return format!("write {own} if you meant that{form}, or remove it");
    }
    let all = schema.iter().filter_map(|known| known.rsplit_once('.').map(|(_, field)| field));
    if let Some(elsewhere) = nearest(name, all).and_then(|field| elsewhere(schema, section, field)) {
        return elsewhere;
    }
    if asked.len() > MAX_LISTED {
        return format!(
            "remove it, or look up the fields of {} in the configuration reference",
            head(section)
        );
    }
    let known: Vec<String> = asked.iter().map(|field| written(field)).collect();
    format!("remove it, or use one of {}", known.join(", "))
}

/// If `name` is valid in another section, returns advice to move it there.
fn elsewhere(schema: &Schema, section: &str, name: &str) -> Option<String> {
    let sections =
        schema.iter().filter_map(|known| known.rsplit_once('.').filter(|(_, field)| *field == name));
    let sections: Vec<&str> = sections.map(|(parent, _)| parent).collect();
    let full = |parent: &str| format!("{parent}.{name}");
    if let Some(parent) =
        sections.iter().find(|parent| schema.iter().any(|known| known.starts_with(&(full(parent) + "."))))
    {
        return Some(format!("write {}, below its {}", head(&full(parent)), head(parent)));
    }
    // A field belongs to the last header above it, so a service's field that follows a backend is read as the
    // backend's.
    if let Some(parent) = sections
        .iter()
        .find(|parent| section.strip_prefix(**parent).is_some_and(|rest| rest.starts_with('.')))
    {
        let (outer, inner) = (head(parent), head(section));
        return Some(format!("{name} belongs in {outer}: move it there, above the first {inner}"));
    }
    let heads: Vec<String> = sections.iter().map(|parent| head(parent)).collect();
    (!heads.is_empty()).then(|| format!("{name} belongs in {}: move it there", heads.join(" or ")))
}

/// Returns true if the field takes an integer.
pub(crate) fn is_number(field: &str) -> bool {
    let others = [
        "weight",
        "threads",
        "max_flows",
        "max_half_open",
        "syn_flood_rate",
        "transfer_rate",
        "backups",
        "rise",
        "fall",
        "expect_status",
        "affinity_prefix",
    ];
    field == "port" || field.ends_with("_port") || others.contains(&field)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::read::from_toml::SCHEMA;

    #[test]
    fn misplaced_field_is_directed_to_its_section() {
        let asked = |fields: &[&'static str]| fields.iter().copied().collect::<BTreeSet<_>>();
        let backend = asked(&["address", "weight", "drain"]);
        for (section, name, words) in [
            (
                "service.backend",
                "fragment",
                "fragment belongs in [[service]]: move it there, above the first [[service.backend]]",
            ),
            ("service.backend", "gateway", "gateway belongs in [[service]]"),
            ("service.backend", "interval", "interval belongs in [service.health]"),
            ("service.backend", "Address", "write address"),
            ("service.backend", "adress", "write address if you meant that"),
            ("service.backend", "fragmnet", "fragment belongs in [[service]]"),
            ("service.backend", "zzz", "remove it, or use one of address, drain, weight"),
        ] {
            let message = advice(&SCHEMA, section, name, &backend);
            assert!(message.contains(words), "{name}: {message}");
        }
        let root = asked(&["member", "cluster", "forwarder", "admin", "log", "service"]);
        for (name, words) in [
            ("services", "write service if you meant that, as [[service]]"),
            ("backend", "write [[service.backend]], below its [[service]]"),
            ("health", "write [service.health], below its [[service]]"),
            ("interfaces", "interfaces belongs in [forwarder]"),
            ("Member", "write [member]"),
        ] {
            let message = advice(&SCHEMA, "", name, &root);
            assert!(message.contains(words), "{name}: {message}");
        }
    }

    #[test]
    fn numeric_fields_are_known_fields() {
        for field in ["weight", "max_flows", "rise"] {
            assert!(is_number(field) && SCHEMA.iter().any(|known| known.ends_with(&format!(".{field}"))));
        }
        assert!(!is_number("linger"));
    }
}
