//! Compares a package's file list with the files that it should have: names, modes, owners and configuration flags.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Result, bail};

use super::contents::File;

/// A file in a package.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Entry {
    pub(super) path: String,
    /// The file's mode as `ls -l` shows it.
    pub(super) mode: String,
    /// The file's owner, as `user/group`.
    pub(super) owner: String,
    /// Whether an upgrade keeps the operator's changes to the file.
    pub(super) is_configuration: bool,
}

/// Fails unless the package has exactly these files.
pub(super) fn compare(package: &Path, found: &[Entry], files: &[File]) -> Result<()> {
    let problems = differences(found, &files.iter().map(Entry::from).collect::<Vec<_>>());
    if !problems.is_empty() {
        bail!("{} does not have the expected contents:\n{}", package.display(), problems.join("\n"));
    }
    Ok(())
}

impl From<&File> for Entry {
    fn from(file: &File) -> Self {
        Self {
            path: file.path.clone(),
            mode: format_mode(file.mode),
            owner: "root/root".to_owned(),
            is_configuration: file.is_configuration(),
        }
    }
}

/// Formats a regular file's mode as `ls -l` does.
fn format_mode(mode: u32) -> String {
    let bits = (0..9).rev().zip("rwxrwxrwx".chars());
    std::iter::once('-')
        .chain(bits.map(|(bit, letter)| if mode >> bit & 1 == 1 { letter } else { '-' }))
        .collect()
}

fn differences(found: &[Entry], staged: &[Entry]) -> Vec<String> {
    let (found, staged): (BTreeSet<_>, BTreeSet<_>) = (found.iter().collect(), staged.iter().collect());
    let missing = staged.difference(&found).map(|entry| format!("missing {entry:?}"));
    missing.chain(found.difference(&staged).map(|entry| format!("unexpected {entry:?}"))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrong_mode_or_configuration_flag_is_reported() {
        let entry = |path, mode| Entry::from(&File::new(path, [], mode));
        let staged = [entry("/usr/bin/phalanx", 0o755), entry("/etc/phalanx/phalanx.toml", 0o640)];
        assert_eq!((staged[0].mode.as_str(), staged[1].mode.as_str()), ("-rwxr-xr-x", "-rw-r-----"));
        assert_eq!(differences(&staged, &staged), [""; 0]);
        let mut found = staged.clone();
        found[1].is_configuration = false;
        assert_eq!(differences(&found, &staged).len(), 2);
        assert_eq!(differences(&[], &staged).len(), 2);
        assert_eq!(differences(&[entry("/usr/bin/phalanx", 0o777), staged[1].clone()], &staged).len(), 2);
    }
}
