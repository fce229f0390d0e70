//! Describes the difference between two states of the catalog, for results and the log.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use phalanx_admin::{BackendChange, ChangeKind, FieldChange, ServiceChange};
use phalanx_catalog::{Author, Catalog, Definition};
use phalanx_config::{NOT_SHOWN, REQUEST_FIELDS, has_credentials, may_be_secret};
use serde_json::Value;

use crate::applied::SPARE_ORDER;
use crate::applied::name_in;

/// A summary names at most this many fields and backends, so that a log line stays short.
const SUMMARY_ITEMS: usize = 10;

/// Lists the services that differ, sorted by name, each with the author of its latest record.
pub(crate) fn between(old: &Catalog, new: &Catalog) -> Vec<(ServiceChange, Option<Author>)> {
    let identities: BTreeSet<&str> =
        old.services().chain(new.services()).map(|(identity, _)| identity).collect();
    let mut changes: Vec<_> =
        identities.into_iter().filter_map(|identity| service(identity, old, new)).collect();
    changes.sort_by(|(a, _), (b, _)| a.service.cmp(&b.service));
    changes
}

/// The verb for a kind of change.
pub(crate) const fn verb(kind: ChangeKind) -> &'static str {
    match kind {
        ChangeKind::Added => "added",
        ChangeKind::Updated => "updated",
        ChangeKind::Removed => "removed",
    }
}

/// Describes a change in one line, such as `linger = "5s", backend 10.0.2.21 removed`.
pub(crate) fn summary(change: &ServiceChange) -> String {
    let field = |FieldChange { field, old, new }: &FieldChange| match (new, change.kind) {
        (Some(new), _) => format!("{field} = {new}"),
        (None, ChangeKind::Removed) => format!("{field} was {}", old.as_deref().unwrap_or_default()),
        (None, _) => format!("{field} = default"),
    };
    let backend = |one: &BackendChange| match one.kind {
        ChangeKind::Updated => {
            format!("backend {} {}", one.backend, one.fields.iter().map(field).collect::<Vec<_>>().join(" "))
        }
        kind => format!("backend {} {}", one.backend, verb(kind)),
    };
    let items = change.fields.iter().map(field).chain(change.backends.iter().map(backend));
    let mut items: Vec<String> = items.take(SUMMARY_ITEMS).collect();
    let more = change.fields.len() + change.backends.len() - items.len();
    items.extend((more > 0).then(|| format!("and {more} more")));
    items.join(", ")
}

fn service(identity: &str, old: &Catalog, new: &Catalog) -> Option<(ServiceChange, Option<Author>)> {
    let (old, new) = (old.service(identity), new.service(identity));
    if old.zip(new).is_some_and(|(old, new)| Arc::ptr_eq(old, new)) {
        return None;
    }
    let author = new.and_then(|new| new.latest()).map(|record| record.author.clone());
    let [old, new] = [old, new].map(|service| service?.definition());
    Some((of(old, new)?, author))
}

/// Describes the change from one state of a service to another, if they differ.
pub(crate) fn of(old: Option<Definition>, new: Option<Definition>) -> Option<ServiceChange> {
    if old == new {
        return None;
    }
    let kind = kind(old.is_some(), new.is_some());
    let (old, new) = (old.unwrap_or_default(), new.unwrap_or_default());
    let backends = differing(&old.backends, &new.backends).map(|(backend, old, new)| {
        let kind = self::kind(old.is_some(), new.is_some());
        // No file has a spare's position as a field. It is listed only where it explains an update.
        let except: &[&str] = if kind == ChangeKind::Updated {
            &["address", "port"]
        } else {
            &["address", "port", SPARE_ORDER]
        };
        let fields = fields(old.map_or("", String::as_str), new.map_or("", String::as_str), except);
        BackendChange { backend: backend.clone(), kind, fields }
    });
    let change = ServiceChange {
        service: name_in(if kind == ChangeKind::Removed { &old.settings } else { &new.settings }),
        kind,
        fields: fields(
            &old.settings,
            &new.settings,
            if kind == ChangeKind::Updated { &[] } else { &["name"] },
        ),
        backends: backends.collect(),
    };
    Some(change)
}

const fn kind(existed: bool, exists: bool) -> ChangeKind {
    match (existed, exists) {
        (false, _) => ChangeKind::Added,
        (true, true) => ChangeKind::Updated,
        (true, false) => ChangeKind::Removed,
    }
}

