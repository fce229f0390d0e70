//! The state directory, which keeps the catalog and the overrides across restarts.
//!
//! A file is a header line, `phalanx-state VERSION CLUSTER CHECKSUM`, followed by JSON. Each is written twice, as `NAME`
//! and `NAME.copy`, so that one damaged file loses nothing even on a member without peers.

use std::fs::{self, File, TryLockError};
use std::hash::Hasher as _;
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use phalanx_config::Config;
use phalanx_status::{ChangeLevel, Notices, Severity, notice};
use serde::Serialize;
use serde::de::DeserializeOwned;
use siphasher::sip::SipHasher13;

#[cfg(test)]
mod tests;

const MAGIC: &str = "phalanx-state";
const FORMAT_VERSION: u32 = 1;

/// The directory `member.state_dir`. No problem with it keeps the member from running.
pub struct StateDirectory {
    path: PathBuf,
    cluster: String,
    /// The directory, open and locked against other members on this host, or why it is unusable.
    directory: Result<File, String>,
    notices: Notices,
}

/// Why a file cannot be loaded.
#[derive(Debug, PartialEq, Eq)]
enum Unusable {
    Damaged(String),
    /// The file is intact, but from another cluster or a later release.
    Foreign(String),
}

impl StateDirectory {
    /// Opens the configured directory, and creates it if necessary. Returns `None` if none is configured.
    pub fn open(config: &Config, notices: &Notices) -> Option<Arc<Self>> {
        let path = config.member.state_dir.clone()?;
        let directory = lock(&path).map_err(|error| {
            tracing::warn!(path = %path.display(), %error, "cannot use the state directory; nothing is stored");
            format!("cannot use {} ({error}): correct member.state_dir and restart", path.display())
        });
        Some(Arc::new(Self {
            path,
            cluster: config.cluster.name.clone(),
            directory,
            notices: notices.clone(),
        }))
    }

    /// Returns the contents of each usable copy of a file. Unusable ones are set aside.
    pub(crate) fn load<T: DeserializeOwned>(&self, name: &str) -> Vec<T> {
        let copies =
            copies(name).into_iter().filter(|_| self.directory.is_ok()).map(|copy| self.path.join(copy));
        let load = |path: PathBuf| {
            let read = read_regular(&path).transpose()?.map_err(|error| Unusable::Damaged(error.to_string()));
            read.and_then(|bytes| self.decode(&bytes)).map_err(|reason| self.set_aside(&path, reason)).ok()
        };
        copies.filter_map(load).collect()
    }

    /// Replaces a file, and returns when it is on disk. After a failure or a crash, each copy has either its old or its
    /// new contents. A notice shows the failure until a later call succeeds.
    pub(crate) fn save(&self, name: &str, value: &impl Serialize) -> Result<(), String> {
        let result = self.directory.as_ref().map_err(String::clone).and_then(|directory| {
            self.write(directory, name, value)
                .map_err(|error| format!("cannot write {} ({error})", self.path.join(name).display()))
        });
        let topic = format!("stored {name}");
        match &result {
            Ok(()) => self.notices.clear(&topic),
            Err(error) => {
                let detail = format!("changes of the {name} are in force, but not stored: {error}");
                notice!(
                    self.notices,
                    &topic,
                    Severity::Warning,
                    "cannot write to the state directory",
                    &detail
                );
            }
        }
        result
    }

    fn write(&self, directory: &File, name: &str, value: &impl Serialize) -> io::Result<()> {
        let mut body = serde_json::to_vec(value)?;
        body.push(b'\n');
        let header =
            format!("{MAGIC} {FORMAT_VERSION} {} {}\n", self.cluster, checksum(&self.cluster, &body));
        let temporary = self.path.join(format!("{name}.new"));
        let replace = |copy: &str| {
            let mut file =
                File::options().write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
            file.write_all(header.as_bytes())?;
            file.write_all(&body)?;
            file.sync_all()?;
            fs::rename(&temporary, self.path.join(copy))
        };
        // A partial file would keep a full disk full.
        copies(name)
            .iter()
            .try_for_each(|copy| replace(copy))
            .inspect_err(|_| drop(fs::remove_file(&temporary)))?;
        directory.sync_all()
    }

    fn decode<T: DeserializeOwned>(&self, bytes: &[u8]) -> Result<T, Unusable> {
        let damaged = |reason: &str| Unusable::Damaged(reason.to_owned());
        let end = bytes.iter().position(|byte| *byte == b'\n').ok_or_else(|| damaged("it has no header"))?;
        let (header, body) = (String::from_utf8_lossy(&bytes[..end]), &bytes[end + 1..]);
        let fields: Vec<&str> = header.split(' ').collect();
        let [MAGIC, version, rest @ ..] = &fields[..] else { return Err(damaged("it has no header")) };
        match (version.parse::<u32>(), rest) {
            (Ok(version), _) if version > FORMAT_VERSION => {
                Err(Unusable::Foreign(format!("its format {version} is from a later release")))
            }
            (Ok(FORMAT_VERSION), [cluster, sum]) if *sum == checksum(cluster, body) => {
                if *cluster != self.cluster {
                    return Err(Unusable::Foreign(format!("it belongs to cluster {cluster}")));
                }
                serde_json::from_slice(body).map_err(|error| damaged(&error.to_string()))
            }
            _ => Err(damaged("its checksum is wrong")),
        }
    }

    fn set_aside(&self, path: &Path, reason: Unusable) {
        let (suffix, reason) = match reason {
            Unusable::Damaged(reason) => ("damaged", reason),
            Unusable::Foreign(reason) => ("ignored", reason),
        };
        let aside = path.with_added_extension(suffix);
        let moved_to = fs::rename(path, &aside).ok().map(|()| aside.display().to_string());
        tracing::warn!(path = %path.display(), reason, moved_to, "state file is unusable; using its copy or the peers' state");
        self.notices
            .history()
            .add(ChangeLevel::Warning, &format!("{} was set aside: {reason}", path.display()));
    }
}

fn copies(name: &str) -> [String; 2] {
    [name.to_owned(), format!("{name}.copy")]
}

fn lock(path: &Path) -> io::Result<File> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path)?;
    let directory = File::open(path)?;
    directory.try_lock().map_err(|error| match error {
        TryLockError::WouldBlock => io::Error::other("another member on this host uses it"),
        TryLockError::Error(error) => error,
    })?;
    Ok(directory)
}

/// Reads a file, or returns `None` if there is none. Reading anything but a regular file could block.
fn read_regular(path: &Path) -> io::Result<Option<Vec<u8>>> {
    match fs::metadata(path) {
        Ok(metadata) if metadata.is_file() => fs::read(path).map(Some),
        Ok(_) => Err(io::Error::other("it is not a regular file")),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

fn checksum(cluster: &str, body: &[u8]) -> String {
    let mut hasher = SipHasher13::new();
    hasher.write(cluster.as_bytes());
    hasher.write(body);
    format!("{:016x}", hasher.finish())
}
