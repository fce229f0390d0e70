//! Collects the licences of the crates that are linked into the binary. Most of them must be distributed with it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result};
use serde_json::Value;

use super::{FEATURES, manifest, text};

/// The prefixes of licence file names, compared case-insensitively.
const NAMES: [&str; 6] = ["license", "licence", "copying", "copyright", "notice", "unlicense"];

/// Returns a list of the crates with their licences, followed by each distinct licence text.
pub(super) fn collect(root: &Path) -> Result<String> {
    let compiler = text(Command::new("rustc").arg("-vV"), "rustc")?;
    let host = compiler
        .lines()
        .find_map(|line| line.strip_prefix("host: "))
        .context("rustc did not report its host target")?;
    let metadata = manifest::metadata(root, &[["--filter-platform", host], FEATURES].concat())?;
    let linked = linked(&metadata).context("cargo metadata returned no dependency graph")?;
    let mut list = String::new();
    let mut texts: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for package in metadata["packages"].as_array().into_iter().flatten() {
        let field = |name: &str| package[name].as_str().unwrap_or_default();
        // Workspace crates have no `source`. The program's own licence covers them.
        if !linked.contains(field("id")) || package["source"].is_null() {
            continue;
        }
        let name = format!("{} {}", field("name"), field("version"));
        // Writing to a String cannot fail.
        let _ = writeln!(list, "{name}: {} ({})", field("license"), field("repository"));
        for text in texts_of(Path::new(field("manifest_path")))? {
            texts.entry(text).or_default().push(name.clone());
        }
    }
    for (text, names) in texts {
        let _ = write!(list, "\n{}\n{}:\n\n{}\n", "=".repeat(80), names.join(", "), text.trim_end());
    }
    Ok(list)
}

/// The package IDs of the program's transitive dependencies, excluding build and dev dependencies.
fn linked(metadata: &Value) -> Option<BTreeSet<&str>> {
    let nodes = metadata["resolve"]["nodes"].as_array()?;
    let nodes: BTreeMap<&str, &Value> =
        nodes.iter().filter_map(|node| Some((node["id"].as_str()?, node))).collect();
    let packages = metadata["packages"].as_array()?;
    let mut open = vec![packages.iter().find(|package| package["name"] == "phalanx")?["id"].as_str()?];
    let mut linked = BTreeSet::new();
    while let Some(id) = open.pop() {
        if !linked.insert(id) {
            continue;
        }
        let dependencies = nodes.get(id)?["deps"].as_array()?.iter().filter(|dependency| {
            dependency["dep_kinds"]
                .as_array()
                .is_some_and(|kinds| kinds.iter().any(|kind| kind["kind"].is_null()))
        });
        open.extend(dependencies.filter_map(|dependency| dependency["pkg"].as_str()));
    }
    Some(linked)
}

fn texts_of(manifest: &Path) -> Result<Vec<String>> {
    let directory = manifest.parent().context("a manifest path has no parent directory")?;
    let mut texts = Vec::new();
    for entry in fs::read_dir(directory).with_context(|| format!("cannot list {}", directory.display()))? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().to_lowercase();
        if NAMES.iter().any(|start| name.starts_with(start)) && entry.file_type()?.is_file() {
            texts.push(String::from_utf8_lossy(&fs::read(entry.path())?).into_owned());
        }
    }
    Ok(texts)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn dev_and_build_dependencies_are_excluded() {
        let dependency = |id: &str, kind: Value| json!({"pkg": id, "dep_kinds": [{"kind": kind}]});
        let metadata = json!({
            "packages": [{"name": "phalanx", "id": "p"}],
            "resolve": {"nodes": [
                {"id": "p", "deps": [dependency("a", Value::Null), dependency("t", json!("dev"))]},
                {"id": "a", "deps": [dependency("b", Value::Null), dependency("c", json!("build"))]},
                {"id": "b", "deps": []},
            ]},
        });
        assert_eq!(linked(&metadata), Some(["p", "a", "b"].into()));
    }
}