/// Compares two JSON objects, either of which may be the empty string. The fields in `except` are left out.
fn fields(old: &str, new: &str, except: &[&str]) -> Vec<FieldChange> {
    let [old, new] = [old, new].map(|text| {
        let mut fields = BTreeMap::new();
        flatten("", serde_json::from_str(text).unwrap_or_default(), &mut fields);
        fields.retain(|field, _| !except.contains(&field.as_str()));
        fields
    });
    let change = |(field, old, new): (&String, Option<&String>, Option<&String>)| FieldChange {
        field: field.clone(),
        old: old.map(|value| shown(field, value)),
        new: new.map(|value| shown(field, value)),
    };
    differing(&old, &new).map(change).collect()
}

/// Returns a field's value, which is JSON, unless it may have the secret of a check.
fn shown(field: &str, value: &str) -> String {
    let is_request = field.strip_prefix("health.").is_some_and(|field| REQUEST_FIELDS.contains(&field));
    let is_public = || serde_json::from_str::<String>(value).is_ok_and(|text| !may_be_secret(&text));
    let is_secret = is_request && !is_public() || field == "health.host" && has_credentials(value);
    if is_secret { format!("\"{NOT_SHOWN}\"") } else { value.to_owned() }
}

/// Removes the secrets from a stored event's [`summary`], which has them if version 0.9 or an earlier one wrote it.
pub(crate) fn without_secrets(event: &str) -> String {
    let (start, mut rest) = event.split_at(event.find("health.").unwrap_or(event.len()));
    let mut cleaned = start.to_owned();
    while let Some(at) = rest.find('"') {
        let (before, quoted) = rest.split_at(at);
        // A long event is cut off, possibly within the value.
        let mut values = serde_json::Deserializer::from_str(quoted).into_iter::<String>();
        let length = if matches!(values.next(), Some(Ok(_))) { values.byte_offset() } else { quoted.len() };
        let field = before.rsplit(' ').nth(2).unwrap_or_default();
        cleaned += before;
        cleaned += &shown(field, &quoted[..length]);
        rest = &quoted[length..];
    }
    cleaned + rest
}

/// Collects an object's values by their dotted names. Scalars and lists look the same in JSON and TOML.
fn flatten(prefix: &str, object: Value, fields: &mut BTreeMap<String, String>) {
    let Value::Object(object) = object else { return };
    for (key, value) in object {
        if value.is_object() {
            flatten(&format!("{prefix}{key}."), value, fields);
        } else {
            fields.insert(format!("{prefix}{key}"), value.to_string());
        }
    }
}

fn differing<'a>(
    old: &'a BTreeMap<String, String>,
    new: &'a BTreeMap<String, String>,
) -> impl Iterator<Item = (&'a String, Option<&'a String>, Option<&'a String>)> {
    let keys: BTreeSet<&String> = old.keys().chain(new.keys()).collect();
    keys.into_iter().map(|key| (key, old.get(key), new.get(key))).filter(|(_, old, new)| old != new)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn change_of_a_secret_is_listed_without_its_values() {
        let service = |path: &str, send: &str| Definition {
            settings: format!(r#"{{"name":"web","health":{{"path":"{path}"}}}}"#),
            backends: [("10.0.1.21".to_owned(), format!(r#"{{"health":{{"send":"{send}"}}}}"#))].into(),
        };
        let (secret, public) = (service("/up?key=hunter2", "AUTH hunter2"), service("/up", "PING"));
        let removal = of(Some(secret.clone()), Some(public.clone())).expect("a change");
        assert_eq!(summary(&removal), r#"health.path = "/up", backend 10.0.1.21 health.send = "PING""#);
        let rotation =
            of(Some(secret.clone()), Some(service("/up?key=hunter3", "AUTH hunter2"))).expect("a change");
        assert_eq!(summary(&rotation), r#"health.path = "(not shown)""#);
        let others = [of(None, Some(secret.clone())), of(Some(secret), None)];
        assert!(!format!("{removal:?} {rotation:?} {others:?}").contains("hunter"));
    }

    #[test]
    fn stored_event_loses_its_secrets_and_nothing_else() {
        for (stored, expected) in [
            (
                r#"added: health.kind = "tcp", health.send = "AUTH \"a\", b", port = 80"#,
                r#"added: health.kind = "tcp", health.send = "(not shown)", port = 80"#,
            ),
            (
                r#"removed: health.path was "/up?key=a", method was "l2""#,
                r#"removed: health.path was "(not shown)", method was "l2""#,
            ),
            (r#"updated: health.path = "/up?key=hun"#, r#"updated: health.path = "(not shown)""#),
            (r#"updated: health.path = "/primary""#, r#"updated: health.path = "/primary""#),
            (r#"updated: linger = "5s""#, r#"updated: linger = "5s""#),
        ] {
            assert_eq!(without_secrets(stored), expected);
        }
    }
}
