//! A real interface for a forwarder under test, with a packet socket at the other end of its veth pair.
//!
//! ```text
//!  host: eth0, 10.0.0.1, OUR_MAC ═════ veth ═════ eth0: the rest of the network, as one packet socket
//!   forwarder's frames ─► ROUTER_MAC      kernel's packets to clients ─► CLIENTS_MAC      what the kernel forwards ─► KERNEL_MAC
//! ```
//!
//! The host has `ip_forward = 1` and a route to the VIPs. If the kernel handles a packet as well as the forwarder, a
//! second copy comes out and is counted.

use std::io::{self, ErrorKind, Write as _};
use std::net::IpAddr;
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use phalanx_forwarder::Counters;
use phalanx_lab::netns::Netns;
use phalanx_linux::{Address, Mac, NextHop, Route, Veth};
use phalanx_testkit::conformance::Emitted;
use phalanx_testkit::conformance::frames::{OUR_MAC, ROUTER_MAC};
use socket2::{Domain, Protocol, SockAddr, Socket, Type};

/// The next hop of the host's routes to clients.
pub const CLIENTS_MAC: [u8; 6] = [2, 0, 0, 0, 0, 3];
/// The next hop of the host's default routes, which also cover the VIPs.
pub const KERNEL_MAC: [u8; 6] = [2, 0, 0, 0, 0, 4];
/// The name of the interface at both ends of the veth pair.
pub const INTERFACE: &str = "eth0";

/// The largest frame that a packet socket can receive, which is one merged by GRO or GSO.
const FRAME_BYTES: usize = 66 << 10;
/// How long an exchange waits for the expected frames. It is generous because the machine may be busy.
const TIMEOUT: Duration = Duration::from_secs(5);
/// How long an exchange waits for frames to be counted. The forwarder never counts those that its filter leaves to the
/// kernel.
const UNCOUNTED_WAIT: Duration = Duration::from_millis(150);
/// An exchange ends once the interface has been idle for this long. A duplicate frame arrives right after the original.
const IDLE_WAIT: Duration = Duration::from_millis(5);

/// A veth pair between the forwarder's namespace and the test's packet socket.
#[derive(Debug)]
pub struct Wire {
    host: Netns,
    far: Netns,
    index: u32,
    socket: Socket,
    by_kernel: AtomicU64,
}

impl Wire {
    /// Creates the namespaces and the veth pair. Needs root.
    ///
    /// # Panics
    /// If the setup fails.
    pub fn new() -> Self {
        let host = Netns::new("host").expect("these tests need root");
        let far = Netns::new("far").expect("a namespace");
        for netns in [&host, &far] {
            netns
                .sysctl(&[
                    ("net/ipv6/conf/default/accept_dad", "0"),
                    ("net/ipv6/conf/default/accept_ra", "0"),
                    ("net/ipv4/conf/all/rp_filter", "0"),
                    ("net/ipv4/conf/default/rp_filter", "0"),
                    ("net/ipv4/conf/all/send_redirects", "0"),
                    ("net/ipv4/conf/default/send_redirects", "0"),
                    ("net/ipv4/conf/all/forwarding", "1"),
                    ("net/ipv4/conf/default/forwarding", "1"),
                    ("net/ipv6/conf/all/forwarding", "1"),
                ])
                .expect("sysctl");
        }
        let mut netlink = host.netlink().expect("netlink");
        let veth = Veth {
            name: INTERFACE,
            peer: INTERFACE,
            peer_netns: Some(far.as_fd()),
            mtu: Some(9000),
            mac: Some(Mac(OUR_MAC)),
            peer_mac: Some(Mac(ROUTER_MAC)),
        };
        netlink.create_veth(&veth).expect("veth");
        let index = netlink.link(INTERFACE).expect("eth0").index;
        let mut far_netlink = far.netlink().expect("netlink");
        let far_index = far_netlink.link(INTERFACE).expect("eth0").index;
        netlink.set_up(index).expect("up");
        far_netlink.set_up(far_index).expect("up");
        for (address, prefix) in [("10.0.0.1", 24), ("fd00::1", 64)] {
            netlink.add_address(&Address { index, address: ip(address), prefix }).expect("address");
        }
        for (gateway, mac) in [
            ("10.0.0.253", CLIENTS_MAC),
            ("fd00::fd", CLIENTS_MAC),
            ("10.0.0.254", KERNEL_MAC),
            ("fd00::fe", KERNEL_MAC),
        ] {
            netlink.set_neighbour(index, ip(gateway), Mac(mac)).expect("neighbour");
        }
        for (destination, prefix, gateway) in [
            ("10.9.0.0", 16, "10.0.0.253"),
            ("2001:db8:9::", 48, "fd00::fd"),
            ("0.0.0.0", 0, "10.0.0.254"),
            ("::", 0, "fd00::fe"),
        ] {
            let hop = NextHop::via(index, ip(gateway));
            netlink.add_route(&Route::new(ip(destination), prefix, vec![hop])).expect("route");
        }
        let socket = far.enter(|| packet_socket(far_index)).expect("enter").expect("a packet socket");
        Self { host, far, index, socket, by_kernel: AtomicU64::new(0) }
    }

