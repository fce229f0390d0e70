//! `cargo xtask release`: writes everything that users download into one folder.
//!
//! ```text
//!  for each architecture:
//!  cargo build, strip ─► program ─┬─► contents ─┬─ tar ──────► tarball
//!  packaging/, docs/, the CLI ────┤             ├─ dpkg-deb ─► .deb
//!  cargo tree ─► crates ─► licences             ├─ rpmbuild ─► .rpm
//!                  │                            └─► layer ─┬─► image
//!                  ▼                                       │
//!         bills of materials ◄─ Debian packages ─► layer ──┘
//! ```
//! docs/contributing/releasing.md lists the files. `cargo xtask package` builds a subset for the host.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, bail, ensure};
use clap::ValueEnum as _;
use tempfile::TempDir;

pub(crate) use self::manifest::metadata;
pub(crate) use self::program::FEATURES;

use self::architecture::Architecture;
use self::contents::File;
use self::crates::Crate;
use self::image::Image;
use self::manifest::Manifest;
use self::program::Program;
use super::target;

mod architecture;
mod archive;
mod base;
mod contents;
mod crates;
mod deb;
mod image;
mod licences;
mod listing;
mod manifest;
mod program;
mod rpm;
mod sbom;
mod tools;

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Release only this architecture. May be repeated. The default is all.
    #[arg(long = "arch", value_name = "ARCH")]
    architectures: Vec<Architecture>,
    /// Use this program for its architecture instead of building one. May be repeated. It must be built from this
    /// checkout with the feature `kubernetes`, because the bill of materials assumes that.
    #[arg(long = "program", value_name = "FILE")]
    programs: Vec<PathBuf>,
    /// Write into this directory, which must be new or empty. By default, target/dist is replaced.
    #[arg(long, value_name = "DIR")]
    output: Option<PathBuf>,
    /// Fail unless this git tag is `v` and the version in Cargo.toml.
    #[arg(long)]
    tag: Option<String>,
}

/// What the files of one run have in common.
struct Release<'a> {
    root: &'a Path,
    manifest: Manifest,
    /// The time of all files in archives, in seconds since 1970.
    time: u64,
    /// Holds intermediate files, and the finished ones until all exist.
    work: TempDir,
}

/// The program for one architecture, and what is installed with it.
struct Payload {
    program: Program,
    crates: Vec<Crate>,
    files: Vec<File>,
}

/// Builds the release.
pub(crate) fn run(root: &Path, options: &Options) -> Result<()> {
    let output = match &options.output {
        Some(output) => {
            let is_used = output.exists() && output.read_dir().map_or(true, |mut list| list.next().is_some());
            ensure!(!is_used, "{} is not an empty directory: remove it, or name another", output.display());
            output.clone()
        }
        None => target(root).join("dist"),
    };
    let release = Release::new(root, &output)?;
    let version = &release.manifest.version;
    if let Some(tag) = &options.tag {
        ensure!(*tag == format!("v{version}"), "the tag is {tag}, but Cargo.toml has version {version}");
    }
    let ready = options.programs.iter().map(|path| Ok((Architecture::of_program(path)?, path.as_path())));
    let plan = plan(&options.architectures, &ready.collect::<Result<Vec<_>>>()?)?;

    // Whatever can be missing comes before the builds, which take long.
    rpm::require_tools()?;
    for (architecture, ready) in &plan {
        program::require_tools(*architecture, ready.is_none())?;
    }
    let bases = plan.iter().map(|(architecture, _)| base::assemble(&release, *architecture));
    let bases = bases.collect::<Result<Vec<_>>>()?;

    let mut image = Image::new(&release)?;
    for ((architecture, ready), base) in plan.into_iter().zip(bases) {
        let payload = release.payload(architecture, ready)?;
        payload.program.require_version(version)?;
        archive::program(&release, &payload)?;
        deb::build(&release, &payload)?;
        rpm::build(&release, &payload)?;
        image.add(&base, &payload)?;
        sbom::write(&release, &payload, &base)?;
    }
    image.finish()?;
    archive::man_pages(&release)?;
    archive::completions(&release)?;
    archive::kubernetes(&release)?;
    archive::chart(&release)?;
    write_checksums(&release.folder())?;
    release.move_to(&output)
}

/// Builds the host's .deb and .rpm, and a context for `packaging/Containerfile`, in target/package.
pub(crate) fn package(root: &Path, ready: Option<&Path>) -> Result<()> {
    let output = target(root).join("package");
    let release = Release::new(root, &output)?;
    rpm::require_tools()?;
    let architecture = ready.map_or_else(Architecture::host, Architecture::of_program)?;
    let payload = release.payload(architecture, ready)?;
    deb::build(&release, &payload)?;
    rpm::build(&release, &payload)?;
    let container = release.folder().join("container");
    contents::write(&container.join("root"), &payload.files)?;
    fs::copy(root.join("packaging/Containerfile"), container.join("Containerfile"))?;
    release.move_to(&output)
}

