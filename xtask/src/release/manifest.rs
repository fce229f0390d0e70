//! Package metadata, taken from the program's Cargo.toml.

use std::path::Path;

use anyhow::{Context as _, Result};
use serde_json::Value;

use super::super::cargo;
use super::tools::text;

/// The Cargo fields that distribution packages also have.
#[derive(Debug)]
pub(super) struct Manifest {
    pub(super) name: String,
    pub(super) version: String,
    pub(super) description: String,
    pub(super) licence: String,
}

impl Manifest {
    /// Reads the fields of the `phalanx` package.
    pub(super) fn read(root: &Path) -> Result<Self> {
        let metadata = metadata(root, &["--no-deps"])?;
        let packages = metadata["packages"].as_array().context("cargo metadata returned no packages")?;
        let program = packages
            .iter()
            .find(|package| package["name"] == "phalanx")
            .context("the workspace has no package named phalanx")?;
        let field = |name: &str| {
            let value =
                program[name].as_str().with_context(|| format!("phalanx has no {name} in Cargo.toml"))?;
            anyhow::Ok(value.to_owned())
        };
        Ok(Self {
            name: field("name")?,
            version: field("version")?,
            description: field("description")?,
            licence: field("license")?,
        })
    }

    /// The description in the style of distributions: without the program's name and the full stop.
    pub(super) fn summary(&self) -> &str {
        let summary = self.description.strip_prefix("Phalanx: ").unwrap_or(&self.description);
        summary.trim_end_matches('.')
    }
}

/// Runs `cargo metadata` and parses its output.
pub(crate) fn metadata(root: &Path, arguments: &[&str]) -> Result<Value> {
    let mut command = cargo(root, &["metadata", "--format-version=1", "--locked"]);
    Ok(serde_json::from_str(&text(command.args(arguments), "cargo")?)?)
}
