//! The state directory, which keeps the catalog, the overrides and the events across restarts.
//!
//! A file is a header line, `phalanx-state VERSION CLUSTER CHECKSUM`, followed by JSON. Each is written twice, as `NAME`
//! and `NAME.copy`, so that one damaged file loses nothing even on a member without peers. A file may have a log,
//! `NAME.log` and `NAME.copy.log`, whose entries each have that form.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::hash::Hasher as _;
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use phalanx_config::Config;
use phalanx_status::{ChangeLevel, Code, EventKind, Problems, Reporter, Severity, Subject, condition, lock};
use serde::Serialize;
use serde::de::DeserializeOwned;
use siphasher::sip::SipHasher13;

use crate::retry_while_running;

#[cfg(test)]
mod tests;

const LOG: &str = ".log";
const MAGIC: &str = "phalanx-state";
const FORMAT_VERSION: u32 = 1;

/// A write that takes this long counts as failed until it completes. A healthy disk under load needs a second or two.
pub(crate) const HUNG_AFTER: Duration = Duration::from_secs(5);

/// `TMPFS_MAGIC` and `RAMFS_MAGIC` (include/uapi/linux/magic.h).
const IN_MEMORY: [u32; 2] = [0x0102_1994, 0x8584_58f6];

/// The directory `member.state_dir`. No problem with it keeps the member from running.
pub struct StateDirectory {
    path: PathBuf,
    cluster: String,
    /// The directory, open and locked against other members on this host, or why it is unusable.
    directory: Result<Mutex<Arc<File>>, String>,
    was_empty: bool,
    is_volatile: bool,
    /// The sizes of each file and of its log, as this process has written them.
    sizes: Mutex<BTreeMap<String, [u64; 2]>>,
    writes: Mutex<Writes>,
    reporter: Reporter,
    problems: Problems,
}

/// The writes that are under way or have failed, by the file's name.
#[derive(Default)]
struct Writes {
    began: BTreeMap<String, Instant>,
    errors: BTreeMap<String, String>,
}

/// Why a file cannot be loaded.
#[derive(Debug, PartialEq, Eq)]
enum Unusable {
    Damaged(String),
    /// The file is intact, but from another cluster, or from a later release.
    Foreign(String),
}

impl StateDirectory {
    /// Opens the configured directory, and creates it if necessary. Returns `None` if none is configured.
    pub fn open(config: &Config, problems: &Problems) -> Option<Arc<Self>> {
        let path = config.member.state_dir.clone()?;
        let directory = open_locked(&path).map_err(|error| {
            tracing::warn!(path = %path.display(), %error, "cannot use the state directory; nothing is stored");
            format!("cannot use {} ({error}): correct member.state_dir and restart", path.display())
        });
        let file_system = directory.as_ref().ok().and_then(|directory| rustix::fs::fstatfs(directory).ok());
        let is_volatile =
            file_system.is_some_and(|file_system| IN_MEMORY.contains(&(file_system.f_type as u32)));
        let was_empty = fs::read_dir(&path).is_ok_and(|mut entries| entries.next().is_none());
        Some(Arc::new(Self {
            path,
            was_empty,
            cluster: config.cluster.name.clone(),
            directory: directory.map(|directory| Mutex::new(Arc::new(directory))),
            is_volatile,
            sizes: Mutex::default(),
            writes: Mutex::default(),
            reporter: problems.reporter(),
            problems: problems.clone(),
        }))
    }

    /// Returns true if the directory is unusable, or the last write of a file has failed or hangs.
    pub fn is_failing(&self) -> bool {
        let writes = lock(&self.writes);
        self.directory.is_err()
            || !writes.errors.is_empty()
            || writes.began.values().any(|at| at.elapsed() >= HUNG_AFTER)
    }

    /// Returns true if the directory was empty when it was opened, as at a member's first start.
    pub const fn was_empty(&self) -> bool {
        self.was_empty
    }

    /// Returns true if the directory is in memory, so that a reboot empties it.
    pub const fn is_volatile(&self) -> bool {
        self.is_volatile
    }

