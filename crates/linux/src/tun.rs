//! A TUN device, whose packets this process reads and writes.

use std::fs::{File, OpenOptions};
use std::io::{self, Read as _, Write as _};
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd};
use std::os::unix::fs::OpenOptionsExt as _;

use crate::{Error, Result};

/// `TUNSETIFF` and its flags, include/uapi/linux/if_tun.h.
const TUNSETIFF: u64 = 0x4004_54ca;
const IFF_TUN: i16 = 0x0001;
const IFF_NO_PI: i16 = 0x1000;
const IFF_VNET_HDR: i16 = 0x4000;

/// A TUN device, which carries packets without link headers. The kernel removes it and all routes through it when this
/// value is dropped or the process exits for any reason.
#[derive(Debug)]
pub struct Tun {
    file: File,
    name: String,
}

fn open_clone_device() -> io::Result<File> {
    OpenOptions::new()
        .read(true)
        .write(true)
        .custom_flags(libc::O_CLOEXEC | libc::O_NONBLOCK)
        .open("/dev/net/tun")
}

impl Tun {
    /// Creates the device, which is down. `name` is at most 15 bytes long, and the kernel replaces `%d` in it with the
    /// first free number.
    pub fn open(name: &str) -> Result<Self> {
        Self::open_with(name, 0)
    }

    /// Like [`Self::open`], but a `struct virtio_net_hdr` precedes each packet in both directions. It lets the process
    /// inject several TCP segments as one packet.
    pub fn open_with_vnet_headers(name: &str) -> Result<Self> {
        Self::open_with(name, IFF_VNET_HDR)
    }

    /// Checks that this process can open `/dev/net/tun`, without creating a device.
    pub fn check_access() -> io::Result<()> {
        open_clone_device().map(drop)
    }

    fn open_with(name: &str, flags: i16) -> Result<Self> {
        let file = open_clone_device().map_err(Error::Tun)?;
        // SAFETY: `ifreq` is plain data, for which all zeros are valid.
        let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
        for (to, from) in request.ifr_name.iter_mut().zip(name.bytes().take(libc::IFNAMSIZ - 1)) {
            *to = libc::c_char::from_ne_bytes([from]);
        }
        request.ifr_ifru.ifru_flags = IFF_TUN | IFF_NO_PI | flags;
        // SAFETY: TUNSETIFF reads and writes one ifreq, which is live and borrowed for the call.
        if unsafe { libc::ioctl(file.as_raw_fd(), TUNSETIFF as _, &raw mut request) } != 0 {
            return Err(Error::Tun(io::Error::last_os_error()));
        }
        let bytes = request.ifr_name.iter().flat_map(|byte| byte.to_ne_bytes()).take_while(|byte| *byte != 0);
        let name = String::from_utf8_lossy(&bytes.collect::<Vec<u8>>()).into_owned();
        Ok(Self { file, name })
    }

    /// The device's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Injects a packet, which the kernel treats as received on the device.
    pub fn send(&self, packet: &[u8]) -> io::Result<()> {
        (&self.file).write(packet).map(drop)
    }

    /// Reads the next packet that the kernel has sent through the device, and returns its length. Does not block.
    pub fn receive(&self, buffer: &mut [u8]) -> io::Result<usize> {
        (&self.file).read(buffer)
    }
}

impl AsFd for Tun {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}
