//! Makes a member's disk hang, without a file system of its own.

use std::fs::{self, File};

use anyhow::{Context as _, Result};
use rustix::fs::{CWD, FileType, Mode, mknodat};

use crate::member::Member;

/// Replaces the log of the member's events by a FIFO, or removes that. Opening a FIFO blocks until it has a reader, as any
/// call does on a hung disk.
pub(crate) fn set_disk_hung(member: &Member, is_hung: bool) -> Result<()> {
    let log = member.state_dir().join("events.log");
    if is_hung {
        let fifo = log.with_extension("fifo");
        mknodat(CWD, &fifo, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0).context("cannot create a FIFO")?;
        fs::rename(fifo, log)?;
        // A reload is an event, so the member writes.
        return member.reload();
    }
    let _reader = File::options().read(true).write(true).open(&log).context("cannot open the FIFO")?;
    Ok(fs::remove_file(log)?)
}
