//! Tests that the released configuration fields, values and defaults still work.

use std::path::Path;

use phalanx_config::keys::{self, KeyFileError};
use phalanx_config::{ClusterKey, Config, Environment};
use serde_json::Value;
use tempfile::TempDir;
use toml::Table;

use super::inventory::{assert_kept, columns, ensure, select};
use crate::{phalanx, show};

const MINIMAL: &str = include_str!("minimal.toml");

/// Entries are assignments, as in a TOML inline table. They override the fields of `minimal.toml`, and the value
/// `{}` removes one.
#[test]
fn released_fields_and_values_are_accepted() {
    let directory = directory();
    let file = directory.path().join("entry.toml");
    let controls = [
        "member.no_such_field = 1",
        "member.cache = \"some\"",
        "service.backend.weight = 65536",
        "kubernetes.no_such_field = 1",
    ];
    assert_kept("config", &controls, |entry| {
        if !cfg!(all(feature = "rawsock", feature = "xdp")) && entry.contains("forwarder.kind") {
            return Ok(());
        }
        let text = minimal_with(entry);
        std::fs::write(&file, &text).expect("write");
        let config = if entry.starts_with("kubernetes.") {
            Config::parse(&file, &text, &WithKubernetes)
        } else {
            Config::load(&file)
        };
        config.map(drop).map_err(|errors| errors.iter().map(ToString::to_string).collect())
    });
}

/// Entries are `PATH VALUE` in the output of `check --show --json`, for `minimal.toml` with an HTTP health check
/// and a Kubernetes pool. An entry that ends with `with ASSIGNMENTS` is for `minimal.toml` with those instead.
#[test]
fn released_defaults_are_unchanged() {
    let directory = directory();
    let file = directory.path().join("defaults.toml");
    std::fs::write(&file, minimal_with("service.health.kind = \"http\"")).expect("write");
    let output = phalanx(&["check", "--show", "--json", show(&file)]);
    assert!(output.status.success(), "{output:?}");
    let mut shown: Value = serde_json::from_slice(&output.stdout).expect("JSON");
    let shown_with = |assignments: &str| -> Value {
        let config = Config::parse(&file, &minimal_with(assignments), &WithKubernetes).expect(assignments);
        serde_json::from_str(&config.to_json().expect("JSON")).expect("JSON")
    };
    let pool = r#"kubernetes.pool = [{ name = "lan", addresses = ["203.0.113.0/28"] }]"#;
    shown["kubernetes"] = shown_with(pool)["kubernetes"].take();
    let controls = ["member.weight 99", "member.no_such_field 1", "member.weight 100 with member.weight = 1"];
    assert_kept("defaults", &controls, |entry| {
        let (entry, shown) = match entry.split_once(" with ") {
            Some((entry, assignments)) => (entry, &shown_with(assignments)),
            None => (entry, &shown),
        };
        let [path, value] = columns(entry);
        let value: Value = serde_json::from_str(value).expect("a JSON value");
        let found = select(shown, path);
        ensure(found.first() == Some(&Some(&value)), format!("found {found:?}"))
    });
}

/// A host that accepts `[kubernetes]`, even if this build lacks the Cargo feature of that name.
struct WithKubernetes;

impl Environment for WithKubernetes {
    fn interface_exists(&self, _: &str) -> bool {
        true
    }

    fn read_keys(&self, path: &Path) -> Result<Vec<ClusterKey>, KeyFileError> {
        keys::read(path)
    }

    fn has_kubernetes(&self) -> bool {
        true
    }
}

/// Creates a directory with `cluster.key`, `hash-seed`, `valid.toml` and `invalid.toml`.
pub(super) fn directory() -> TempDir {
    let directory = tempfile::tempdir().expect("a directory");
    let path = |name| directory.path().join(name);
    assert!(phalanx(&["keygen", show(&path("cluster.key"))]).status.success());
    std::fs::write(path("hash-seed"), keys::hash_seed().expect("a seed")).expect("write");
    std::fs::write(path("valid.toml"), MINIMAL).expect("write");
    std::fs::write(path("invalid.toml"), minimal_with("member.id = 0")).expect("write");
    directory
}

fn minimal_with(assignments: &str) -> String {
    let mut config: Table = MINIMAL.parse().expect("TOML");
    let changes: Table = format!("changes = {{ {assignments} }}").parse().expect("an inline table");
    merge(&mut config, changes["changes"].as_table().expect("a table"));
    config.to_string()
}

/// Applies `changes` to `table`. Changes to an array of tables apply to its first element.
fn merge(table: &mut Table, changes: &Table) {
    for (key, change) in changes {
        match (table.get_mut(key), change.as_table()) {
            (_, Some(change)) if change.is_empty() => drop(table.remove(key)),
            (Some(toml::Value::Table(inner)), Some(change)) => merge(inner, change),
            (Some(toml::Value::Array(array)), Some(change)) => {
                merge(array[0].as_table_mut().expect("a table"), change);
            }
            _ => drop(table.insert(key.clone(), change.clone())),
        }
    }
}
