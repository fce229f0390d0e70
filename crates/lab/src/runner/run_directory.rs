//! The directory that holds the configuration files and logs of a lab run.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};

/// The directory that holds the members' configuration files and logs during a lab run.
#[derive(Debug)]
pub(super) struct Directory {
    pub(super) path: PathBuf,
    /// Deletes the directory on drop. `None` if the caller keeps it.
    _temporary: Option<tempfile::TempDir>,
}

impl Directory {
    pub(super) fn new(keep: Option<&Path>) -> Result<Self> {
        match keep {
            Some(path) => {
                std::fs::create_dir_all(path).with_context(|| format!("cannot create {}", path.display()))?;
                // `write_key` does not overwrite the key of an earlier run.
                let _ = std::fs::remove_file(path.join("cluster.key"));
                let path = path.canonicalize()?;
                Ok(Self { path, _temporary: None })
            }
            None => {
                let temporary = tempfile::Builder::new().prefix("phalanx-lab-").tempdir()?;
                Ok(Self { path: temporary.path().to_owned(), _temporary: Some(temporary) })
            }
        }
    }
}
