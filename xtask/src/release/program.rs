//! Builds and strips the program, and reads what it needs from the host.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, bail, ensure};

use super::super::{cargo, execute, target};
use super::architecture::Architecture;
use super::tools::{output, text};

/// The cargo arguments for the features that packages have beyond the default ones.
pub(crate) const FEATURES: [&str; 2] = ["--features", "phalanx/kubernetes"];

/// The shared libraries of glibc and libgcc. The packages depend on no others, and the image has no others.
const LIBRARIES: [&str; 7] =
    ["ld-linux-", "libc.so", "libdl.so", "libgcc_s.so", "libm.so", "libpthread.so", "librt.so"];

/// A stripped program.
pub(super) struct Program {
    pub(super) path: PathBuf,
    pub(super) architecture: Architecture,
    /// The oldest version of glibc that can run it.
    pub(super) glibc: String,
    /// The version of the compiler, and thus of the standard library in the program.
    pub(super) rust: String,
}

/// Fails if a tool is missing that stripping the program needs, or building it if `builds` is set.
pub(super) fn require_tools(architecture: Architecture, builds: bool) -> Result<()> {
    for name in if builds { &["strip", "gcc"][..] } else { &["strip"] } {
        let (tool, package) = architecture.tool(name);
        output(Command::new(tool).arg("--version"), &package)?;
    }
    Ok(())
}

/// Builds the program with the release profile, and returns its path.
pub(super) fn build(root: &Path, architecture: Architecture) -> Result<PathBuf> {
    // Without --package, the other members of the workspace would add features to the program's dependencies.
    let mut command =
        cargo(root, &["build", "--release", "--locked", "--package", "phalanx", "--bin", "phalanx"]);
    command.args(FEATURES);
    let mut directory = target(root);
    if !architecture.is_host() {
        let triple = architecture.rust_target();
        let linker = format!("CARGO_TARGET_{}_LINKER", triple.to_uppercase().replace('-', "_"));
        if std::env::var_os(&linker).is_none() {
            command.env(linker, architecture.tool("gcc").0);
        }
        command.args(["--target", &triple]);
        directory.push(triple);
    }
    execute(&mut command)?;
    Ok(directory.join("release/phalanx"))
}

impl Program {
    /// Copies the program into `directory` without its symbols, which are most of its size.
    pub(super) fn strip(original: &Path, architecture: Architecture, directory: &Path) -> Result<Self> {
        let path = directory.join("phalanx");
        let (strip, package) = architecture.tool("strip");
        output(Command::new(strip).args(["--strip-all", "-o"]).arg(&path).arg(original), &package)?;
        let mut readelf = Command::new("readelf");
        readelf.env("LC_ALL", "C").args(["--wide", "--dynamic", "--version-info", "--string-dump=.comment"]);
        let report = text(readelf.arg(&path), "binutils")?;
        let describe = || {
            require_known_libraries(&report)?;
            let glibc = newest_glibc(&report).context("it does not use glibc")?;
            let rust = word_after(&report, "rustc version ").context("it names no Rust compiler")?;
            anyhow::Ok(Self { path, architecture, glibc: glibc.to_owned(), rust: rust.to_owned() })
        };
        describe().with_context(|| format!("cannot package {}", original.display()))
    }

    /// Fails if the program has another version. A program for another architecture cannot be asked.
    pub(super) fn require_version(&self, version: &str) -> Result<()> {
        if self.architecture.is_host() {
            let printed =
                Command::new(&self.path).arg("--version").output().context("cannot run the program")?;
            let printed = String::from_utf8_lossy(&printed.stdout);
            let matches = word_after(&printed, "phalanx ") == Some(version);
            ensure!(matches, "the program is {:?}, but Cargo.toml has version {version}", printed.trim());
        }
        Ok(())
    }
}

fn word_after<'a>(text: &'a str, prefix: &str) -> Option<&'a str> {
    text.split_once(prefix)?.1.split_whitespace().next()
}

fn require_known_libraries(report: &str) -> Result<()> {
    for library in report.lines().filter_map(|line| word_after(line, "Shared library: ")) {
        let library = library.trim_matches(['[', ']']);
        if !LIBRARIES.iter().any(|known| library.starts_with(known)) {
            bail!("it needs {library}: add that to the .deb's dependencies and to the image");
        }
    }
    Ok(())
}

/// The newest of the glibc symbol versions that the program requires.
fn newest_glibc(report: &str) -> Option<&str> {
    let versions = report.lines().filter_map(|line| word_after(line, "Name: GLIBC_"));
    let numbered = versions.filter_map(|version| {
        let numbers: Result<Vec<u32>, _> = version.split('.').map(str::parse).collect();
        Some((numbers.ok()?, version))
    });
    numbered.max().map(|(_, version)| version)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn glibc_versions_are_compared_as_numbers() {
        let line = |name: &str| format!("  0x0040:   Name: {name}  Flags: none  Version: 7\n");
        let report = ["GLIBC_2.9", "GLIBC_2.34", "GLIBC_2.3.4", "GLIBC_PRIVATE", "GCC_4.2.0"].map(line);
        assert_eq!(newest_glibc(&report.concat()), Some("2.34"));
    }

    #[test]
    fn library_that_the_packages_lack_is_refused() {
        let line = |name: &str| format!(" 0x01 (NEEDED)  Shared library: [{name}]\n");
        assert!(require_known_libraries(&line("libc.so.6")).is_ok());
        assert!(require_known_libraries(&line("libcrypto.so.3")).is_err());
    }
}
