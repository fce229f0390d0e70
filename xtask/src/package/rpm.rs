//! Builds the RPM package with rpmbuild and `packaging/phalanx.spec`.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};

use super::manifest::Manifest;
use super::{Entry, output, text};

/// The Debian package that provides `rpmbuild` and `rpm`.
const TOOLS: &str = "rpm";

/// Builds the package from the staged tree.
pub(super) fn build(
    root: &Path,
    manifest: &Manifest,
    output_directory: &Path,
    staged: &[Entry],
) -> Result<PathBuf> {
    let work = output_directory.join("rpm");
    fs::create_dir(&work)?;
    let list = work.join("files");
    let lines = staged.iter().map(|entry| {
        let kind = if entry.is_configuration { "%config(noreplace) " } else { "" };
        format!("{kind}%attr(-, root, root) {}\n", entry.path)
    });
    fs::write(&list, lines.collect::<String>())?;
    let architecture = std::env::consts::ARCH;
    let defines = [
        ("_topdir", work.display().to_string()),
        ("_rpmdir", output_directory.display().to_string()),
        ("_build_name_fmt", "%%{NAME}-%%{VERSION}-%%{RELEASE}.%%{ARCH}.rpm".to_owned()),
        ("phalanx_version", manifest.version.clone()),
        ("phalanx_summary", manifest.summary().to_owned()),
        ("phalanx_licence", manifest.licence.clone()),
        ("phalanx_tree", output_directory.join("root").display().to_string()),
        ("phalanx_files", list.display().to_string()),
    ];
    let mut command = Command::new("rpmbuild");
    command.args(["-bb", "--quiet", "--target", architecture]);
    for (name, value) in defines {
        command.arg("--define").arg(format!("{name} {value}"));
    }
    output(command.arg(root.join("packaging/phalanx.spec")), TOOLS)?;
    fs::remove_dir_all(&work)?;
    Ok(output_directory.join(format!("{}-{}-1.{architecture}.rpm", manifest.name, manifest.version)))
}

/// The files in the package, as rpm lists them.
pub(super) fn entries(package: &Path) -> Result<Vec<Entry>> {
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
