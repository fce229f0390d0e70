//! `cargo xtask tidy`: checks the project rules that cargo and clippy cannot.
//!
//! Each check takes text and returns one sentence per problem, so that a test can give it input that breaks the rule.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use toml::Table;

mod dependency_policy;
mod figures;
pub(crate) mod links;
mod manual;
mod patent_claims;

/// Problem messages, each with the location and the remedy.
type Problems = Vec<String>;

/// Directories without project sources.
const SKIPPED: &[&str] = &["target", ".git", "corpus", "artifacts"];

/// Each workspace crate, and the workspace crates that it may depend on. Dependencies point only down the layers
/// (docs/contributing/architecture.md).
const ARROWS: &[(&str, &[&str])] = &[
    ("phalanx-flow", &[]),
    ("phalanx-membership", &["phalanx-flow"]),
    ("phalanx-replication", &["phalanx-flow"]),
    ("phalanx-catalog", &[]),
    ("phalanx-bgp", &[]),
    ("phalanx-linux", &[]),
    ("phalanx-admin", &["phalanx-config", "phalanx-forwarder"]),
    ("phalanx-admin-server", &["phalanx-admin", "phalanx-config"]),
    ("phalanx-forwarder", &["phalanx-flow"]),
    ("phalanx-forwarder-rawsock", &["phalanx-flow", "phalanx-forwarder", "phalanx-linux"]),
    ("phalanx-forwarder-xdp", &["phalanx-flow", "phalanx-forwarder", "phalanx-linux"]),
    ("phalanx-control", &["phalanx-flow", "phalanx-membership", "phalanx-replication", "phalanx-forwarder"]),
    (
        "phalanx-sim",
        &[
            "phalanx-admin",
            "phalanx-decisions",
            "phalanx-config",
            "phalanx-services",
            "phalanx-flow",
            "phalanx-membership",
            "phalanx-replication",
            "phalanx-forwarder",
            "phalanx-control",
            "phalanx-catalog",
        ],
    ),
    (
        "phalanx-lab",
        &[
            "phalanx-flow",
            "phalanx-control",
            "phalanx-linux",
            "phalanx-admin",
            "phalanx-forwarder",
            "phalanx-forwarder-xdp",
        ],
    ),
    ("phalanx-config", &["phalanx-flow", "phalanx-forwarder", "phalanx-membership", "phalanx-linux"]),
    ("phalanx-import", &["phalanx-config"]),
    ("phalanx-kubernetes", &["phalanx-config", "phalanx-flow"]),
    ("phalanx-commands", &["phalanx-admin", "phalanx-config"]),
    (
        "phalanx-status",
        &["phalanx-admin", "phalanx-decisions", "phalanx-flow", "phalanx-forwarder", "phalanx-membership"],
    ),
    (
        "phalanx-host",
        &[
            "phalanx-config",
            "phalanx-control",
            "phalanx-flow",
            "phalanx-forwarder",
            "phalanx-forwarder-rawsock",
            "phalanx-linux",
            "phalanx-status",
        ],
    ),
    (
        "phalanx-health",
        &[
            "phalanx-config",
            "phalanx-flow",
            "phalanx-forwarder",
            "phalanx-linux",
            "phalanx-status",
            "phalanx-decisions",
        ],
    ),
    (
        "phalanx-advertise",
        &[
            "phalanx-decisions",
            "phalanx-admin",
            "phalanx-bgp",
            "phalanx-config",
            "phalanx-flow",
            "phalanx-forwarder",
            "phalanx-health",
            "phalanx-host",
            "phalanx-membership",
            "phalanx-linux",
            "phalanx-status",
        ],
    ),
    (
        "phalanx-doctor",
        &[
            "phalanx-admin",
            "phalanx-advertise",
            "phalanx-config",
            "phalanx-flow",
            "phalanx-forwarder",
            "phalanx-decisions",
            "phalanx-host",
            "phalanx-membership",
            "phalanx-linux",
            "phalanx-status",
        ],
    ),
    (
        "phalanx-services",
        &[
            "phalanx-admin",
            "phalanx-catalog",
            "phalanx-config",
            "phalanx-control",
            "phalanx-flow",
            "phalanx-forwarder",
            "phalanx-membership",
            "phalanx-status",
            "phalanx-decisions",
        ],
    ),
    (
        "phalanx-decisions",
        &[
            "phalanx-admin",
            "phalanx-bgp",
            "phalanx-config",
            "phalanx-control",
            "phalanx-flow",
            "phalanx-forwarder",
            "phalanx-membership",
        ],
    ),
    (
        "phalanx",
        &[
            "phalanx-decisions",
            "phalanx-admin",
            "phalanx-admin-server",
            "phalanx-advertise",
            "phalanx-commands",
            "phalanx-config",
            "phalanx-control",
            "phalanx-doctor",
            "phalanx-flow",
            "phalanx-forwarder",
            "phalanx-forwarder-rawsock",
            "phalanx-forwarder-xdp",
            "phalanx-health",
            "phalanx-host",
            "phalanx-import",
            "phalanx-kubernetes",
            "phalanx-lab",
            "phalanx-membership",
            "phalanx-linux",
            "phalanx-replication",
            "phalanx-services",
            "phalanx-status",
        ],
    ),
    // No other row lists the testkit, so product crates can have it only as a development dependency.
    (
        "phalanx-testkit",
        &["phalanx-admin", "phalanx-config", "phalanx-flow", "phalanx-forwarder", "phalanx-membership"],
    ),
    // These crates may depend on any other.
    ("phalanx-bench", EVERYTHING),
    ("phalanx-fuzz", EVERYTHING),
    ("phalanx-integration", EVERYTHING),
    ("xtask", EVERYTHING),
];
const EVERYTHING: &[&str] = &["*"];

