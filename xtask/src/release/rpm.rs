//! Builds the RPM package with rpmbuild and `packaging/phalanx.spec`.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result};

use super::listing::{Entry, compare};
use super::tools::{output, text};
use super::{Payload, Release, contents};

/// The Debian package that provides `rpmbuild` and `rpm`.
const TOOLS: &str = "rpm";

pub(super) fn require_tools() -> Result<()> {
    output(Command::new("rpmbuild").arg("--version"), TOOLS).map(drop)
}

/// Builds the package, and verifies its file list.
pub(super) fn build(release: &Release, Payload { program, files, .. }: &Payload) -> Result<()> {
    let manifest = &release.manifest;
    let work = release.scratch()?;
    let (tree, list) = (work.join("root"), work.join("files"));
    contents::write(&tree, files)?;
    let lines = files.iter().map(|file| {
        let kind = if file.is_configuration() { "%config(noreplace) " } else { "" };
        format!("{kind}%attr(-, root, root) {}\n", file.path)
    });
    fs::write(&list, lines.collect::<String>())?;
    let machine = program.architecture.machine();
    let defines = [
        ("_topdir", work.display().to_string()),
        ("_rpmdir", release.folder().display().to_string()),
        ("_build_name_fmt", "%%{NAME}-%%{VERSION}-%%{RELEASE}.%%{ARCH}.rpm".to_owned()),
        // These three keep the package reproducible.
        ("_buildhost", "localhost".to_owned()),
        ("use_source_date_epoch_as_buildtime", "1".to_owned()),
        ("clamp_mtime_to_source_date_epoch", "1".to_owned()),
        ("phalanx_version", manifest.version.clone()),
        ("phalanx_summary", manifest.summary().to_owned()),
        ("phalanx_licence", manifest.licence.clone()),
        ("phalanx_tree", tree.display().to_string()),
        ("phalanx_files", list.display().to_string()),
    ];
    let mut command = Command::new("rpmbuild");
    command.args(["-bb", "--quiet", "--target", machine]);
    for (name, value) in defines {
        command.arg("--define").arg(format!("{name} {value}"));
    }
    command.env("SOURCE_DATE_EPOCH", release.time.to_string());
    output(command.arg(release.root.join("packaging/phalanx.spec")), TOOLS)?;
    let package = release.folder().join(release.name(&format!("1.{machine}.rpm")));
    compare(&package, &entries(&package)?, files)
}

/// The files in the package, as rpm lists them.
fn entries(package: &Path) -> Result<Vec<Entry>> {
    let query = |arguments: &[&str]| text(Command::new("rpm").arg("-qp").args(arguments).arg(package), TOOLS);
    let configuration = query(&["--configfiles"])?;
    let configuration: BTreeSet<&str> = configuration.lines().collect();
    let list =
        query(&["--queryformat", "[%{FILEMODES:perms} %{FILEUSERNAME}/%{FILEGROUPNAME} %{FILENAMES}\n]"])?;
    let files = list.lines().map(|line| {
        let mut words = line.splitn(3, ' ');
        let (mode, owner) =
            words.next().zip(words.next()).context("a line of the package listing has no owner")?;
        let path = words.next().context("a line of the package listing has no name")?;
        Ok(Entry {
            path: path.to_owned(),
            mode: mode.to_owned(),
            owner: owner.to_owned(),
            is_configuration: configuration.contains(path),
        })
    });
    files.collect()
}
