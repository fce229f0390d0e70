//! Collects the licences of the crates that are linked into the binary. Most of them must be distributed with it.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::path::Path;

use anyhow::Result;

use super::crates::Crate;
use super::tools::file_names;

/// The prefixes of licence file names, compared case-insensitively.
const NAMES: [&str; 6] = ["license", "licence", "copying", "copyright", "notice", "unlicense"];

/// Returns a list of the crates with their licences, followed by each distinct licence text.
pub(super) fn collect(crates: &[Crate]) -> Result<String> {
    let mut list = String::new();
    let mut texts: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for dependency in crates {
        let name = format!("{} {}", dependency.name, dependency.version);
        // Writing to a String cannot fail.
        let _ = writeln!(list, "{name}: {} ({})", dependency.licence, dependency.repository);
        for text in texts_in(&dependency.directory)? {
            texts.entry(text).or_default().push(name.clone());
        }
    }
    for (text, names) in texts {
        let _ = write!(list, "\n{}\n{}:\n\n{}\n", "=".repeat(80), names.join(", "), text.trim_end());
    }
    Ok(list)
}

fn texts_in(directory: &Path) -> Result<Vec<String>> {
    let mut texts = Vec::new();
    for name in file_names(directory)? {
        let path = directory.join(&name);
        if NAMES.iter().any(|start| name.to_lowercase().starts_with(start)) && path.is_file() {
            texts.push(String::from_utf8_lossy(&fs::read(path)?).into_owned());
        }
    }
    Ok(texts)
}
