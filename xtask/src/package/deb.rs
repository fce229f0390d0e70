//! Builds the Debian package with dpkg's tools.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};

use super::manifest::Manifest;
use super::{Entry, PROGRAM, output, text};

/// The maintainer scripts, which run on installation and removal.
const SCRIPTS: [&str; 3] = ["postinst", "prerm", "postrm"];

/// Builds the package from the staged tree.
pub(super) fn build(
    root: &Path,
    manifest: &Manifest,
    output_directory: &Path,
    staged: &[Entry],
) -> Result<PathBuf> {
    let work = output_directory.join("deb");
    let tree = work.join("root");
    let control = tree.join("DEBIAN");
    fs::create_dir(&work)?;
    output(Command::new("cp").arg("-a").arg(output_directory.join("root")).arg(&tree), "coreutils")?;
    fs::create_dir(&control)?;
    let architecture = text(Command::new("dpkg").arg("--print-architecture"), "dpkg")?.trim().to_owned();
    let mut bytes = 0;
    for entry in staged {
        bytes += fs::metadata(tree.join(entry.path.trim_start_matches('/')))?.len();
    }
    let control_file = fields(manifest, &architecture, &dependencies(&work, &tree)?, bytes);
    fs::write(control.join("control"), control_file)?;
    let conffiles: String = staged
        .iter()
        .filter(|entry| entry.is_configuration)
        .map(|entry| format!("{}\n", entry.path))
        .collect();
    fs::write(control.join("conffiles"), conffiles)?;
    for name in SCRIPTS {
        let script = control.join(name);
        fs::copy(root.join("packaging/deb").join(name), &script)?;
        fs::set_permissions(&script, PermissionsExt::from_mode(0o755))?;
    }
    let package = output_directory.join(format!("{}_{}_{architecture}.deb", manifest.name, manifest.version));
    output(
        Command::new("dpkg-deb").args(["--root-owner-group", "-Zxz", "--build"]).arg(&tree).arg(&package),
        "dpkg",
    )?;
    fs::remove_dir_all(&work)?;
    Ok(package)
}

fn fields(manifest: &Manifest, architecture: &str, dependencies: &str, bytes: u64) -> String {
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

/// The shared libraries that the binary needs, with their minimum versions.
fn dependencies(work: &Path, tree: &Path) -> Result<String> {
    // dpkg-shlibdeps must run in a source package, but needs only this control file.
    let source = work.join("debian");
    fs::create_dir(&source)?;
    fs::write(source.join("control"), "Source: phalanx\n\nPackage: phalanx\nArchitecture: any\n")?;
    let program = tree.join(PROGRAM.trim_start_matches('/'));
    let said = text(Command::new("dpkg-shlibdeps").arg("-O").arg(program).current_dir(work), "dpkg-dev")?;
    let dependencies = said.trim().strip_prefix("shlibs:Depends=");
    dependencies
        .map(str::to_owned)
        .with_context(|| format!("unexpected output from dpkg-shlibdeps: {said:?}"))
}

/// The files in the package, as dpkg lists them.
pub(super) fn entries(package: &Path) -> Result<Vec<Entry>> {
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
