//! `cargo xtask upgrade`: upgrades a cluster from an earlier release under traffic, and rolls one member back.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};
use clap::{Args, ValueEnum};

use crate::{cargo, execute, target};

/// The command line of the task.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Upgrade from this release only; default: from each.
    #[arg(long, value_name = "VERSION")]
    from: Option<Release>,
    /// Use this binary of that release, instead of building it from the repository's history.
    #[arg(long, value_name = "FILE", requires = "from")]
    old: Option<PathBuf>,
    /// Upgrade to this binary, instead of a release build of the checkout.
    #[arg(long, value_name = "FILE")]
    program: Option<PathBuf>,
    /// Only build the earlier releases. They are kept in target/upgrade.
    #[arg(long)]
    build_only: bool,
    /// Passed on to `phalanx lab`.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<String>,
}

/// The releases that the current version can share a cluster with.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
enum Release {
    #[value(name = "0.1")]
    V0_1,
    #[value(name = "0.2")]
    V0_2,
    #[value(name = "0.3")]
    V0_3,
    #[value(name = "0.4")]
    V0_4,
    #[value(name = "0.5")]
    V0_5,
    #[value(name = "0.6")]
    V0_6,
    #[value(name = "0.7")]
    V0_7,
    #[value(name = "0.8")]
    V0_8,
}

impl Release {
    const fn commit(self) -> &'static str {
        match self {
            Self::V0_1 => "c412739",
            Self::V0_2 => "c7b7256",
            Self::V0_3 => "842021d0",
            Self::V0_4 => "e44e9ec5",
            Self::V0_5 => "d82f4eb9",
            Self::V0_6 => "2b3d0fc7",
            Self::V0_7 => "e3f6c480",
            Self::V0_8 => "884d8160",
        }
    }

    /// The crates that need optimising, besides those of today's dev profile.
    ///
    /// Before 0.3, a daemon reads whole tables for each request to its API, and would otherwise answer too late for the lab.
    fn slow_crates(self) -> &'static [&'static str] {
        if self < Self::V0_3 { &["phalanx", "phalanx-forwarder-xdp"] } else { &[] }
    }

    /// The options of `phalanx lab` for each cluster that is upgraded from this release.
    fn clusters(self) -> Vec<&'static str> {
        let mut clusters = vec!["--forwarder rawsock", "--forwarder xdp"];
        if self >= Self::V0_6 {
            // The README's recipe.
            clusters.push("--forwarder tc --members 2 --topology arp --method snat");
        }
        clusters
    }
}

/// Runs the lab's upgrade scenario from each chosen release, with each forwarder that it has.
pub(crate) fn run(root: &Path, options: &Options) -> Result<()> {
    let releases = options.from.as_ref().map_or(Release::value_variants(), std::slice::from_ref);
    let old_programs = releases
        .iter()
        .map(|release| options.old.clone().map_or_else(|| build(root, *release), Ok))
        .collect::<Result<Vec<_>>>()?;
    if options.build_only {
        return Ok(());
    }
    let program = match &options.program {
        Some(program) => std::path::absolute(program)?,
        None => {
            execute(&mut cargo(root, &["build", "--release", "--bin", "phalanx"]))?;
            target(root).join("release/phalanx")
        }
    };
    for (release, old) in releases.iter().zip(&old_programs) {
        for cluster in release.clusters() {
            let mut lab = Command::new(&program);
            lab.arg("lab").args(cluster.split(' ')).arg("--upgrade-from").arg(old);
            execute(lab.args(&options.arguments))?;
        }
    }
    Ok(())
}

/// Builds a release from the repository's history, unless an earlier run did.
///
/// The releases share one target directory, and thus most of their dependencies. The tests need their behaviour and not their
/// speed, so they get today's dev profile, which optimises only the packet path.
fn build(root: &Path, release: Release) -> Result<PathBuf> {
    let cache = std::path::absolute(target(root))?.join("upgrade");
    let directory = cache.join(release.commit());
    let program = directory.join("phalanx");
    if program.exists() {
        return Ok(program);
    }
    let source = directory.join("source");
    fs::create_dir_all(&source).with_context(|| format!("cannot create {}", source.display()))?;
    // cargo compares modification times, so a release must be unpacked after the previous one was built.
    let lock = fs::File::create(cache.join("lock"))?;
    lock.lock()?;
    let archive = source.join("source.tar");
    execute(
        Command::new("git").current_dir(root).args(["archive", "-o"]).arg(&archive).arg(release.commit()),
    )
    .context("a shallow clone lacks the release; run `git fetch --unshallow`")?;
    execute(Command::new("tar").arg("-C").arg(&source).args(["--touch", "-xf"]).arg(&archive))?;
    let manifest = source.join("Cargo.toml");
    let (released, current) = (fs::read_to_string(&manifest)?, fs::read_to_string(root.join("Cargo.toml"))?);
    let mut text = [split_off_profiles(&released)?.0, split_off_profiles(&current)?.1].concat();
    let optimise = |name| format!("\n[profile.dev.package.{name}]\nopt-level = 2\ncodegen-units = 1\n");
    text.extend(release.slow_crates().iter().map(optimise));
    fs::write(&manifest, text)?;
    execute(cargo(&source, &["build", "--locked", "--bin", "phalanx"]).envs([
        ("CARGO_TARGET_DIR", cache.join("target").as_os_str()),
        ("CARGO_INCREMENTAL", "0".as_ref()),
        // The released programs have neither check.
        ("CARGO_PROFILE_DEV_DEBUG_ASSERTIONS", "false".as_ref()),
        ("CARGO_PROFILE_DEV_OVERFLOW_CHECKS", "false".as_ref()),
    ]))?;
    fs::copy(cache.join("target/debug/phalanx"), source.join("phalanx"))?;
    fs::rename(source.join("phalanx"), &program)?;
    fs::remove_dir_all(&source)?;
    Ok(program)
}

/// Splits a workspace's manifest before its profiles, which are its last sections.
fn split_off_profiles(manifest: &str) -> Result<(&str, &str)> {
    Ok(manifest.split_at(manifest.find("\n[profile.").context("the manifest has no profile")?))
}