    /// The forwarder's namespace.
    pub fn host(&self) -> &Netns {
        &self.host
    }

    /// The namespace at the other end of the veth pair.
    pub fn far(&self) -> &Netns {
        &self.far
    }

    /// The index of the forwarder's interface.
    pub fn index(&self) -> u32 {
        self.index
    }

    /// The number of frames that the host's kernel has forwarded so far.
    pub fn by_kernel(&self) -> u64 {
        self.by_kernel.load(Ordering::Relaxed)
    }

    /// Sends a frame to the forwarder's interface.
    ///
    /// # Panics
    /// If the frame cannot be sent whole.
    pub fn send(&self, frame: &[u8]) {
        let sent =
            (&self.socket).write(frame).unwrap_or_else(|error| panic!("{} bytes: {error}", frame.len()));
        assert_eq!(sent, frame.len());
    }

    /// Sends frames to the forwarder and collects its output. Waits for `expected` frames, and for `count` to grow by
    /// the number of frames sent. The wait for `count` is shorter, because the forwarder may never see some frames.
    pub fn exchange(&self, frames: &[Vec<u8>], expected: usize, count: &dyn Fn() -> u64) -> Vec<Emitted> {
        let before = count();
        for frame in frames {
            self.send(frame);
        }
        let start = Instant::now();
        let mut emitted = Vec::new();
        while start.elapsed() < TIMEOUT {
            self.receive(&mut emitted);
            let counted = count() - before >= frames.len() as u64;
            if emitted.len() >= expected && (counted || start.elapsed() >= UNCOUNTED_WAIT) {
                break;
            }
        }
        while self.receive(&mut emitted) {}
        emitted
    }

    /// Receives frames until the interface is idle. Returns true if there were any.
    fn receive(&self, emitted: &mut Vec<Emitted>) -> bool {
        let mut buffer = vec![0; FRAME_BYTES];
        let mut any = false;
        loop {
            let frame = match receive_one(&self.socket, &mut buffer) {
                Ok(frame) => frame,
                Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
                    return any;
                }
                Err(error) => panic!("the packet socket: {error}"),
            };
            any = true;
            match frame.first_chunk() {
                Some(&ROUTER_MAC) => emitted.push(Emitted::Frame(frame)),
                Some(&CLIENTS_MAC) => emitted.push(Emitted::ToClient(frame[14..].to_vec())),
                Some(&KERNEL_MAC) if !is_from_host(&frame) => {
                    self.by_kernel.fetch_add(1, Ordering::Relaxed);
                }
                // Ignore the host's own traffic, such as neighbour discovery.
                _ => {}
            }
        }
    }
}

impl Default for Wire {
    fn default() -> Self {
        Self::new()
    }
}

/// Whether the host made the frame itself, as it does when a member probes its gateway.
fn is_from_host(frame: &[u8]) -> bool {
    match frame[12..] {
        [0x08, 0x06, ..] => true,
        [0x08, 0x00, ..] => frame.get(26..30) == Some(&[10, 0, 0, 1]),
        _ => false,
    }
}

