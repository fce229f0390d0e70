//! Pins links and maps in a directory of a BPF file system, so that they outlive the process.
//!
//! ```text
//!  PINS/link-eth0      the attachment; the kernel forwards for as long as it exists
//!  PINS/filter-eth0    instead of a link before Linux 6.6: the program of the clsact filter, by which that is found
//!  PINS/stages         the tail call table of the XDP programs
//!  PINS/stages-tc      that of the tc programs
//!  PINS/v8/FLOWS4, …   the maps, by layout version
//!  PINS/v8/NOTE        the daemon's checkpoint
//! ```
//! A running daemon locks the directory, so that no other process adopts or removes its contents.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use aya::maps::{MapData, MapInfo};
use aya::programs::ProgramInfo;
use rustix::fs::{FlockOperation, FsWord, flock, statfs};

use crate::abi::VERSION;
use crate::attach::bpf_link::Link;
use crate::attach::tc_filter;
use crate::load::checkpoint;
use crate::maps::plan::slot_table;
use crate::maps::{CACHE, PINNED_MAPS, syscalls};
use crate::{Hook, StartError};

/// The beginnings of the names of attachments.
const LINK: &str = "link-";
const FILTER: &str = "filter-";

/// The standard mount point of the BPF file system.
const BPF_FS: &str = "/sys/fs/bpf";
/// `BPF_FS_MAGIC` (`include/uapi/linux/magic.h`).
const BPF_FS_MAGIC: FsWord = 0xcafe_4a11;

/// Returns a member's default pin directory below `/sys/fs/bpf`.
pub fn usual_pin_directory(name: &str) -> PathBuf {
    Path::new(BPF_FS).join("phalanx").join(file_name(name))
}

/// Mounts the BPF file system at `/sys/fs/bpf` if necessary. Returns false if it cannot be mounted.
pub fn mount_bpf_file_system() -> bool {
    let root = Path::new(BPF_FS);
    if !is_bpf_fs(root) {
        // SAFETY: the strings are NUL-terminated, and the data argument may be null.
        unsafe {
            libc::mount(c"bpf".as_ptr(), c"/sys/fs/bpf".as_ptr(), c"bpf".as_ptr(), 0, std::ptr::null())
        };
    }
    is_bpf_fs(root)
}

/// Replaces slashes and dots, which the BPF file system forbids in names (`bpf_lookup` in `kernel/bpf/inode.c`).
fn file_name(name: &str) -> String {
    name.replace(['.', '/'], ":")
}

fn is_bpf_fs(path: &Path) -> bool {
    statfs(path).is_ok_and(|status| status.f_type == BPF_FS_MAGIC)
}

/// An exclusive lock on a pin directory. It is released on drop, or when the process ends.
#[derive(Debug)]
pub(crate) struct Lock {
    _directory: File,
}

impl Lock {
    /// Takes the lock. Fails with `WouldBlock` if another process holds it.
    fn take(pins: &Path) -> io::Result<Self> {
        let directory = File::open(pins)?;
        flock(&directory, FlockOperation::NonBlockingLockExclusive)?;
        Ok(Self { _directory: directory })
    }
}

/// Creates and locks a member's pin directory. Also returns whether it contains pinned links.
pub(crate) fn claim(pins: &Path) -> Result<(Lock, bool), StartError> {
    let failed = |source: io::Error| match source.kind() {
        io::ErrorKind::WouldBlock => StartError::PinsInUse(pins.to_owned()),
        _ => StartError::Pin { path: pins.to_owned(), source },
    };
    std::fs::create_dir_all(pins).map_err(failed)?;
    if !is_bpf_fs(pins) {
        // This removes the directory only if it is empty, as one that was just created is.
        let _ = std::fs::remove_dir(pins);
        let source = io::Error::new(io::ErrorKind::InvalidInput, "it is not on a BPF file system");
        return Err(StartError::Pin { path: pins.to_owned(), source });
    }
    let lock = Lock::take(pins).map_err(failed)?;
    let linked = !pinned_links(pins).map_err(failed)?.is_empty();
    Ok((lock, linked))
}

/// Returns the paths of the pinned links and filters.
pub(crate) fn pinned_links(pins: &Path) -> io::Result<Vec<PathBuf>> {
    let mut links = Vec::new();
    for entry in std::fs::read_dir(pins)? {
        let path = entry?.path();
        if path
            .file_name()
            .is_some_and(|name| [LINK, FILTER].iter().any(|kind| name.to_string_lossy().starts_with(kind)))
        {
            links.push(path);
        }
    }
    Ok(links)
}

pub(crate) fn link_pin(pins: &Path, interface: &str) -> PathBuf {
    pins.join(format!("{LINK}{}", file_name(interface)))
}