/// The core crates, which do no I/O and take time and randomness as arguments.
const CORES: &[&str] = &[
    "phalanx-flow",
    "phalanx-membership",
    "phalanx-replication",
    "phalanx-catalog",
    "phalanx-control",
    "phalanx-decisions",
    "phalanx-bgp",
];

/// Crates that a core crate must not depend on, even for tests.
const NOT_IN_CORES: &[&str] = &["tokio", "quinn", "libc", "aya", "rustix", "socket2", "mio", "axum", "hyper"];

/// Dependencies that only the listed crates may have. The program uses tokio and QUIC, and the lab needs tokio for
/// thousands of clients.
const ONLY_IN: &[(&str, &[&str])] = &[
    (
        "tokio",
        &[
            "phalanx",
            "phalanx-status",
            "phalanx-host",
            "phalanx-health",
            "phalanx-advertise",
            "phalanx-doctor",
            "phalanx-services",
            "phalanx-admin-server",
            "phalanx-commands",
            "phalanx-kubernetes",
            "phalanx-lab",
        ],
    ),
    ("axum", &["phalanx-admin-server"]),
    ("quinn", &["phalanx"]),
    ("kube", &["phalanx-kubernetes"]),
];

/// The methods that the `clippy.toml` of a sans-io crate must ban.
const BANNED_IN_CORES: &[&str] =
    &["std::time::Instant::now", "std::time::SystemTime::now", "std::thread::sleep"];

/// A file and its text.
struct Source {
    /// The file's path, relative to the workspace.
    path: PathBuf,
    text: String,
}

impl Source {
    fn has_extension(&self, extension: &str) -> bool {
        self.path.extension().is_some_and(|own| own == extension)
    }
}