    /// Returns true if a file that this process has written, or its log, has since been deleted or cut. Blocks.
    pub(crate) fn has_lost(&self, name: &str) -> bool {
        let Some([file, log]) = lock(&self.sizes).get(name).copied() else { return false };
        let differs = |suffix, size| {
            self.paths(name, suffix).any(|path| fs::metadata(path).map_or(0, |found| found.len()) != size)
        };
        differs("", file) || differs(LOG, log)
    }

    /// Returns the contents of each usable copy of a file. Unusable ones are set aside, as are another cluster's.
    pub(crate) fn load<T: DeserializeOwned>(&self, name: &str) -> Vec<T> {
        self.load_copies(name, |(value, cluster)| match cluster == self.cluster {
            true => Ok(value),
            false => Err(Unusable::Foreign(format!("it belongs to cluster {cluster}"))),
        })
    }

    /// Like [`Self::load`], but takes the cluster's name for a label. Also returns whether each copy has this one's.
    pub(crate) fn load_of_any_cluster<T: DeserializeOwned>(&self, name: &str) -> Vec<(T, bool)> {
        self.load_copies(name, |(value, cluster)| Ok((value, cluster == self.cluster)))
    }

    fn load_copies<T: DeserializeOwned, U>(
        &self,
        name: &str,
        accept: impl Fn((T, String)) -> Result<U, Unusable>,
    ) -> Vec<U> {
        let load = |path: PathBuf| {
            let read = read_regular(&path).transpose()?.map_err(|error| Unusable::Damaged(error.to_string()));
            read.and_then(|bytes| accept(decode(&bytes)?))
                .map_err(|reason| self.set_aside(&path, reason))
                .ok()
        };
        self.paths(name, "").filter_map(load).collect()
    }

    /// Returns the intact entries of both copies of a file's log, one copy after the other.
    pub(crate) fn load_log<T: DeserializeOwned>(&self, name: &str) -> Vec<T> {
        let mut entries = Vec::new();
        for bytes in self.paths(name, LOG).filter_map(|path| read_regular(&path).ok()?) {
            let lines: Vec<&[u8]> = bytes.split_inclusive(|byte| *byte == b'\n').collect();
            entries.extend(
                lines.chunks(2).map_while(|entry| decode(&entry.concat()).ok()).map(|(entry, _)| entry),
            );
        }
        entries
    }

    fn paths(&self, name: &str, suffix: &str) -> impl Iterator<Item = PathBuf> {
        let copies = [format!("{name}{suffix}"), format!("{name}.copy{suffix}")];
        copies.into_iter().filter(|_| self.directory.is_ok()).map(|copy| self.path.join(copy))
    }

    /// Replaces a file and removes its log, and returns when that is on disk. After a failure or a crash, each copy has
    /// either its old or its new contents.
    pub(crate) fn save(&self, name: &str, value: &impl Serialize) -> Result<(), String> {
        self.reported(name, |directory| {
            let bytes = self.encode(value)?;
            self.replace(directory, name, &bytes)?;
            lock(&self.sizes).insert(name.to_owned(), [bytes.len() as u64, 0]);
            Ok(())
        })
    }

    /// Adds an entry to a file's log, and returns its size when it is on disk. After a failure, only [`Self::save`] may
    /// follow.
    pub(crate) fn append(&self, name: &str, entry: &impl Serialize) -> Result<usize, String> {
        self.reported(name, |directory| {
            let bytes = self.encode(entry)?;
            for path in self.paths(name, LOG) {
                let mut file = File::options().append(true).create(true).mode(0o600).open(path)?;
                file.write_all(&bytes)?;
                file.sync_all()?;
            }
            directory.sync_all()?;
            if let Some([_, log]) = lock(&self.sizes).get_mut(name) {
                *log += bytes.len() as u64;
            }
            // An entry is useless without what it builds on.
            if self.has_lost(name) {
                return Err(io::Error::other("another program has deleted or changed it"));
            }
            Ok(bytes.len())
        })
    }

    /// Returns the open directory. If it was deleted or replaced, this creates and locks the one that now has its path.
    fn current(&self, directory: &Mutex<Arc<File>>) -> io::Result<Arc<File>> {
        let mut directory = lock(directory);
        let open = directory.metadata()?;
        if !fs::metadata(&self.path).is_ok_and(|found| (found.dev(), found.ino()) == (open.dev(), open.ino()))
        {
            *directory = Arc::new(open_locked(&self.path)?);
        }
        Ok(Arc::clone(&directory))
    }

