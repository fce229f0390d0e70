//! Attachments at XDP and tcx. A `bpf_link` stays attached for as long as a descriptor or a pin refers to it.

use std::io;
use std::os::fd::{AsRawFd as _, BorrowedFd, OwnedFd};
use std::path::Path;

use crate::Hook;
use crate::maps::syscalls::{bpf, open, open_path, read_info};

/// Commands of `bpf(2)` (`include/uapi/linux/bpf.h`).
const LINK_CREATE: libc::c_int = 28;
const LINK_UPDATE: libc::c_int = 29;
const LINK_DETACH: libc::c_int = 34;
/// `BPF_XDP` with `XDP_FLAGS_DRV_MODE`, and `BPF_TCX_INGRESS` with `BPF_F_BEFORE`, which puts the program before all others.
const NATIVE_XDP: (u32, u32) = (37, 4);
const FIRST_ON_TCX: (u32, u32) = (46, 1 << 3);
/// `BPF_LINK_TYPE_XDP`.
const LINK_TYPE_XDP: u32 = 6;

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
    pub(crate) fn create(program: BorrowedFd<'_>, interface: u32, hook: Hook) -> io::Result<Self> {
        let (attach_type, flags) = match hook {
            Hook::Xdp => NATIVE_XDP,
            Hook::Tc => FIRST_ON_TCX,
        };
        open(LINK_CREATE, &mut CreateAttr { program: number(program), interface, attach_type, flags })
            .map(Self)
    }

    /// Opens a pinned link.
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        open_path(path).map(Self)
    }

    /// Replaces the attached program atomically.
    pub(crate) fn replace(&self, program: BorrowedFd<'_>) -> io::Result<()> {
        let program = number(program);
        let link = self.0.as_raw_fd().cast_unsigned();
        bpf(LINK_UPDATE, &mut UpdateAttr { link, program, flags: 0, old_program: 0 })
    }

    /// Detaches the program at once. Closing the last descriptor does that only some time later.
    pub(crate) fn detach(&self) -> io::Result<()> {
        bpf(LINK_DETACH, &mut [self.0.as_raw_fd()])
    }

    /// The descriptor, for pinning.
    pub(crate) const fn fd(&self) -> &OwnedFd {
        &self.0
    }

    /// Returns the kernel's id of the attached program.
    pub(crate) fn program_id(&self) -> Option<u32> {
        let mut info = [0_u32; 6];
        read_info(&self.0, &mut info).ok()?;
        Some(info[2])
    }

    /// Returns the link's hook if it is attached to the interface with this index.
    pub(crate) fn hook_on(&self, interface: u32) -> Option<Hook> {
        let mut info = [0_u32; 6];
        read_info(&self.0, &mut info).ok()?;
        // `struct bpf_link_info`. The interface is 0 if it is gone or the link was detached.
        let [kind, _id, _program, _padding, attached_to, _] = info;
        (attached_to == interface).then_some(if kind == LINK_TYPE_XDP { Hook::Xdp } else { Hook::Tc })
    }
}
