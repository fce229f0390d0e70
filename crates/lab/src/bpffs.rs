//! A private BPF file system in which XDP members pin their programs and maps. It disappears with the lab.

use std::ffi::CString;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};

/// A mounted BPF file system; unmounted when dropped.
#[derive(Debug)]
pub struct Pins {
    path: CString,
    directory: PathBuf,
}

impl Pins {
    /// Mounts the file system below `directory`, in a new mount namespace for the calling thread. Only threads and
    /// processes that it starts later can see the mount.
    pub fn mount(directory: &Path) -> Result<Self> {
        let directory = directory.join("bpf");
        std::fs::create_dir_all(&directory)
            .with_context(|| format!("cannot create {}", directory.display()))?;
        let path = CString::new(directory.as_os_str().as_bytes())?;
        let (bpf, root) = (c"bpf".as_ptr(), c"/".as_ptr());
        let none = std::ptr::null;
        // SAFETY: every pointer is null or points to a NUL-terminated string that outlives the call.
        let mounted = unsafe {
            libc::unshare(libc::CLONE_NEWNS) == 0
                && libc::mount(none(), root, none(), libc::MS_REC | libc::MS_PRIVATE, none().cast()) == 0
                && libc::mount(bpf, path.as_ptr(), bpf, 0, none().cast()) == 0
        };
        if !mounted {
            return Err(std::io::Error::last_os_error()).context("cannot mount a BPF file system");
        }
        Ok(Self { path, directory })
    }

    /// Returns the directory in which a member pins its BPF programs and maps.
    pub fn of(&self, member: u32) -> PathBuf {
        self.directory.join(format!("member{member}"))
    }
}

impl Drop for Pins {
    fn drop(&mut self) {
        // SAFETY: `path` is NUL-terminated. `MNT_DETACH` defers the cleanup until the last user is gone.
        unsafe { libc::umount2(self.path.as_ptr(), libc::MNT_DETACH) };
        let _ = std::fs::remove_dir(&self.directory);
    }
}
