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
        enter_private_mount_namespace()?;
        let bpf = c"bpf".as_ptr();
        // SAFETY: every pointer is null or points to a NUL-terminated string that outlives the call.
        if unsafe { libc::mount(bpf, path.as_ptr(), bpf, 0, std::ptr::null()) } != 0 {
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

/// Moves the calling thread into a new mount namespace, whose mounts do not propagate to the host.
pub fn enter_private_mount_namespace() -> Result<()> {
    let none = std::ptr::null;
    // SAFETY: every pointer is null or points to a static NUL-terminated string.
    let entered = unsafe {
        libc::unshare(libc::CLONE_NEWNS) == 0
            && libc::mount(none(), c"/".as_ptr(), none(), libc::MS_REC | libc::MS_PRIVATE, none().cast()) == 0
    };
    if entered {
        Ok(())
    } else {
        Err(std::io::Error::last_os_error()).context("cannot create a mount namespace")
    }
}
