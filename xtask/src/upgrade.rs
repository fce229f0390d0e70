//! `cargo xtask upgrade`: builds the previous release, and runs the tests of `integration/tests/netns/upgrade` with it.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};
use clap::Args;

use crate::{cargo, execute, target};

/// The commit of the previous release, 0.9.0.
const PREVIOUS: &str = "4f179345";

/// Each forwarder, with the profile of `.config/nextest.toml` that selects its tests.
const RUNS: [(&str, &str); 3] = [("tc", "upgrade"), ("rawsock", "upgrade-rawsock"), ("xdp", "upgrade-xdp")];

/// The command line of the task.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Use this binary of the previous release, instead of building it from the repository's history.
    #[arg(long, value_name = "FILE")]
    old: Option<PathBuf>,
    /// Upgrade to this binary, instead of a dev build of the checkout.
    #[arg(long, value_name = "FILE")]
    program: Option<PathBuf>,
    /// Only build the previous release, as target/upgrade/previous.
    #[arg(long, conflicts_with = "old")]
    build_only: bool,
    /// Passed on to `cargo nextest run`, such as a part of the tests' names.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<String>,
}

/// Runs the upgrade tests with each forwarder.
pub(crate) fn run(root: &Path, options: &Options) -> Result<()> {
    let old = match &options.old {
        Some(old) => std::path::absolute(old)?,
        None => previous(root)?,
    };
    if options.build_only {
        return Ok(());
    }
    let program = match &options.program {
        Some(program) => std::path::absolute(program)?,
        None => {
            execute(&mut cargo(root, &["build", "--bin", "phalanx"]))?;
            std::path::absolute(target(root))?.join("debug/phalanx")
        }
    };
    for (forwarder, profile) in RUNS {
        let mut tests = cargo(root, &["nextest", "run", "--workspace", "--test", "netns", "--no-tests=warn"]);
        tests.env("PHALANX_FORWARDER", forwarder);
        tests.env("PHALANX_PREVIOUS", &old).env("PHALANX_PROGRAM", &program);
        execute(tests.args(["--profile", profile]).args(&options.arguments))?;
    }
    Ok(())
}

/// Builds the previous release unless an earlier run did, and returns the link by which the tests find it.
fn previous(root: &Path) -> Result<PathBuf> {
    let cache = std::path::absolute(target(root))?.join("upgrade");
    let program = Path::new(PREVIOUS).join("phalanx");
    if !cache.join(&program).exists() {
        build(root, &cache.join(PREVIOUS))?;
    }
    let draft = cache.join(format!("previous.{}", std::process::id()));
    let link = cache.join("previous");
    std::os::unix::fs::symlink(program, &draft)?;
    fs::rename(draft, &link)?;
    Ok(link)
}

/// Builds the previous release from the repository's history, as `phalanx` in `directory`.
///
/// The tests need its behaviour and not its speed, so it gets its dev profile, which optimises only the packet path.
fn build(root: &Path, directory: &Path) -> Result<()> {
    let source = directory.join("source");
    fs::create_dir_all(&source).with_context(|| format!("cannot create {}", source.display()))?;
    let archive = source.join("source.tar");
    execute(Command::new("git").current_dir(root).args(["archive", "-o"]).arg(&archive).arg(PREVIOUS))
        .context("a shallow clone lacks the release; run `git fetch --unshallow`")?;
    execute(Command::new("tar").arg("-C").arg(&source).arg("-xf").arg(&archive))?;
    execute(cargo(&source, &["build", "--locked", "--bin", "phalanx"]).envs([
        ("CARGO_TARGET_DIR", source.join("target").as_os_str()),
        ("CARGO_INCREMENTAL", "0".as_ref()),
        // The released program has neither check.
        ("CARGO_PROFILE_DEV_DEBUG_ASSERTIONS", "false".as_ref()),
        ("CARGO_PROFILE_DEV_OVERFLOW_CHECKS", "false".as_ref()),
    ]))?;
    fs::rename(source.join("target/debug/phalanx"), directory.join("phalanx"))?;
    Ok(fs::remove_dir_all(&source)?)
}
