//! The third-party crates that are linked into the program.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use toml::Table;

use super::super::cargo;
use super::architecture::Architecture;
use super::manifest::metadata;
use super::program::FEATURES;
use super::tools::text;

pub(super) struct Crate {
    pub(super) name: String,
    pub(super) version: String,
    /// An SPDX expression.
    pub(super) licence: String,
    pub(super) repository: String,
    /// The SHA-256 digest of the crate's archive.
    pub(super) checksum: String,
    /// The directory of its sources.
    pub(super) directory: PathBuf,
}

/// The program's transitive dependencies, without those that only build or test it.
pub(super) fn linked(root: &Path, architecture: Architecture) -> Result<Vec<Crate>> {
    let triple = architecture.rust_target();
    // `cargo metadata` resolves features for the whole workspace, so its graph has crates that the program lacks.
    let mut tree = cargo(root, &["tree", "--locked", "--package", "phalanx", "--target", &triple]);
    tree.args(FEATURES).args(["--edges", "normal,no-proc-macro", "--prefix", "none"]);
    let tree = text(&mut tree, "cargo")?;
    let metadata = metadata(root, &[["--filter-platform", &triple], FEATURES].concat())?;
    let packages = metadata["packages"].as_array().context("cargo metadata returned no packages")?;
    let lock: Table = fs::read_to_string(root.join("Cargo.lock"))?.parse()?;

    let mut crates = Vec::new();
    for (name, version) in names_and_versions(&tree) {
        let package = packages
            .iter()
            .find(|package| package["name"] == name && package["version"] == version)
            .with_context(|| format!("cargo metadata lacks {name} {version}"))?;
        // Workspace crates have no `source`. They are the program itself.
        if package["source"].is_null() {
            continue;
        }
        let field = |name: &str| package[name].as_str().unwrap_or_default();
        crates.push(Crate {
            name: name.to_owned(),
            version: version.to_owned(),
            // Old crates write a slash for OR.
            licence: field("license").split('/').map(str::trim).collect::<Vec<_>>().join(" OR "),
            repository: field("repository").to_owned(),
            checksum: checksum(&lock, name, version)
                .with_context(|| format!("Cargo.lock has no checksum of {name} {version}"))?,
            directory: Path::new(field("manifest_path")).with_file_name(""),
        });
    }
    Ok(crates)
}

/// Parses the lines of `cargo tree`, such as `bytes v1.0.0 (*)`.
fn names_and_versions(tree: &str) -> BTreeSet<(&str, &str)> {
    let pairs = tree.lines().filter_map(|line| {
        let mut words = line.split_whitespace();
        Some((words.next()?, words.next()?.strip_prefix('v')?))
    });
    pairs.collect()
}

fn checksum(lock: &Table, name: &str, version: &str) -> Option<String> {
    let package = lock.get("package")?.as_array()?.iter().find(|package| {
        let field = |name: &str| package.get(name).and_then(toml::Value::as_str);
        field("name") == Some(name) && field("version") == Some(version)
    })?;
    Some(package.get("checksum")?.as_str()?.to_owned())
}
