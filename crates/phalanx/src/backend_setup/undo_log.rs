//! The record of what `backend-setup` changed in one network namespace since boot.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::net::IpAddr;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use serde::{Deserialize, Serialize};

use super::steps::{Setup, Step};

/// `SO_NETNS_COOKIE` in include/uapi/asm-generic/socket.h (Linux 5.14).
const SO_NETNS_COOKIE: libc::c_int = 71;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Journal {
    /// The VIPs that are set up on this backend.
    pub(super) setups: Vec<Setup>,
    /// The steps that this command applied, each with the value it replaced. Steps that were already in place are absent.
    pub(super) changes: Vec<Change>,
    /// The addresses on `lo` before the first change. They cannot depend on any change.
    pub(super) initial_addresses: BTreeSet<IpAddr>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Change {
    pub(super) step: Step,
    /// The value that the setup step replaced. Empty if the step adds something instead.
    pub(super) previous: String,
}

/// The journal's file. It holds a lock, so that concurrent commands take turns.
pub(super) struct JournalFile {
    path: PathBuf,
    _lock: File,
}

impl Journal {
    pub(super) fn is_empty(&self) -> bool {
        self.setups.is_empty() && self.changes.is_empty()
    }

    pub(super) fn has_change(&self, step: Step) -> bool {
        self.changes.iter().any(|change| change.step == step)
    }
}

impl JournalFile {
    pub(super) fn open(directory: &Path) -> Result<Self> {
        let lock = fs::create_dir_all(directory)
            .and_then(|()| File::open(directory))
            .and_then(|file| file.lock().map(|()| file))
            .with_context(|| format!("cannot use {}: choose another --state-dir", directory.display()))?;
        // The name keeps a journal from applying to another namespace, or after a reboot if the directory is persistent.
        let boot =
            fs::read_to_string("/proc/sys/kernel/random/boot_id").context("cannot read the boot ID")?;
        let namespace = namespace_id().context("cannot identify the network namespace")?;
        Ok(Self { path: directory.join(format!("{}-{namespace}.json", boot.trim())), _lock: lock })
    }

    pub(super) fn load(&self) -> Result<Journal> {
        let path = self.path.display();
        match fs::read(&self.path) {
            Ok(bytes) => serde_json::from_slice(&bytes).with_context(|| {
                format!("{path} is damaged: delete it, which forgets the previous settings")
            }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Journal::default()),
            Err(error) => Err(error).with_context(|| format!("cannot read {path}")),
        }
    }

    /// Replaces the file atomically, or removes it if the journal is empty.
    pub(super) fn save(&self, journal: &Journal) -> Result<()> {
        let write = || {
            if journal.is_empty() {
                return if self.path.exists() { fs::remove_file(&self.path) } else { Ok(()) };
            }
            let temporary = self.path.with_extension("new");
            fs::write(&temporary, serde_json::to_vec(journal)?)?;
            fs::rename(&temporary, &self.path)
        };
        write().with_context(|| format!("cannot write {}", self.path.display()))
    }
}

/// The namespace's cookie, which is unique until reboot. Older kernels only have its inode number, which they reuse.
fn namespace_id() -> io::Result<u64> {
    let socket = UnixDatagram::unbound()?;
    let mut cookie = 0_u64;
    let mut length = size_of_val(&cookie) as libc::socklen_t;
    // SAFETY: the socket is open, and the kernel writes at most `length` bytes to `cookie`.
    let status = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            SO_NETNS_COOKIE,
            (&raw mut cookie).cast(),
            &raw mut length,
        )
    };
    if status == 0 { Ok(cookie) } else { Ok(fs::metadata("/proc/self/ns/net")?.ino()) }
}