pub(crate) fn filter_pin(pins: &Path, interface: &str) -> PathBuf {
    pins.join(format!("{FILTER}{}", file_name(interface)))
}

/// Pins an object, in place of any other at that path.
pub(crate) fn replace(fd: &OwnedFd, pin: &Path) -> io::Result<()> {
    let new = pin.with_file_name("new");
    let _ = std::fs::remove_file(&new);
    syscalls::pin_at(fd, &new)?;
    std::fs::rename(new, pin)
}

/// Returns the directory for the maps of this layout version.
pub(crate) fn tables(pins: &Path) -> PathBuf {
    pins.join(format!("v{VERSION}"))
}

/// Returns the path of a hook's tail call table.
pub(crate) fn stages(pins: &Path, hook: Hook) -> PathBuf {
    pins.join(match hook {
        Hook::Xdp => "stages",
        Hook::Tc => "stages-tc",
    })
}

/// Returns the path at which that table is pinned until its programs are attached.
pub(crate) fn new_stages(pins: &Path, hook: Hook) -> PathBuf {
    let mut path = stages(pins, hook).into_os_string();
    path.push("-new");
    path.into()
}

/// Creates the directory, and returns true if it contains maps that can be adopted. Removes maps that cannot.
pub(crate) fn prepare(directory: &Path, sizes: &[(&str, u32)]) -> Result<bool, StartError> {
    let failed = |source| StartError::Pin { path: directory.to_owned(), source };
    std::fs::create_dir_all(directory).map_err(failed)?;
    if are_adoptable(directory, sizes) {
        if !fits(directory, CACHE, sizes) {
            // Losing the flow cache is harmless.
            let _ = std::fs::remove_file(directory.join(CACHE));
        }
        return Ok(true);
    }
    let left: Vec<&str> = PINNED_MAPS
        .into_iter()
        .chain([checkpoint::NAME])
        .filter(|name| directory.join(name).exists())
        .collect();
    if !left.is_empty() {
        warn_of_discard(directory);
    }
    for name in left {
        std::fs::remove_file(directory.join(name)).map_err(failed)?;
    }
    Ok(false)
}

/// Whether the directory has all maps that a daemon needs to keep its flows, with these sizes.
pub(crate) fn are_adoptable(directory: &Path, sizes: &[(&str, u32)]) -> bool {
    PINNED_MAPS.into_iter().filter(|name| *name != CACHE).all(|name| fits(directory, name, sizes))
}

fn fits(directory: &Path, name: &str, sizes: &[(&str, u32)]) -> bool {
    // The slot table is enlarged when the first forwarding plan is installed.
    let wanted = sizes.iter().find(|(sized, _)| *sized == name && name != slot_table::NAME);
    max_entries(&directory.join(name)).is_some_and(|entries| wanted.is_none_or(|(_, size)| entries == *size))
}

pub(crate) fn warn_of_discard(directory: &Path) {
    tracing::warn!(directory = %directory.display(), "pinned maps have a different size and cannot be adopted; discarding their flows");
}

/// Returns the capacity of a pinned map.
pub(crate) fn max_entries(pin: &Path) -> Option<u32> {
    info(pin).map(|info| info.max_entries())
}

pub(crate) fn info(pin: &Path) -> Option<MapInfo> {
    MapData::from_pin(pin).ok()?.info().ok()
}

/// Returns the capacity of a map of the forwarder whose pin directory is `pins`, or `None` if no such map is pinned.
pub fn pinned_entries(pins: &Path, map: &str) -> Option<u32> {
    max_entries(&tables(pins).join(map))
}

/// Removes the pins that a dead daemon left in `pins`. The kernel stops forwarding and discards the flows. Returns
/// false if the directory does not exist.
///
/// Fails with [`io::ErrorKind::WouldBlock`] while a running daemon uses the directory.
pub fn detach(pins: &Path) -> io::Result<bool> {
    let _lock = match Lock::take(pins) {
        Ok(lock) => lock,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        Err(error) => return Err(error),
    };
    if !is_bpf_fs(pins) {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "it is not on a BPF file system"));
    }
    remove(pins)?;
    Ok(true)
}

/// Removes a pin directory.
pub(crate) fn remove(pins: &Path) -> io::Result<()> {
    // Remove the links first, so that no program is using the maps when they are removed.
    for link in pinned_links(pins)? {
        if link.file_name().is_some_and(|name| name.to_string_lossy().starts_with(FILTER)) {
            tc_filter::remove_program(ProgramInfo::from_pin(&link).map_err(io::Error::other)?.id());
        } else if let Ok(link) = Link::open(&link) {
            let _ = link.detach();
        }
        std::fs::remove_file(link)?;
    }
    std::fs::remove_dir_all(pins)
}