pub(crate) fn run(root: &Path) -> Result<()> {
    let mut sources = Vec::new();
    read_all(root, Path::new(""), &mut sources)?;
    let manifests = manifests(&sources)?;
    let paths: BTreeSet<PathBuf> = all_paths(root, Path::new(""))?;
    let find = |path: &str| sources.iter().find(|source| source.path == Path::new(path));
    let text_of = |path: &str| {
        find(path).map(|source| source.text.as_str()).with_context(|| format!("{path} is missing"))
    };

    let claims = text_of("docs/claims.md")?;
    let metadata = crate::release::metadata(root, &[])?;
    let checks = [
        ("crate dependencies follow the layering, and core crates do no I/O", dependencies(&manifests)),
        (
            "licences, sources and versions comply with deny.toml",
            dependency_policy::check(&metadata, text_of("deny.toml")?)?,
        ),
        ("core crates ban clocks, and every crate has the workspace's lints", lints(&manifests, &sources)),
        ("no test is ignored", ignored(&sources)),
        ("links between documents resolve", links::check(&sources, &paths)),
        (
            "the README's figures are on the pages that it links to",
            figures::check(text_of("README.md")?, &sources),
        ),
        ("every claim is backed by tests", patent_claims::check(claims)),
        ("tests and files that the docs refer to exist", manual::named(&sources)),
        ("the manual's lab output matches the lab's format", manual::sample(text_of(manual::LAB_PAGE)?)),
    ];
    let mut count = 0;
    for (rule, problems) in &checks {
        println!("{} {rule}", if problems.is_empty() { "ok  " } else { "FAIL" });
        for problem in problems {
            eprintln!("     {problem}");
        }
        count += problems.len();
    }
    if count > 0 {
        bail!("tidy found {count} problems");
    }
    Ok(())
}

/// Reads every Rust, Markdown and TOML file below `directory`.
fn read_all(root: &Path, directory: &Path, sources: &mut Vec<Source>) -> Result<()> {
    for path in all_paths(root, directory)? {
        if path.extension().is_some_and(|extension| ["rs", "md", "toml"].iter().any(|own| extension == *own))
        {
            let text = std::fs::read_to_string(root.join(&path))
                .with_context(|| format!("cannot read {}", path.display()))?;
            sources.push(Source { path, text });
        }
    }
    Ok(())
}

pub(crate) fn all_paths(root: &Path, directory: &Path) -> Result<BTreeSet<PathBuf>> {
    let mut paths = BTreeSet::new();
    let full = root.join(directory);
    for entry in std::fs::read_dir(&full).with_context(|| format!("cannot list {}", full.display()))? {
        let entry = entry?;
        let name = entry.file_name();
        if SKIPPED.iter().any(|skipped| name == *skipped) {
            continue;
        }
        let path = directory.join(&name);
        if entry.file_type()?.is_dir() {
            paths.extend(all_paths(root, &path)?);
        }
        paths.insert(path);
    }
    Ok(paths)
}

/// The directory and manifest of each workspace package, by name.
type Manifests = BTreeMap<String, (PathBuf, Table)>;

fn manifests(sources: &[Source]) -> Result<Manifests> {
    let mut manifests = Manifests::new();
    for source in
        sources.iter().filter(|source| source.path.file_name().is_some_and(|name| name == "Cargo.toml"))
    {
        let table: Table =
            source.text.parse().with_context(|| format!("{} is not TOML", source.path.display()))?;
        let name =
            table.get("package").and_then(|package| package.get("name")).and_then(|name| name.as_str());
        // Separate workspaces (the BPF programs) are exempt from the rules for manifests.
        if let Some(name) = name
            && !table.contains_key("workspace")
        {
            let directory = source.path.parent().unwrap_or(Path::new("")).to_owned();
            manifests.insert(name.to_owned(), (directory, table));
        }
    }
    Ok(manifests)
}

/// The dependency names in the `kinds` tables of a manifest, including target-specific ones.
fn names<'a>(manifest: &'a Table, kinds: &[&str]) -> BTreeSet<&'a str> {
    let targets = manifest.get("target").and_then(|targets| targets.as_table());
    let tables = std::iter::once(manifest).chain(
        targets.into_iter().flat_map(|targets| targets.values()).filter_map(|target| target.as_table()),
    );
    tables
        .flat_map(|table| kinds.iter().filter_map(|kind| table.get(*kind)?.as_table()))
        .flat_map(|dependencies| dependencies.keys())
        .map(String::as_str)
        .collect()
}

