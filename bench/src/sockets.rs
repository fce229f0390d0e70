//! The generator's packet sockets (packet(7)): one sends batches of frames, and one captures into a ring.

use std::io;
use std::os::fd::AsRawFd as _;
use std::ptr;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use socket2::{Domain, Socket, Type};

use super::cpu;
use super::frames::MAX_FRAME;

/// Room for the kernel's header and an encapsulated frame.
const SLOT_BYTES: usize = 256;
/// Enough for what a member's own receive ring may release at once after a pause.
const SLOTS: usize = 32_768;
const BLOCK_BYTES: usize = 1 << 16;

/// Sends frames on any interface of the namespace in which it was opened.
#[derive(Debug)]
pub(super) struct Sender {
    socket: Socket,
    queue: Vec<Queued>,
}

#[derive(Debug)]
struct Queued {
    frame: [u8; MAX_FRAME],
    length: usize,
    to: libc::sockaddr_ll,
}

impl Sender {
    pub(super) fn open() -> io::Result<Self> {
        Ok(Self { socket: Socket::new(Domain::PACKET, Type::RAW, None)?, queue: Vec::new() })
    }

    /// Queues the frame that `write` builds. `write` returns the frame's length.
    pub(super) fn push(&mut self, interface: u32, write: impl FnOnce(&mut [u8; MAX_FRAME]) -> usize) {
        let mut frame = [0; MAX_FRAME];
        let length = write(&mut frame);
        self.queue.push(Queued { frame, length, to: link_address(interface, libc::ETH_P_IP) });
    }

    /// Sends the queued frames, and returns the CPU time of the system calls. On a veth that includes the receivers'
    /// softirq work, up to the sink or to a process that must be woken.
    pub(super) fn flush(&mut self) -> io::Result<Duration> {
        if self.queue.is_empty() {
            return Ok(Duration::ZERO);
        }
        let buffer = |queued: &mut Queued| {
            (libc::iovec { iov_base: queued.frame.as_mut_ptr().cast(), iov_len: queued.length }, queued.to)
        };
        let mut buffers: Vec<_> = self.queue.iter_mut().map(buffer).collect();
        let message = |(buffer, to): &mut (libc::iovec, libc::sockaddr_ll)| {
            // SAFETY: all-zero is a valid `mmsghdr`.
            let mut message: libc::mmsghdr = unsafe { std::mem::zeroed() };
            message.msg_hdr.msg_name = ptr::from_mut(to).cast();
            message.msg_hdr.msg_namelen = size_of::<libc::sockaddr_ll>() as u32;
            message.msg_hdr.msg_iov = buffer;
            message.msg_hdr.msg_iovlen = 1;
            message
        };
        let mut messages: Vec<_> = buffers.iter_mut().map(message).collect();
        let mut rest = &mut messages[..];
        let before = cpu::of_this_thread();
        while !rest.is_empty() {
            // SAFETY: the messages point into `buffers` and `self.queue`, which do not change during the call.
            let sent =
                unsafe { libc::sendmmsg(self.socket.as_raw_fd(), rest.as_mut_ptr(), rest.len() as u32, 0) };
            let done = match usize::try_from(sent).map_err(|_| io::Error::last_os_error()) {
                Ok(sent) => sent,
                // The link has dropped the frame, which therefore counts as lost.
                Err(error) if error.raw_os_error() == Some(libc::ENOBUFS) => 1,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => 0,
                Err(error) => return Err(error),
            };
            rest = &mut rest[done..];
        }
        let spent = cpu::of_this_thread() - before;
        self.queue.clear();
        Ok(spent)
    }
}

/// Captures an interface's frames in a `TPACKET_V2` ring, from which they are read without system calls.
#[derive(Debug)]
pub(super) struct Capture {
    ring: *mut u8,
    next: usize,
    _socket: Socket,
}

// SAFETY: only this value refers to the mapping, which is not tied to a thread.
unsafe impl Send for Capture {}

impl Capture {
    pub(super) fn open(interface: u32) -> io::Result<Self> {
        let socket = Socket::new(Domain::PACKET, Type::RAW, None)?;
        set_option(&socket, libc::PACKET_VERSION, &(libc::tpacket_versions::TPACKET_V2 as libc::c_int))?;
        let request = libc::tpacket_req {
            tp_block_size: BLOCK_BYTES as u32,
            tp_block_nr: (SLOTS * SLOT_BYTES / BLOCK_BYTES) as u32,
            tp_frame_size: SLOT_BYTES as u32,
            tp_frame_nr: SLOTS as u32,
        };
        set_option(&socket, libc::PACKET_RX_RING, &request)?;
        let (fd, address) = (socket.as_raw_fd(), link_address(interface, libc::ETH_P_ALL));
        // SAFETY: `address` has the given size and outlives the call.
        if unsafe { libc::bind(fd, (&raw const address).cast(), size_of_val(&address) as u32) } != 0 {
            return Err(io::Error::last_os_error());
        }
        let access = libc::PROT_READ | libc::PROT_WRITE;
        // SAFETY: this creates a new mapping, at an address that the kernel chooses.
        let ring =
            unsafe { libc::mmap(ptr::null_mut(), SLOTS * SLOT_BYTES, access, libc::MAP_SHARED, fd, 0) };
        if ring == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        Ok(Self { ring: ring.cast(), next: 0, _socket: socket })
    }

    /// Passes each captured frame to `handle`.
    pub(super) fn drain(&mut self, mut handle: impl FnMut(&[u8])) {
        loop {
            // SAFETY: each slot lies in the mapping, is aligned, and starts with a `tpacket2_hdr` whose first field is
            // the status. While that has `TP_STATUS_USER`, the kernel does not touch the slot, and the header locates a
            // frame within it.
            unsafe {
                let slot = self.ring.add(self.next * SLOT_BYTES);
                let status = AtomicU32::from_ptr(slot.cast());
                if status.load(Ordering::Acquire) & libc::TP_STATUS_USER == 0 {
                    return;
                }
                let header = slot.cast::<libc::tpacket2_hdr>().read();
                handle(std::slice::from_raw_parts(
                    slot.add(header.tp_mac.into()),
                    header.tp_snaplen as usize,
                ));
                status.store(libc::TP_STATUS_KERNEL, Ordering::Release);
            }
            self.next = (self.next + 1) % SLOTS;
        }
    }
}

impl Drop for Capture {
    fn drop(&mut self) {
        // SAFETY: this is the mapping that `open` created, and nothing borrows from it any more.
        unsafe { libc::munmap(self.ring.cast(), SLOTS * SLOT_BYTES) };
    }
}

const fn link_address(interface: u32, protocol: libc::c_int) -> libc::sockaddr_ll {
    libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as u16,
        sll_protocol: (protocol as u16).to_be(),
        sll_ifindex: interface.cast_signed(),
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 0,
        sll_addr: [0; 8],
    }
}

fn set_option<T>(socket: &Socket, name: libc::c_int, value: &T) -> io::Result<()> {
    let (value, size) = (ptr::from_ref(value).cast(), size_of::<T>() as u32);
    // SAFETY: `value` has the given size and outlives the call.
    match unsafe { libc::setsockopt(socket.as_raw_fd(), libc::SOL_PACKET, name, value, size) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}
