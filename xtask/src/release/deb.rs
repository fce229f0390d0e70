//! Builds the Debian package with dpkg-deb.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result};

use super::contents::{self, File};
use super::listing::{Entry, compare};
use super::manifest::Manifest;
use super::tools::{output, text};
use super::{Payload, Release};

/// The maintainer scripts, which run on installation and removal.
const SCRIPTS: [&str; 3] = ["postinst", "prerm", "postrm"];

/// Builds the package, and verifies its file list.
pub(super) fn build(release: &Release, Payload { program, files, .. }: &Payload) -> Result<()> {
    let manifest = &release.manifest;
    let architecture = program.architecture.to_string();
    let bytes = files.iter().map(|file| file.bytes.len()).sum();
    let dependencies = format!("libc6 (>= {}), libgcc-s1", program.glibc);
    let configuration = files.iter().filter(|file| file.is_configuration());
    let conffiles: Vec<_> = configuration.map(|file| format!("{}\n", file.path)).collect();
    let mut control = vec![
        File::new("/DEBIAN/control", fields(manifest, &architecture, &dependencies, bytes), 0o644),
        File::new("/DEBIAN/conffiles", conffiles.concat(), 0o644),
    ];
    for name in SCRIPTS {
        let script = fs::read(release.root.join("packaging/deb").join(name))?;
        control.push(File::new(&format!("/DEBIAN/{name}"), script, 0o755));
    }
    let tree = release.scratch()?;
    contents::write(&tree, files)?;
    contents::write(&tree, &control)?;

    let package = release.folder().join(format!("{}_{}_{architecture}.deb", manifest.name, manifest.version));
    let mut command = Command::new("dpkg-deb");
    command.env("SOURCE_DATE_EPOCH", release.time.to_string());
    output(command.args(["--root-owner-group", "-Zxz", "--build"]).arg(&tree).arg(&package), "dpkg")?;
    compare(&package, &entries(&package)?, files)
}

fn fields(manifest: &Manifest, architecture: &str, dependencies: &str, bytes: usize) -> String {
    let mut fields = String::new();
    for (name, value) in [
        ("Package", manifest.name.as_str()),
        ("Version", &manifest.version),
        ("Architecture", architecture),
        ("Maintainer", "The Phalanx project"),
        ("Section", "net"),
        ("Priority", "optional"),
        ("Depends", dependencies),
        // The installed size is in KiB. `apt install` reports it.
        ("Installed-Size", &bytes.div_ceil(1024).to_string()),
        ("Description", manifest.summary()),
    ] {
        // Writing to a String cannot fail.
        let _ = writeln!(fields, "{name}: {value}");
    }
    fields
}

/// The files in the package, as dpkg lists them.
fn entries(package: &Path) -> Result<Vec<Entry>> {
    let conffiles = text(Command::new("dpkg-deb").arg("--info").arg(package).arg("conffiles"), "dpkg")?;
    let conffiles: BTreeSet<&str> = conffiles.lines().collect();
    // The columns are mode, owner, size, date, time and name.
    let list = text(Command::new("dpkg-deb").arg("--contents").arg(package), "dpkg")?;
    let files = list.lines().filter(|line| !line.starts_with('d')).map(|line| {
        let mut words = line.split_whitespace();
        let (mode, owner) =
            words.next().zip(words.next()).context("a line of the package listing has no owner")?;
        let path = words.nth(3).context("a line of the package listing has no name")?.trim_start_matches('.');
        Ok(Entry {
            path: path.to_owned(),
            mode: mode.to_owned(),
            owner: owner.to_owned(),
            is_configuration: conffiles.contains(path),
        })
    });
    files.collect()
}
