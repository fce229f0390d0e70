//! Sets and reads the socket options that neither the standard library nor `socket2` knows.

use std::io;
use std::os::fd::AsRawFd;

use libc::c_int;

use crate::BpfInstruction;

/// Calls `setsockopt`. `value` must have the C type that the option takes.
pub fn set_option<T: ?Sized>(socket: &impl AsRawFd, level: c_int, name: c_int, value: &T) -> io::Result<()> {
    let (pointer, length) = (std::ptr::from_ref(value).cast(), size_of_val(value) as libc::socklen_t);
    // SAFETY: the pointer and length are those of `value`, which lives through the call and which the kernel only reads.
    let result = unsafe { libc::setsockopt(socket.as_raw_fd(), level, name, pointer, length) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Sets the size of the send buffer. Without `CAP_NET_ADMIN` in the initial user namespace, `net.core.wmem_max` limits it.
pub fn set_send_buffer(socket: &impl AsRawFd, bytes: c_int) -> io::Result<()> {
    set_option(socket, libc::SOL_SOCKET, libc::SO_SNDBUFFORCE, &bytes)
        .or_else(|_| set_option(socket, libc::SOL_SOCKET, libc::SO_SNDBUF, &bytes))
}

/// Sets the size of the receive buffer. Without `CAP_NET_ADMIN` in the initial user namespace, `net.core.rmem_max` limits it.
pub fn set_receive_buffer(socket: &impl AsRawFd, bytes: c_int) -> io::Result<()> {
    set_option(socket, libc::SOL_SOCKET, libc::SO_RCVBUFFORCE, &bytes)
        .or_else(|_| set_option(socket, libc::SOL_SOCKET, libc::SO_RCVBUF, &bytes))
}

/// Atomically replaces the socket's filter.
pub fn attach_filter(socket: &impl AsRawFd, program: &[BpfInstruction]) -> io::Result<()> {
    let mut program: Vec<libc::sock_filter> = program
        .iter()
        .map(|&BpfInstruction { code, jt, jf, k }| libc::sock_filter { code, jt, jf, k })
        .collect();
    let length = u16::try_from(program.len()).map_err(io::Error::other)?;
    let program = libc::sock_fprog { len: length, filter: program.as_mut_ptr() };
    set_option(socket, libc::SOL_SOCKET, libc::SO_ATTACH_FILTER, &program)
}

/// Reads an option whose type is `int`.
pub fn int_option(socket: &impl AsRawFd, level: c_int, name: c_int) -> io::Result<c_int> {
    get_option(socket, level, name, 0)
}

/// Calls `getsockopt`, which overwrites `value`. `T` must consist of integers.
pub(super) fn get_option<T: Copy>(
    socket: &impl AsRawFd,
    level: c_int,
    name: c_int,
    mut value: T,
) -> io::Result<T> {
    let mut length = size_of::<T>() as libc::socklen_t;
    // SAFETY: the pointer and length are those of `value`, for which any bytes are valid.
    let result = unsafe {
        libc::getsockopt(socket.as_raw_fd(), level, name, (&raw mut value).cast(), &raw mut length)
    };
    if result == 0 { Ok(value) } else { Err(io::Error::last_os_error()) }
}
