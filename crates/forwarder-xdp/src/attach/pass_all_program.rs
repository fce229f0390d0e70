//! An XDP program that passes every packet, for the peer of a veth.

use std::io;
use std::os::fd::{AsFd as _, OwnedFd};

use crate::Hook;
use crate::attach::bpf_link::Link;
use crate::maps::syscalls::open as bpf;

/// The `bpf(2)` command and program type (`include/uapi/linux/bpf.h`).
const PROG_LOAD: libc::c_int = 5;
const PROG_TYPE_XDP: u32 = 6;

/// `r0 = XDP_PASS; exit`.
static PASS: [u64; 2] = [0x0000_0002_0000_00b7, 0x0000_0000_0000_0095];

#[repr(C)]
#[derive(Default)]
struct ProgramAttr {
    kind: u32,
    instructions: u32,
    code: u64,
    license: u64,
    log: [u64; 5],
}

/// Attaches a program that passes every packet to an interface of the calling thread's namespace, until the descriptor
/// is closed.
///
/// A veth receives its peer's `XDP_TX` frames only if it has a program itself (`veth_xdp_flush` in
/// `drivers/net/veth.c`).
pub fn attach_pass(interface: u32) -> io::Result<OwnedFd> {
    let mut program = ProgramAttr {
        kind: PROG_TYPE_XDP,
        instructions: PASS.len() as u32,
        code: PASS.as_ptr() as usize as u64,
        license: c"GPL".as_ptr() as usize as u64,
        ..ProgramAttr::default()
    };
    let program = bpf(PROG_LOAD, &mut program)?;
    Link::create(program.as_fd(), interface, Hook::Xdp).map(OwnedFd::from)
}
