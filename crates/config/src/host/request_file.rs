//! Reads the file that a health check's `send_file` names.

use std::fs::File;
use std::io::{self, Read as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;

use rustix::fs::OFlags;

use crate::Exchange;

/// A request file as it was found.
pub struct RequestFile {
    /// The content. That of a file which is too long for a request is cut after one byte more.
    pub bytes: Vec<u8>,
    /// True if every local user may read the file.
    pub is_public: bool,
}

pub(crate) fn read(path: &Path) -> io::Result<RequestFile> {
    // Opening a FIFO would otherwise block a reload.
    let file = File::options().read(true).custom_flags(OFlags::NONBLOCK.bits().cast_signed()).open(path)?;
    let metadata = file.metadata()?;
    if !metadata.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    let mut bytes = Vec::new();
    file.take(Exchange::MAX_REQUEST as u64 + 1).read_to_end(&mut bytes)?;
    Ok(RequestFile { bytes, is_public: metadata.mode() & 0o004 != 0 })
}
