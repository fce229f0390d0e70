//! Runs external tools.

use std::fs;
use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, bail};

/// Runs a command and returns its standard output. `package` is the Debian package that provides the command.
pub(super) fn output(command: &mut Command, package: &str) -> Result<Vec<u8>> {
    let name = command.get_program().display().to_string();
    let done = command
        .stderr(Stdio::inherit())
        .output()
        .with_context(|| format!("cannot start {name}: install it (Debian: {package})"))?;
    if !done.status.success() {
        bail!("{name}: {}", done.status);
    }
    Ok(done.stdout)
}

pub(super) fn text(command: &mut Command, package: &str) -> Result<String> {
    Ok(String::from_utf8(output(command, package)?)?)
}

pub(super) fn gzip(bytes: &[u8]) -> Result<Vec<u8>> {
    // Omit the name and timestamp, to keep the packages reproducible.
    let mut child = Command::new("gzip")
        .args(["-9", "--no-name"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .context("cannot start gzip")?;
    let mut input = child.stdin.take().context("cannot open gzip's stdin")?;
    std::thread::scope(|scope| {
        let writer = scope.spawn(move || input.write_all(bytes));
        let packed = child.wait_with_output()?;
        writer.join().map_err(|_| anyhow::anyhow!("the thread that feeds gzip panicked"))??;
        if !packed.status.success() {
            bail!("gzip: {}", packed.status);
        }
        Ok(packed.stdout)
    })
}

/// The names in a directory, sorted.
pub(super) fn file_names(directory: &Path) -> Result<Vec<String>> {
    let list = fs::read_dir(directory).with_context(|| format!("cannot list {}", directory.display()))?;
    let names = list.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
    let mut names = names.collect::<Result<Vec<_>>>()?;
    names.sort();
    Ok(names)
}

/// The SHA-256 digest of a file, in hexadecimal.
pub(super) fn sha256(path: &Path) -> Result<String> {
    let line = text(Command::new("sha256sum").stdin(fs::File::open(path)?), "coreutils")?;
    Ok(line.split_whitespace().next().context("sha256sum printed nothing")?.to_owned())
}
