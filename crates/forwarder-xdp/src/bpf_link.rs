//! XDP attachments. A `bpf_link` stays attached for as long as a descriptor or a pin refers to it.

use std::ffi::CString;
use std::io;
use std::mem::offset_of;
use std::os::fd::{AsRawFd as _, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use crate::map_syscalls::{bpf, open, open_pin, pin};

/// Commands of `bpf(2)` (`include/uapi/linux/bpf.h`).
const INFO: libc::c_int = 15;
const LINK_CREATE: libc::c_int = 28;
const LINK_UPDATE: libc::c_int = 29;
const ATTACH_TYPE_XDP: u32 = 37;

/// The XDP mode (`XDP_FLAGS_*_MODE`, include/uapi/linux/if_link.h).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub(crate) enum Mode {
    /// The program runs in the network stack. This works on any interface, and is several times slower.
    Generic = 2,
    /// The program runs in the NIC driver.
    Native = 4,
}

/// The attachment of a program to an interface.
#[derive(Debug)]
pub(crate) struct Link(OwnedFd);

#[repr(C)]
struct CreateAttr {
    program: u32,
    interface: u32,
    attach_type: u32,
    flags: u32,
}

#[repr(C)]
struct UpdateAttr {
    link: u32,
    program: u32,
    flags: u32,
    old_program: u32,
}

#[repr(C)]
struct InfoAttr {
    fd: u32,
    length: u32,
    info: u64,
}

/// `struct bpf_link_info` of an XDP program.
#[repr(C)]
#[derive(Default)]
struct Info {
    kind: u32,
    id: u32,
    program: u32,
    pad: u32,
    /// 0 if the interface is gone or the link was detached.
    interface: u32,
    rest: [u32; 11],
}

const _: () = assert!(offset_of!(Info, interface) == 16);

impl From<Link> for OwnedFd {
    fn from(link: Link) -> Self {
        link.0
    }
}

fn number(fd: BorrowedFd<'_>) -> u32 {
    fd.as_raw_fd().cast_unsigned()
}

impl Link {
    /// Attaches a program to an interface of the calling thread's namespace.
    pub(crate) fn create(program: BorrowedFd<'_>, interface: u32, mode: Mode) -> io::Result<Self> {
        let program = number(program);
        let mut attribute =
            CreateAttr { program, interface, attach_type: ATTACH_TYPE_XDP, flags: mode as u32 };
        open(LINK_CREATE, &mut attribute).map(Self)
    }

    /// Opens a pinned link.
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        open_pin(&CString::new(path.as_os_str().as_bytes())?).map(Self)
    }

    /// Replaces the attached program atomically.
    pub(crate) fn replace(&self, program: BorrowedFd<'_>) -> io::Result<()> {
        let program = number(program);
        let link = self.0.as_raw_fd().cast_unsigned();
        bpf(LINK_UPDATE, &mut UpdateAttr { link, program, flags: 0, old_program: 0 })
    }

    /// Pins the link, so that it outlives the process.
    pub(crate) fn pin(&self, path: &Path) -> io::Result<()> {
        pin(&self.0, &CString::new(path.as_os_str().as_bytes())?)
    }

    /// Returns the interface's index, or `None` if the interface is gone or the program was detached.
    pub(crate) fn interface(&self) -> io::Result<Option<u32>> {
        let mut info = Info::default();
        let fd = self.0.as_raw_fd().cast_unsigned();
        let length = size_of::<Info>() as u32;
        bpf(INFO, &mut InfoAttr { fd, length, info: (&raw mut info) as usize as u64 })?;
        Ok((info.interface != 0).then_some(info.interface))
    }
}