/// Returns the number of packets that a forwarder has processed.
pub fn seen(counters: &Counters) -> u64 {
    counters.outcomes.iter().sum()
}

/// Parses an IP address.
///
/// # Panics
/// If `text` is not an IP address.
pub fn ip(text: &str) -> IpAddr {
    text.parse().expect("an address")
}

/// A packet socket on one interface of the calling thread's namespace.
fn packet_socket(interface: u32) -> io::Result<Socket> {
    let protocol = (libc::ETH_P_ALL as u16).to_be();
    let socket = Socket::new(Domain::PACKET, Type::RAW, Some(Protocol::from(i32::from(protocol))))?;
    // SAFETY: the storage fits any socket address. The closure writes a whole `sockaddr_ll` and sets its length.
    let ((), address) = unsafe {
        SockAddr::try_init(|storage, length| {
            let mut address: libc::sockaddr_ll = std::mem::zeroed();
            address.sll_family = libc::AF_PACKET as u16;
            address.sll_protocol = protocol;
            address.sll_ifindex = interface.cast_signed();
            storage.cast::<libc::sockaddr_ll>().write(address);
            *length = size_of::<libc::sockaddr_ll>() as libc::socklen_t;
            Ok(())
        })
    }?;
    socket.bind(&address)?;
    let on: libc::c_int = 1;
    // SAFETY: the pointer and length are those of `on`.
    let result = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::SOL_PACKET,
            libc::PACKET_AUXDATA,
            (&raw const on).cast(),
            size_of_val(&on) as libc::socklen_t,
        )
    };
    if result < 0 {
        return Err(io::Error::last_os_error());
    }
    socket.set_recv_buffer_size(8 << 20)?;
    socket.set_read_timeout(Some(IDLE_WAIT))?;
    Ok(socket)
}

/// Receives one frame and reinserts its VLAN tag. The kernel strips the tag, and reports it separately to sockets that
/// have `PACKET_AUXDATA` set (packet(7)).
///
/// # Errors
/// Returns the error of `recvmsg`, which is `WouldBlock` if the socket's timeout expires.
pub fn receive_one(socket: &Socket, buffer: &mut [u8]) -> io::Result<Vec<u8>> {
    let mut part = libc::iovec { iov_base: buffer.as_mut_ptr().cast(), iov_len: buffer.len() };
    // Aligned as control messages must be.
    let mut control = [0_u64; 16];
    // SAFETY: all-zero is a valid `msghdr`.
    let mut message: libc::msghdr = unsafe { std::mem::zeroed() };
    message.msg_iov = &raw mut part;
    message.msg_iovlen = 1;
    message.msg_control = control.as_mut_ptr().cast();
    message.msg_controllen = size_of_val(&control) as _;
    // SAFETY: the message points to the buffer and to the control bytes, with their lengths.
    let length = unsafe { libc::recvmsg(socket.as_raw_fd(), &raw mut message, 0) };
    let Ok(length) = usize::try_from(length) else { return Err(io::Error::last_os_error()) };
    let mut frame = buffer[..length].to_vec();
    // SAFETY: `recvmsg` has filled the control buffer and set its length.
    let first = unsafe { libc::CMSG_FIRSTHDR(&raw const message) };
    // SAFETY: not null, so it is a header within the control bytes.
    if !first.is_null() && unsafe { (*first).cmsg_type } == libc::PACKET_AUXDATA {
        // SAFETY: a `PACKET_AUXDATA` control message contains a `tpacket_auxdata`.
        let auxdata = unsafe { libc::CMSG_DATA(first).cast::<libc::tpacket_auxdata>().read_unaligned() };
        if auxdata.tp_status & libc::TP_STATUS_VLAN_VALID != 0 {
            let tag = [auxdata.tp_vlan_tpid.to_be_bytes(), auxdata.tp_vlan_tci.to_be_bytes()].concat();
            frame.splice(12..12, tag);
        }
    }
    Ok(frame)
}
