//! Sets the order in which the kernel closes the files of a process that has died.
//!
//! The kernel closes them one at a time, and some take tens of milliseconds. A file that is in flight on a Unix socket stays
//! open until that socket is closed, and then waits for the next round (`task_work_run` in kernel/task_work.c).

use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;

use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};

/// Keeps a file open until this value is dropped. If the process dies, the kernel closes that file after its ordinary ones.
#[derive(Debug)]
pub struct LateClose(UnixStream);

impl LateClose {
    /// Postpones the closing of `file` by one round.
    pub fn new(file: impl AsFd) -> io::Result<Self> {
        let (sender, receiver) = UnixStream::pair()?;
        let files = [file.as_fd()];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        control.push(SendAncillaryMessage::ScmRights(&files));
        sendmsg(&sender, &[IoSlice::new(&[0])], &mut control, SendFlags::empty())?;
        Ok(Self(receiver))
    }

    /// Postpones the closing by another round.
    pub(crate) fn later(self) -> io::Result<Self> {
        Self::new(self.0)
    }
}
