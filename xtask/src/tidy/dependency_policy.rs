//! Checks the output of `cargo metadata` against the rules of `deny.toml` for licences, sources and versions.
//!
//! cargo-deny reads the same file and also checks advisories, but building it takes longer than all other checks
//! together.

use std::collections::BTreeSet;
use std::iter::Peekable;

use anyhow::{Context as _, Result};
use serde_json::Value;
use toml::Table;

use super::Problems;

const CRATES_IO: &str = "registry+https://github.com/rust-lang/crates.io-index";

pub(super) fn check(metadata: &Value, deny: &str) -> Result<Problems> {
    let deny: Table = deny.parse().context("deny.toml is not TOML")?;
    let licences = deny.get("licenses").and_then(|licences| licences.get("allow")?.as_array());
    let allowed: BTreeSet<&str> = licences.into_iter().flatten().filter_map(|name| name.as_str()).collect();
    let mut problems = Problems::new();
    for package in metadata["packages"].as_array().into_iter().flatten() {
        let name = package["name"].as_str().unwrap_or_default();
        let licence = package["license"].as_str().unwrap_or_default();
        if !is_met(licence, &allowed) {
            problems.push(format!("{name} has the licence {licence:?}, which deny.toml does not allow"));
        }
        match package["source"].as_str() {
            Some(CRATES_IO) => {}
            Some(source) => problems.push(format!("{name} comes from {source}: take it from crates.io")),
            // Check for wildcard versions only in workspace packages, where they can be fixed.
            None => problems.extend(
                wildcards(package)
                    .map(|wild| format!("{name} has a wildcard dependency on {wild}: specify a version")),
            ),
        }
    }
    Ok(problems)
}

fn wildcards(package: &Value) -> impl Iterator<Item = &str> {
    let dependencies = package["dependencies"].as_array().into_iter().flatten();
    let wild = dependencies.filter(|dependency| dependency["req"] == "*" && dependency["path"].is_null());
    wild.filter_map(|dependency| dependency["name"].as_str())
}

/// Whether the allowed licences satisfy an SPDX expression. Old crates write `/` for OR.
fn is_met(expression: &str, allowed: &BTreeSet<&str>) -> bool {
    let spaced = expression.replace('(', " ( ").replace(')', " ) ").replace('/', " OR ");
    any(&mut spaced.split_whitespace().peekable(), allowed)
}

fn any<'a>(words: &mut Peekable<impl Iterator<Item = &'a str>>, allowed: &BTreeSet<&str>) -> bool {
    let mut met = all(words, allowed);
    while words.next_if_eq(&"OR").is_some() {
        met |= all(words, allowed);
    }
    met
}

fn all<'a>(words: &mut Peekable<impl Iterator<Item = &'a str>>, allowed: &BTreeSet<&str>) -> bool {
    let mut met = one(words, allowed);
    while words.next_if_eq(&"AND").is_some() {
        met &= one(words, allowed);
    }
    met
}

fn one<'a>(words: &mut Peekable<impl Iterator<Item = &'a str>>, allowed: &BTreeSet<&str>) -> bool {
    match words.next() {
        Some("(") => {
            let met = any(words, allowed);
            words.next();
            met
        }
        Some(licence) if words.next_if_eq(&"WITH").is_some() => {
            let exception = words.next().unwrap_or_default();
            allowed.contains(format!("{licence} WITH {exception}").as_str())
        }
        Some(licence) => allowed.contains(licence),
        None => false,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn spdx_expressions_are_evaluated() {
        let allowed = BTreeSet::from(["MIT", "ISC", "Apache-2.0 WITH LLVM-exception"]);
        for good in
            ["MIT", "GPL-3.0/MIT", "(GPL-3.0 OR MIT) AND ISC", "Apache-2.0 WITH LLVM-exception OR GPL-3.0"]
        {
            assert!(is_met(good, &allowed), "{good}");
        }
        for bad in ["", "GPL-3.0", "MIT AND GPL-3.0", "(MIT OR ISC) AND GPL-3.0", "Apache-2.0"] {
            assert!(!is_met(bad, &allowed), "{bad}");
        }
    }

    #[test]
    fn forbidden_licence_source_and_wildcard_are_reported() {
        let package = |licence: &str, source: Value, version: &str| {
            let dependency = json!({"name": "b", "req": version, "path": null});
            json!({"name": "a", "license": licence, "source": source, "dependencies": [dependency]})
        };
        let count = |package: Value| {
            check(&json!({"packages": [package]}), "[licenses]\nallow = [\"MIT\"]").unwrap().len()
        };
        assert_eq!(count(package("MIT", json!(CRATES_IO), "*")), 0);
        assert_eq!(count(package("MIT", Value::Null, "^1")), 0);
        assert_eq!(count(package("GPL-3.0", json!(CRATES_IO), "^1")), 1);
        assert_eq!(count(package("MIT", json!("git+https://example.com/a"), "^1")), 1);
        assert_eq!(count(package("MIT", Value::Null, "*")), 1);
    }
}
