//! A small decapsulator for backends and test hosts whose kernel lacks `ipip` or `fou`.
//!
//! It receives IP in IP (RFC 2003, RFC 2473, RFC 4213) and IP in UDP (GUE version 1, which has no header of its own:
//! draft-ietf-intarea-gue-09 §3.2). It injects the inner packets into the kernel through a TUN device, or through a
//! veth pair where TUN is unavailable, as in a user namespace. The host needs the VIP on loopback
//! (docs/set-up/backends.md).
//!
//! It does not copy the ECN field of the outer header (RFC 6040), and does no reassembly beyond the kernel's.

use std::io::{self, Read as _};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd as _, AsRawFd as _};

use anyhow::{Context as _, Result};
use phalanx_host::DeliveryDevice;
use phalanx_netlink::{Mac, Netlink, Tun, Veth, capture_ipv4};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::retry_on_intr;
use socket2::{Domain, Protocol, Socket, Type};

use crate::output::print_error;

/// IP protocol numbers: IPv4 and IPv6 as payload.
const IPPROTO_IPIP: i32 = 4;
const IPPROTO_IPV6: i32 = 41;
/// Slightly more than the largest IP packet.
const PACKET_BYTES: usize = 66 * 1024;
/// The most packets that are read from one socket before the next gets its turn, so that none starves.
const BURST: usize = 64;
/// Room for a burst of thousands of connections that all send at once.
const RECEIVE_BUFFER_BYTES: usize = 8 << 20;

/// The arguments of `phalanx decap`.
#[derive(Clone, Debug, clap::Args)]
pub struct DecapArgs {
    /// Name of the device to create for the decapsulated packets, at most 14 bytes.
    #[arg(long, value_name = "NAME", default_value = "phx-decap")]
    pub device: String,
    /// Type of the device. A TUN device is removed when this process exits; a veth pair persists, and needs no
    /// /dev/net/tun.
    #[arg(long, value_enum, default_value_t)]
    pub kind: DeviceKind,
    /// UDP port for packets sent with method "gue".
    #[arg(long, value_name = "PORT", default_value_t = 6080)]
    pub gue_port: u16,
}

/// The type of device through which inner packets enter the kernel.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum DeviceKind {
    /// A TUN device if possible, otherwise a veth pair.
    #[default]
    Auto,
    /// A TUN device.
    Tun,
    /// A veth pair.
    Veth,
}

/// Decapsulates packets until the process is terminated.
pub fn run(args: &DecapArgs) -> Result<()> {
    let mut sources = Vec::new();
    for protocol in [IPPROTO_IPIP, IPPROTO_IPV6] {
        for (domain, header) in [(Domain::IPV4, Header::V4), (Domain::IPV6, Header::None)] {
            let socket =
                Socket::new(domain, Type::RAW, Some(Protocol::from(protocol))).with_context(|| {
                    format!(
                        "cannot open a raw socket for IP protocol {protocol}: run as root or with CAP_NET_RAW"
                    )
                })?;
            sources.push(Source::new(socket, header)?);
        }
    }
    let any = [
        SocketAddr::from((Ipv4Addr::UNSPECIFIED, args.gue_port)),
        SocketAddr::from((Ipv6Addr::UNSPECIFIED, args.gue_port)),
    ];
    for address in any {
        let socket = Socket::new(Domain::for_address(address), Type::DGRAM, None)?;
        if address.is_ipv6() {
            socket.set_only_v6(true)?;
            accept_zero_checksum(&socket).context("cannot enable zero UDP checksums for IPv6")?;
        }
        socket.bind(&address.into()).with_context(|| {
            format!("cannot bind UDP port {} (is a kernel FOU listener using it?)", args.gue_port)
        })?;
        sources.push(Source::new(socket, Header::None)?);
    }
    let mut sink = Sink::open(args)?;
    let output = match &sink {
        Sink::Tun(tun) => tun.as_fd().try_clone_to_owned()?,
        Sink::Veth { address, .. } => capture_ipv4(address.sll_ifindex.cast_unsigned())?,
    };
    let device = DeliveryDevice::start(&args.device, output)?;
    if let Some(problem) = device.ipv6_problem() {
        print_error(&format!("phalanx decap: warning: {problem}"));
    }
    pump(&sources, &mut sink)
}

/// Lets an IPv6 UDP socket receive datagrams with a zero checksum. Tunnels send these (RFC 6935 §5), because the inner
/// packet has its own.
fn accept_zero_checksum(socket: &Socket) -> io::Result<()> {
    /// The socket option's number is from include/uapi/linux/udp.h.
    const UDP_NO_CHECK6_RX: libc::c_int = 102;
    let on: libc::c_int = 1;
    // SAFETY: the pointer and length are those of `on`.
    let result = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::SOL_UDP,
            UDP_NO_CHECK6_RX,
            (&raw const on).cast(),
            size_of_val(&on) as libc::socklen_t,
        )
    };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// The header that precedes the inner packet in the data read from a socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Header {
    /// A received packet starts with the outer IPv4 header (raw(7)).
    V4,
    /// Raw IPv6 sockets and UDP sockets strip the outer headers.
    None,
}

struct Source {
    socket: Socket,
    header: Header,
}

impl Source {
    fn new(socket: Socket, header: Header) -> Result<Self> {
        socket.set_nonblocking(true)?;
        // The kernel caps the size at the system's limit.
        socket.set_recv_buffer_size(RECEIVE_BUFFER_BYTES)?;
        Ok(Self { socket, header })
    }
}

