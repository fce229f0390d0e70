//! Sends complete IP packets through the kernel's output path, as the host's own. They pass netfilter.

use std::io::{self, IoSlice};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd};

use socket2::{Domain, MsgHdr, Protocol, SockAddr, Socket, Type};

use crate::set_send_buffer;

/// The size of a send buffer. It holds the bursts of segments that wait in an interface's queue.
const SEND_BUFFER_BYTES: libc::c_int = 32 << 20;

/// Replaces an identification of 0 in IPv4 fragments. The kernel would give each of them a different one (raw(7)).
const NONZERO_IDENTIFICATION: [u8; 2] = [0x80, 0];

/// Raw sockets for the address families that the host supports. Sending never blocks.
#[derive(Debug)]
pub(super) struct OutputPath {
    v4: Option<Socket>,
    v6: Option<Socket>,
}

impl OutputPath {
    /// Opens the sockets in the calling thread's network namespace.
    pub(super) fn open() -> io::Result<Self> {
        let open = |domain| match raw_socket(domain) {
            Err(error) if error.raw_os_error() == Some(libc::EAFNOSUPPORT) => Ok(None),
            opened => opened.map(Some),
        };
        let sender = Self { v4: open(Domain::IPV4)?, v6: open(Domain::IPV6)? };
        for socket in sender.v4.iter().chain(&sender.v6) {
            socket.set_nonblocking(true)?;
            enlarge_send_buffer(socket)?;
        }
        Ok(sender)
    }

    /// Sends a packet, whose source need not be an address of this host. Routing rules see that source.
    ///
    /// Fails with `EMSGSIZE` if the packet exceeds [`Self::path_mtu`] and the kernel has not fragmented it.
    pub(super) fn send(&self, packet: &[u8]) -> io::Result<()> {
        let (source, destination) = addresses(packet)?;
        let socket = if source.is_ipv4() { &self.v4 } else { &self.v6 };
        let socket = socket.as_ref().ok_or_else(|| io::Error::from_raw_os_error(libc::ENETUNREACH))?;
        let is_fragment = source.is_ipv4() && u16::from_be_bytes([packet[6], packet[7]]) & 0x3fff != 0;
        let parts = if is_fragment && packet[4..6] == [0, 0] {
            [&packet[..4], &NONZERO_IDENTIFICATION[..], &packet[6..]]
        } else {
            [packet, &[][..], &[][..]]
        };
        let (parts, control) = (parts.map(IoSlice::new), PacketInfo::new(source));
        let destination = SockAddr::from(SocketAddr::new(destination, 0));
        let message =
            MsgHdr::new().with_addr(&destination).with_buffers(&parts).with_control(control.bytes());
        socket.sendmsg(&message, 0).map(drop)
    }

    /// The MTU of the route that a packet takes in the calling thread's network namespace. Nothing is sent.
    pub(super) fn path_mtu(packet: &[u8]) -> io::Result<u16> {
        let (source, destination) = addresses(packet)?;
        let (domain, level, name) = match source {
            IpAddr::V4(_) => (Domain::IPV4, libc::SOL_IP, libc::IP_MTU),
            IpAddr::V6(_) => (Domain::IPV6, libc::SOL_IPV6, libc::IPV6_MTU),
        };
        let socket = raw_socket(domain)?;
        socket.bind(&SocketAddr::new(source, 0).into())?;
        socket.connect(&SocketAddr::new(destination, 0).into())?;
        let mut mtu: libc::c_int = 0;
        let mut length = size_of_val(&mtu) as libc::socklen_t;
        // SAFETY: the pointer and length are those of `mtu`.
        if unsafe {
            libc::getsockopt(socket.as_raw_fd(), level, name, (&raw mut mtu).cast(), &raw mut length)
        } != 0
        {
            return Err(io::Error::last_os_error());
        }
        Ok(u16::try_from(mtu).unwrap_or(u16::MAX))
    }
}

/// A socket whose packets include their IP header (raw(7)), and may have any source.
fn raw_socket(domain: Domain) -> io::Result<Socket> {
    let socket = Socket::new(domain, Type::RAW, Some(Protocol::from(libc::IPPROTO_RAW)))?;
    // For IPv4, `IP_FREEBIND` would allow the `bind` in `path_mtu`, but not the `connect`.
    if domain == Domain::IPV4 {
        socket.set_ip_transparent_v4(true)?
    } else {
        socket.set_freebind_v6(true)?
    }
    Ok(socket)
}

pub(super) fn enlarge_send_buffer(socket: &impl AsFd) -> io::Result<()> {
    set_send_buffer(&socket.as_fd(), SEND_BUFFER_BYTES)
}

/// The source and destination of an IP packet.
pub(super) fn addresses(packet: &[u8]) -> io::Result<(IpAddr, IpAddr)> {
    fn pair<const N: usize>(bytes: Option<&[u8]>) -> Option<(IpAddr, IpAddr)>
    where
        IpAddr: From<[u8; N]>,
    {
        let (source, rest) = bytes?.split_first_chunk::<N>()?;
        Some(((*source).into(), (*rest.first_chunk::<N>()?).into()))
    }
    let found = match packet.first().map(|first| first >> 4) {
        Some(4) => pair::<4>(packet.get(12..)),
        Some(6) => pair::<16>(packet.get(8..)),
        _ => None,
    };
    found.ok_or_else(|| io::ErrorKind::InvalidInput.into())
}

/// The control message `IP_PKTINFO` or `IPV6_PKTINFO`, which sets the source of the route lookup.
#[repr(C)]
struct PacketInfo {
    header: libc::cmsghdr,
    /// An `in_pktinfo` or an `in6_pktinfo`, and padding.
    data: [u8; 24],
}

impl PacketInfo {
    fn new(source: IpAddr) -> Self {
        // SAFETY: all zeros is a valid `cmsghdr`.
        let mut info = Self { header: unsafe { std::mem::zeroed() }, data: [0; 24] };
        let (level, kind, length) = match source {
            IpAddr::V4(source) => {
                let at = std::mem::offset_of!(libc::in_pktinfo, ipi_spec_dst);
                info.data[at..at + 4].copy_from_slice(&source.octets());
                (libc::SOL_IP, libc::IP_PKTINFO, size_of::<libc::in_pktinfo>())
            }
            IpAddr::V6(source) => {
                info.data[..16].copy_from_slice(&source.octets());
                (libc::SOL_IPV6, libc::IPV6_PKTINFO, size_of::<libc::in6_pktinfo>())
            }
        };
        (info.header.cmsg_level, info.header.cmsg_type) = (level, kind);
        info.header.cmsg_len = (size_of::<libc::cmsghdr>() + length) as _;
        info
    }

    fn bytes(&self) -> &[u8] {
        let length = self.header.cmsg_len as u32 as usize;
        // SAFETY: the structure has no padding, and `length` is at most its size.
        unsafe { std::slice::from_raw_parts(std::ptr::from_ref(self).cast(), length) }
    }
}