fn dependencies(manifests: &Manifests) -> Problems {
    let mut problems = Problems::new();
    for (name, (directory, manifest)) in manifests {
        let mut problem =
            |text: String| problems.push(format!("{}: {text}", directory.join("Cargo.toml").display()));
        let Some((_, allowed)) = ARROWS.iter().find(|(known, _)| known == name) else {
            problem(format!(
                "{name} is a new crate: list its allowed dependencies in ARROWS in xtask/src/tidy.rs"
            ));
            continue;
        };
        let normal = names(manifest, &["dependencies", "build-dependencies"]);
        let every = names(manifest, &["dependencies", "build-dependencies", "dev-dependencies"]);
        if *allowed == EVERYTHING {
            continue;
        }
        for dependency in &normal {
            if manifests.contains_key(*dependency) && !allowed.contains(dependency) {
                problem(format!(
                    "{name} depends on {dependency}, which violates the layering (docs/contributing/architecture.md)"
                ));
            }
            let only = ONLY_IN.iter().find(|(known, _)| known == dependency);
            if let Some((_, places)) = only.filter(|(_, places)| !places.contains(&name.as_str())) {
                problem(format!(
                    "{name} depends on {dependency}, which is allowed only in {}",
                    places.join(" and ")
                ));
            }
            if name == "phalanx-flow" {
                problem(format!("{name} depends on {dependency}, but must have no dependencies"));
            }
        }
        if CORES.contains(&name.as_str()) {
            for dependency in every.iter().filter(|dependency| NOT_IN_CORES.contains(dependency)) {
                problem(format!(
                    "{name} is a core crate and depends on {dependency}: move the I/O to a driver crate"
                ));
            }
        }
    }
    problems
}

fn lints(manifests: &Manifests, sources: &[Source]) -> Problems {
    let mut problems = Problems::new();
    let find = |path: PathBuf| sources.iter().find(|source| source.path == path);
    for (name, (directory, manifest)) in manifests {
        let library = find(directory.join("src/lib.rs")).map_or("", |source| source.text.as_str());
        let lints = manifest.get("lints");
        let inherits =
            lints.and_then(|lints| lints.get("workspace")).and_then(|workspace| workspace.as_bool())
                == Some(true);
        // `flow` has stricter lints of its own, and a manifest cannot both inherit and add.
        if !inherits && !library.contains("#![forbid(unsafe_code)]") {
            problems.push(format!(
                "{}: set [lints] workspace = true, or define the crate's own lints and #![forbid(unsafe_code)]",
                directory.join("Cargo.toml").display()
            ));
        }
        if !CORES.contains(&name.as_str()) || library.contains("#![no_std]") || library.contains("no_std)]") {
            continue;
        }
        let clippy = directory.join("clippy.toml");
        let text = find(clippy.clone()).map_or("", |source| source.text.as_str());
        let banned: BTreeSet<_> = text
            .parse::<Table>()
            .ok()
            .and_then(|table| table.get("disallowed-methods").and_then(|methods| methods.as_array()).cloned())
            .into_iter()
            .flatten()
            .filter_map(|method| method.get("path").and_then(|path| path.as_str()).map(str::to_owned))
            .collect();
        for method in BANNED_IN_CORES.iter().filter(|method| !banned.contains(**method)) {
            problems.push(format!("{}: ban {method}, since {name} is a core crate", clippy.display()));
        }
    }
    problems
}

fn ignored(sources: &[Source]) -> Problems {
    let mut problems = Problems::new();
    for source in sources.iter().filter(|source| source.has_extension("rs")) {
        for (number, line) in source.text.lines().enumerate() {
            let line = line.trim_start();
            if line.starts_with("#[ignore") || (line.starts_with("#[cfg_attr(") && line.contains(", ignore"))
            {
                problems.push(format!(
                    "{}:{}: an ignored test proves nothing: run it or delete it",
                    source.path.display(),
                    number + 1
                ));
            }
        }
    }
    problems
}

/// `path` without `.` and `..`, or `None` if it leaves the workspace.
pub(crate) fn normalize(path: &Path) -> Option<PathBuf> {
    let mut normal = PathBuf::new();
    for component in path.components() {
        match component {
            Component::CurDir => {}
            Component::ParentDir => {
                if !normal.pop() {
                    return None;
                }
            }
            other => normal.push(other),
        }
    }
    Some(normal)
}

#[cfg(test)]
mod tests;