fn pump(sources: &[Source], sink: &mut Sink) -> Result<()> {
    let mut polls: Vec<_> = sources.iter().map(|source| PollFd::new(&source.socket, PollFlags::IN)).collect();
    let mut packet = vec![0; PACKET_BYTES];
    loop {
        retry_on_intr(|| poll(&mut polls, None)).context("cannot wait for packets")?;
        for (source, poll) in sources.iter().zip(&polls) {
            if poll.revents().is_empty() {
                continue;
            }
            for _ in 0..BURST {
                let length = match (&source.socket).read(&mut packet) {
                    Ok(length) => length,
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                    // Raw and UDP sockets also report ICMP errors for packets that they sent, but these sockets send
                    // none.
                    Err(_) => continue,
                };
                if let Some(inner) = inner(source.header, &packet[..length]) {
                    // If the kernel rejects the packet or the device is down, the packet is lost, as on any link.
                    let _ = sink.deliver(inner);
                }
            }
        }
    }
}

/// Returns the inner packet if its version is 4 or 6 and it is long enough for that IP header.
fn inner(header: Header, packet: &[u8]) -> Option<&[u8]> {
    let inner = match header {
        Header::None => packet,
        Header::V4 => {
            let words = usize::from(packet.first()? & 0x0f);
            packet.get(words.checked_mul(4).filter(|length| *length >= 20)?..)?
        }
    };
    let minimum = match inner.first()? >> 4 {
        4 => 20,
        6 => 40,
        _ => return None,
    };
    (inner.len() >= minimum).then_some(inner)
}

/// The device that injects inner packets into the kernel.
enum Sink {
    Tun(Tun),
    /// Sends packets into one end of a veth pair, so that the kernel receives them on the other.
    Veth {
        socket: Socket,
        address: libc::sockaddr_ll,
    },
}

impl Sink {
    fn open(args: &DecapArgs) -> Result<Self> {
        let mut netlink = Netlink::open()?;
        Ok(match args.kind {
            DeviceKind::Tun => Self::Tun(Tun::open(&args.device)?),
            DeviceKind::Veth => Self::open_veth(&mut netlink, &args.device)?,
            DeviceKind::Auto => match Tun::open(&args.device) {
                Ok(tun) => Self::Tun(tun),
                Err(reason) => Self::open_veth(&mut netlink, &args.device)
                    .with_context(|| format!("neither TUN ({reason:#}) nor veth can be used"))?,
            },
        })
    }

    fn open_veth(netlink: &mut Netlink, name: &str) -> Result<Self> {
        let feeder = format!("{name}0");
        // Reuse a pair that an earlier run left behind.
        match netlink.create_veth(&Veth {
            name,
            peer: &feeder,
            peer_netns: None,
            mtu: Some(VETH_MTU),
            mac: Some(VETH_MAC),
            peer_mac: None,
        }) {
            Err(error) if !error.is_exists() => return Err(error.into()),
            Ok(()) | Err(_) => {}
        }
        let mac = netlink.link(name)?.mac.context("the veth has no MAC address")?;
        let feeder = netlink.link(&feeder)?;
        netlink.set_up(feeder.index)?;
        // With protocol 0 the socket only sends, and receives nothing.
        let socket = Socket::new(Domain::PACKET, Type::DGRAM, None)?;
        // SAFETY: `sockaddr_ll` is plain old data, and all zeroes is a valid value.
        let mut address: libc::sockaddr_ll = unsafe { std::mem::zeroed() };
        address.sll_family = libc::AF_PACKET as u16;
        address.sll_ifindex = feeder.index.cast_signed();
        address.sll_halen = 6;
        address.sll_addr[..6].copy_from_slice(&mac.0);
        Ok(Self::Veth { socket, address })
    }

    fn deliver(&mut self, inner: &[u8]) -> io::Result<()> {
        match self {
            Self::Tun(tun) => tun.send(inner),
            Self::Veth { socket, address } => {
                let version = inner.first().map_or(0, |first| first >> 4);
                let protocol = if version == 6 { libc::ETH_P_IPV6 } else { libc::ETH_P_IP };
                address.sll_protocol = (protocol as u16).to_be();
                // SAFETY: packet and address are live, and their lengths are those given.
                let sent = unsafe {
                    libc::sendto(
                        socket.as_raw_fd(),
                        inner.as_ptr().cast(),
                        inner.len(),
                        libc::MSG_DONTWAIT,
                        std::ptr::from_ref(address).cast(),
                        size_of::<libc::sockaddr_ll>() as libc::socklen_t,
                    )
                };
                if sent < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
            }
        }
    }
}

/// The largest MTU of a veth device, in bytes, so that every decapsulated packet fits.
const VETH_MTU: u32 = 65_535;

/// The address of the receiving end of a veth pair. udev would replace a random one after this process has read it.
const VETH_MAC: Mac = Mac(*b"\x02PHLX\x01");

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outer_header_of_any_length_is_stripped() {
        for words in [5u8, 6, 15] {
            let mut packet = vec![0x40 | words];
            packet.resize(usize::from(words) * 4, 0);
            packet.push(0x45);
            packet.resize(packet.len() + 19, 7);
            let inner = inner(Header::V4, &packet).unwrap();
            assert_eq!((inner.len(), inner[0], inner[19]), (20, 0x45, 7));
        }
    }

    #[test]
    fn malformed_packets_are_dropped() {
        let mut v6 = vec![0x60];
        v6.resize(40, 0);
        assert!(inner(Header::None, &v6).is_some());
        // Invalid inputs: one byte too short, an unknown version, empty, and outer headers with a wrong length.
        assert!(inner(Header::None, &v6[..39]).is_none());
        v6[0] = 0x50;
        assert!(inner(Header::None, &v6).is_none());
        assert!(inner(Header::None, &[]).is_none());
        assert!(inner(Header::V4, &[]).is_none());
        assert!(inner(Header::V4, &[0x44; 40]).is_none());
        assert!(inner(Header::V4, &[0x4f; 59]).is_none());
    }
}
