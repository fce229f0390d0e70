//! The checkpoint: opaque bytes that the daemon stores beside the pinned maps, with the same lifetime.

use std::ffi::CString;
use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use crate::maps::syscalls;
use crate::maps::syscalls::{Map, Plain};

/// The maximum size in bytes. A cluster of [`crate::abi::MAX_MEMBERS`] members needs about half of it.
pub(crate) const CHECKPOINT_BYTES: usize = 65_528;

/// The name of the checkpoint's pin.
pub(crate) const NAME: &str = "NOTE";

#[repr(C)]
#[derive(Clone, Copy, Debug)]
struct Value {
    length: u64,
    bytes: [u8; CHECKPOINT_BYTES],
}

// SAFETY: `Value` is `#[repr(C)]`, consists of an integer and bytes without padding, and is valid for any bit pattern.
unsafe impl Plain for Value {}

/// The map that holds the checkpoint. No BPF program reads it.
#[derive(Debug)]
pub(crate) struct Checkpoint(Map<u32, Value>);

impl Checkpoint {
    /// Opens the checkpoint that is pinned in `directory`, or pins an empty one.
    pub(crate) fn open(directory: &Path) -> io::Result<Self> {
        let path = directory.join(NAME);
        let c_path = CString::new(path.as_os_str().as_bytes())?;
        let fd: OwnedFd = match syscalls::open_pin(&c_path) {
            Ok(fd) => fd,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let fd = syscalls::create_array(size_of::<u32>() as u32, size_of::<Value>() as u32, 1)?;
                syscalls::pin(&fd, &c_path)?;
                fd
            }
            Err(error) => return Err(error),
        };
        tracing::trace!(fd = fd.as_raw_fd(), "checkpoint map opened");
        Ok(Self(Map::from_fd(fd)))
    }

    /// Returns the bytes that were written last.
    pub(crate) fn read(&self) -> io::Result<Vec<u8>> {
        let value = self.0.get_boxed(&0)?.ok_or(io::ErrorKind::NotFound)?;
        let length = usize::try_from(value.length).unwrap_or(CHECKPOINT_BYTES).min(CHECKPOINT_BYTES);
        Ok(value.bytes[..length].to_vec())
    }

    /// Replaces the checkpoint in one system call, so a process that dies leaves either the old or the new one.
    pub(crate) fn write(&self, bytes: &[u8]) -> io::Result<()> {
        if bytes.len() > CHECKPOINT_BYTES {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "the checkpoint is too large"));
        }
        let mut value = Box::new(Value { length: bytes.len() as u64, bytes: [0; CHECKPOINT_BYTES] });
        value.bytes[..bytes.len()].copy_from_slice(bytes);
        self.0.put(&0, &value)
    }
}