    /// Writes a file. A failure is a problem until a later write succeeds.
    fn reported<T>(&self, name: &str, write: impl FnOnce(&File) -> io::Result<T>) -> Result<T, String> {
        self.report(|writes| _ = writes.began.insert(name.to_owned(), Instant::now()));
        let result = self.directory.as_ref().map_err(String::clone).and_then(|directory| {
            self.current(directory)
                .and_then(|directory| write(&directory))
                .map_err(|error| format!("cannot write {} ({error})", self.path.join(name).display()))
        });
        self.report(|writes| {
            writes.began.remove(name);
            match &result {
                Ok(_) => writes.errors.remove(name),
                Err(error) => writes.errors.insert(name.to_owned(), error.clone()),
            };
        });
        result
    }

    /// Changes the record of the writes, and reports those that have failed. One that is under way becomes a problem in time.
    fn report(&self, change: impl FnOnce(&mut Writes)) {
        let mut writes = lock(&self.writes);
        change(&mut writes);
        let now = Instant::now();
        let not_stored = |detail: String| {
            condition!(Code::StateNotStored, Severity::Warning, "cannot write to the state directory", detail)
        };
        let failed = writes.errors.iter().map(|(name, error)| {
            not_stored(format!("changes of the {name} are in force, but not stored: {error}"))
        });
        // A write that follows a failure is that problem, and must not begin another.
        let is_writing = writes.began.keys().any(|name| !writes.errors.contains_key(name));
        let hung = is_writing.then(|| {
            let detail = format!(
                "changes are in force, but not stored: a write to {} does not complete; check its disk",
                self.path.display()
            );
            not_stored(detail).raise_after(HUNG_AFTER)
        });
        self.reporter.report(now, failed.chain(hung));
    }

    fn encode(&self, value: &impl Serialize) -> io::Result<Vec<u8>> {
        let mut body = serde_json::to_vec(value)?;
        body.push(b'\n');
        let header =
            format!("{MAGIC} {FORMAT_VERSION} {} {}\n", self.cluster, checksum(&self.cluster, &body));
        Ok([header.into_bytes(), body].concat())
    }

    fn replace(&self, directory: &File, name: &str, bytes: &[u8]) -> io::Result<()> {
        let temporary = self.path.join(format!("{name}.new"));
        let replace = |copy: PathBuf| {
            let mut file =
                File::options().write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
            file.write_all(bytes)?;
            file.sync_all()?;
            fs::rename(&temporary, copy)
        };
        // A partial file would keep a full disk full.
        self.paths(name, "").try_for_each(replace).inspect_err(|_| drop(fs::remove_file(&temporary)))?;
        directory.sync_all()?;
        self.paths(name, LOG).try_for_each(|log| match fs::remove_file(log) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        })
    }

    fn set_aside(&self, path: &Path, reason: Unusable) {
        let (suffix, reason) = match reason {
            Unusable::Damaged(reason) => ("damaged", reason),
            Unusable::Foreign(reason) => ("ignored", reason),
        };
        let aside = path.with_added_extension(suffix);
        let moved_to = fs::rename(path, &aside).ok().map(|()| aside.display().to_string());
        tracing::warn!(path = %path.display(), reason, moved_to, "state file is unusable; using its copy or the peers' state");
        self.problems.history().add(
            EventKind::Other,
            ChangeLevel::Warning,
            Subject::default(),
            &format!("{} was set aside: {reason}", path.display()),
        );
    }
}

/// Returns a file's contents, and the name of the cluster that wrote it.
fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<(T, String), Unusable> {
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
            let value = serde_json::from_slice(body).map_err(|error| damaged(&error.to_string()))?;
            Ok((value, (*cluster).to_owned()))
        }
        _ => Err(damaged("its checksum is wrong")),
    }
}

fn open_locked(path: &Path) -> io::Result<File> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path)?;
    let directory = File::open(path)?;
    retry_while_running(|| Ok(directory.try_lock()?)).map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock => io::Error::other("another member on this host uses it"),
        _ => error,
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
