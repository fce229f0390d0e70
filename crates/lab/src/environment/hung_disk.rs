//! Makes a member's disk hang, without a file system of its own.

use std::fs::{self, File};
use std::io::ErrorKind;

use anyhow::{Context as _, Result};
use rustix::fs::{CWD, FileType, Mode, mknodat};

use crate::member::Member;

/// Creates or removes a FIFO at the path of the temporary file through which the member saves its events. Opening a FIFO
/// blocks until it has a reader, as any call does on a hung disk.
pub(crate) fn set_disk_hung(member: &Member, is_hung: bool) -> Result<()> {
    let events = member.state_dir().join("events");
    let draft = events.with_extension("new");
    if is_hung {
        mknodat(CWD, &draft, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0).context("cannot create a FIFO")?;
        // The member writes a file again when one of its two copies is missing. If it has just started, both are.
        return match fs::remove_file(events) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            removed => removed.context("cannot remove the member's events"),
        };
    }
    // The member deletes its temporary file after a failed write, so rename the FIFO before opening it.
    let fifo = events.with_extension("fifo");
    fs::rename(draft, &fifo).context("cannot rename the FIFO")?;
    let _reader = File::options().read(true).write(true).open(&fifo).context("cannot open the FIFO")?;
    Ok(fs::remove_file(fifo)?)
}
