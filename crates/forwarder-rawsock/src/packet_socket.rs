//! The system calls of packet sockets (packet(7)).

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;

use libc::{c_int, c_void, socklen_t};
use phalanx_linux::BpfInstruction;
use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with};
use rustix::time::Timespec;

/// `SIOCGSTAMPNS_OLD` of include/uapi/asm-generic/sockios.h.
const GET_TIMESTAMP: u16 = 0x8907;

/// Opens an unbound packet socket, which receives nothing yet.
pub(crate) fn open() -> io::Result<OwnedFd> {
    Ok(socket_with(AddressFamily::PACKET, SocketType::RAW, SocketFlags::CLOEXEC, None)?)
}

/// Binds a packet socket to an interface. With protocol 0 it receives nothing.
pub(crate) fn bind(socket: &OwnedFd, interface: u32, protocol: u16) -> io::Result<()> {
    // SAFETY: all-zero is a valid `sockaddr_ll`.
    let mut address: libc::sockaddr_ll = unsafe { std::mem::zeroed() };
    address.sll_family = libc::AF_PACKET as u16;
    address.sll_protocol = protocol.to_be();
    address.sll_ifindex = interface.cast_signed();
    // SAFETY: the pointer and length are those of `address`.
    let result = unsafe {
        libc::bind(socket.as_raw_fd(), (&raw const address).cast(), size_of_val(&address) as socklen_t)
    };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// The address that a packet socket is bound to. `None` once its interface has been removed, even if it was recreated.
fn address_of(socket: &OwnedFd) -> Option<libc::sockaddr_ll> {
    // SAFETY: all-zero is a valid `sockaddr_ll`.
    let mut address: libc::sockaddr_ll = unsafe { std::mem::zeroed() };
    let mut length = size_of_val(&address) as socklen_t;
    // SAFETY: the pointer and length are those of `address`.
    let result = unsafe { libc::getsockname(socket.as_raw_fd(), (&raw mut address).cast(), &raw mut length) };
    (result == 0 && address.sll_ifindex > 0).then_some(address)
}

/// The interface that a packet socket is bound to.
pub(crate) fn interface_of(socket: &OwnedFd) -> Option<u32> {
    address_of(socket).map(|address| address.sll_ifindex.cast_unsigned())
}

/// Whether the frames of the interface that a packet socket is bound to start with an Ethernet header.
pub(crate) fn is_ethernet(socket: &OwnedFd) -> bool {
    address_of(socket)
        .is_some_and(|address| matches!(address.sll_hatype, libc::ARPHRD_ETHER | libc::ARPHRD_LOOPBACK))
}

/// Sets a `SOL_PACKET` option.
pub(crate) fn set_option<T>(socket: &OwnedFd, name: c_int, value: &T) -> io::Result<()> {
    phalanx_linux::set_option(socket, libc::SOL_PACKET, name, value)
}

/// Reads a `SOL_PACKET` option.
fn get_option<T: Copy>(socket: &OwnedFd, name: c_int, mut value: T) -> io::Result<T> {
    let mut length = size_of::<T>() as socklen_t;
    // SAFETY: the pointer and length are those of `value`, a plain C structure.
    let result = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::SOL_PACKET,
            name,
            (&raw mut value).cast::<c_void>(),
            &raw mut length,
        )
    };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(value) }
}

/// Atomically replaces the socket's filter.
pub(crate) fn attach_filter(socket: &OwnedFd, program: &[BpfInstruction]) -> io::Result<()> {
    let mut program: Vec<libc::sock_filter> =
        program.iter().map(|i| libc::sock_filter { code: i.code, jt: i.jt, jf: i.jf, k: i.k }).collect();
    let length = u16::try_from(program.len()).map_err(io::Error::other)?;
    let program = libc::sock_fprog { len: length, filter: program.as_mut_ptr() };
    phalanx_linux::set_option(socket, libc::SOL_SOCKET, libc::SO_ATTACH_FILTER, &program).map_err(|error| {
        if error.kind() != io::ErrorKind::OutOfMemory {
            return error;
        }
        io::Error::new(
            error.kind(),
            format!("not enough socket memory for the filter; raise net.core.optmem_max: {error}"),
        )
    })
}

/// Joins the sockets of one interface into a fanout group, which delivers each flow to one of them.
pub(crate) fn fan_out(sockets: &[Arc<OwnedFd>]) -> io::Result<()> {
    let [first, others @ ..] = sockets else { return Ok(()) };
    if others.is_empty() {
        return Ok(());
    }
    let flags = libc::PACKET_FANOUT_HASH | libc::PACKET_FANOUT_FLAG_IGNORE_OUTGOING;
    // The kernel chooses an unused group ID.
    set_option(first, libc::PACKET_FANOUT, &((flags | libc::PACKET_FANOUT_FLAG_UNIQUEID) << 16))?;
    let group = get_option(first, libc::PACKET_FANOUT, 0_u32)? & 0xffff;
    for socket in others {
        set_option(socket, libc::PACKET_FANOUT, &(flags << 16 | group))?;
    }
    Ok(())
}

/// The number of frames that the kernel has dropped since the last call.
pub(crate) fn take_drops(socket: &OwnedFd) -> u64 {
    let statistics = libc::tpacket_stats { tp_packets: 0, tp_drops: 0 };
    get_option(socket, libc::PACKET_STATISTICS, statistics).map_or(0, |statistics| statistics.tp_drops.into())
}

/// The time of day at which the frame arrived that was last read from the queue. The kernel records such times from the
/// first call on.
pub(crate) fn last_arrival(socket: &OwnedFd) -> Option<Timespec> {
    // SAFETY: all-zero is a valid `timespec`.
    let mut arrival: libc::timespec = unsafe { std::mem::zeroed() };
    // SAFETY: this request writes one `timespec`.
    if unsafe { libc::ioctl(socket.as_raw_fd(), GET_TIMESTAMP.into(), &raw mut arrival) } < 0 {
        return None;
    }
    Some(Timespec { tv_sec: arrival.tv_sec, tv_nsec: arrival.tv_nsec })
}