impl<'a> Release<'a> {
    /// Creates the working directory beside `output`, so that the folder can be renamed to that.
    fn new(root: &'a Path, output: &Path) -> Result<Self> {
        let output = std::path::absolute(output)?;
        let parent = output.parent().context("the output directory has no parent")?;
        let work = fs::create_dir_all(parent)
            .and_then(|()| TempDir::with_prefix_in("release-", parent))
            .with_context(|| format!("cannot write to {}", parent.display()))?;
        let release = Self { root, manifest: Manifest::read(root)?, time: source_time(root)?, work };
        fs::create_dir(release.folder())?;
        Ok(release)
    }

    /// The directory of the finished files.
    fn folder(&self) -> PathBuf {
        self.work.path().join("folder")
    }

    /// A new directory for intermediate files.
    fn scratch(&self) -> Result<PathBuf> {
        Ok(TempDir::new_in(self.work.path())?.keep())
    }

    /// `phalanx-VERSION-SUFFIX`.
    fn name(&self, suffix: &str) -> String {
        format!("{}-{}-{suffix}", self.manifest.name, self.manifest.version)
    }

    /// The release's time in RFC 3339 format.
    fn timestamp(&self) -> String {
        let time = std::time::UNIX_EPOCH + std::time::Duration::from_secs(self.time);
        humantime::format_rfc3339_seconds(time).to_string()
    }

    fn payload(&self, architecture: Architecture, ready: Option<&Path>) -> Result<Payload> {
        let path = match ready {
            Some(path) => path.to_owned(),
            None => program::build(self.root, architecture)?,
        };
        println!("Packaging {} for {architecture}", path.display());
        let program = Program::strip(&path, architecture, &self.scratch()?)?;
        let crates = crates::linked(self.root, architecture)?;
        let files = contents::installed(self.root, &program, &crates)?;
        Ok(Payload { program, crates, files })
    }

    /// Replaces `output` with the finished folder, and prints its files.
    fn move_to(&self, output: &Path) -> Result<()> {
        if output.exists() {
            fs::remove_dir_all(output).with_context(|| format!("cannot remove {}", output.display()))?;
        }
        fs::rename(self.folder(), output).with_context(|| format!("cannot create {}", output.display()))?;
        for name in tools::file_names(output)? {
            println!("{}", output.join(name).display());
        }
        Ok(())
    }
}

/// The architectures to release, each with its ready program if there is one.
fn plan<'a>(
    chosen: &[Architecture],
    ready: &[(Architecture, &'a Path)],
) -> Result<Vec<(Architecture, Option<&'a Path>)>> {
    let mut plan = Vec::new();
    for &architecture in Architecture::value_variants() {
        let mut programs = ready.iter().filter(|(own, _)| *own == architecture).map(|(_, path)| *path);
        let program = programs.next();
        ensure!(programs.next().is_none(), "--program names two programs for {architecture}");
        if chosen.is_empty() || chosen.contains(&architecture) {
            plan.push((architecture, program));
        } else if let Some(program) = program {
            bail!("{} is for {architecture}, which --arch leaves out", program.display());
        }
    }
    Ok(plan)
}

/// `SOURCE_DATE_EPOCH`, or else the time of the last commit, or else the current time.
fn source_time(root: &Path) -> Result<u64> {
    if let Ok(seconds) = std::env::var("SOURCE_DATE_EPOCH") {
        let seconds: u32 = seconds.parse().context("SOURCE_DATE_EPOCH is not a number of seconds")?;
        return Ok(seconds.into());
    }
    let log = Command::new("git").args(["log", "-1", "--format=%ct"]).current_dir(root).output();
    match log.ok().and_then(|log| String::from_utf8_lossy(&log.stdout).trim().parse().ok()) {
        Some(seconds) => Ok(seconds),
        None => Ok(std::time::UNIX_EPOCH.elapsed()?.as_secs()),
    }
}

fn write_checksums(folder: &Path) -> Result<()> {
    let mut command = Command::new("sha256sum");
    let sums = tools::output(command.args(tools::file_names(folder)?).current_dir(folder), "coreutils")?;
    Ok(fs::write(folder.join("SHA256SUMS"), sums)?)
}

#[cfg(test)]
mod tests {
    use super::Architecture::{Amd64, Arm64};
    use super::*;

    #[test]
    fn architectures_without_a_ready_program_are_built() {
        let path = Path::new("ready");
        assert_eq!(plan(&[], &[(Arm64, path)]).expect("a plan"), [(Amd64, None), (Arm64, Some(path))]);
        assert_eq!(plan(&[Arm64, Arm64], &[]).expect("a plan"), [(Arm64, None)]);
    }

    #[test]
    fn program_that_would_be_ignored_is_refused() {
        let path = Path::new("ready");
        assert!(plan(&[Amd64], &[(Arm64, path)]).is_err());
        assert!(plan(&[], &[(Arm64, path), (Arm64, path)]).is_err());
    }
}
