//! Queries and switches the offloads of interfaces in the calling thread's network namespace, through ethtool.

use std::io;
use std::os::fd::AsRawFd as _;

use socket2::{Domain, Socket, Type};

use crate::{Netlink, NetworkLink, nics};

/// Commands of include/uapi/linux/ethtool.h: the first two query, the third sets flags, and the others switch on (1) or
/// off (0).
const GET_FLAGS: u32 = 0x25;
const GET_SEND_CHECKSUMS: u32 = 0x16;
const SET_FLAGS: u32 = 0x26;
const SET_RECEIVE_CHECKSUMS: u32 = 0x15;
const SET_SEND_CHECKSUMS: u32 = 0x17;
const SET_TSO: u32 = 0x1f;
const SET_GSO: u32 = 0x24;
const SET_GRO: u32 = 0x2c;

/// `ETH_FLAG_LRO`, in the reply to [`GET_FLAGS`].
const LRO: u32 = 1 << 15;

/// `struct ethtool_value`.
#[repr(C)]
struct Value {
    command: u32,
    data: u32,
}

/// Whether an interface has transmit checksum offload on; false if it cannot be queried.
pub fn has_checksum_offload(interface: &str) -> bool {
    ethtool(interface, GET_SEND_CHECKSUMS, 0).is_ok_and(|is_on| is_on != 0)
}

/// Whether an interface reports large receive offload (LRO) as on; false if it cannot be queried.
///
/// Only the flag of a NIC means anything: a bond reports LRO even if none of its ports supports it.
pub fn has_lro(interface: &str) -> bool {
    ethtool(interface, GET_FLAGS, 0).is_ok_and(|flags| flags & LRO != 0)
}

/// A NIC on which LRO could not be turned off.
#[derive(Debug, thiserror::Error)]
#[error(
    "interfaces: cannot turn large receive offload (LRO) off on {name}: {source}; \
     try `ethtool -K {name} lro off`, or turn it off in the hypervisor"
)]
pub struct LroError {
    name: String,
    source: io::Error,
}

/// Turns LRO off on the NICs from which `interface` receives, and returns all those NICs.
///
/// LRO does not record how it merged packets, so they cannot be segmented again as those of GRO can. The kernel turns it off
/// for the same reason when a host becomes a router (`dev_disable_lro` in net/core/dev.c).
pub fn switch_lro_off_below(
    netlink: &mut Netlink,
    interface: &NetworkLink,
) -> Result<Vec<NetworkLink>, LroError> {
    let links = netlink.stack_candidates(interface).unwrap_or_else(|_| vec![interface.clone()]);
    let nics = nics(&links, interface.index);
    for nic in nics.iter().filter(|nic| has_lro(&nic.name)) {
        match switch_lro_off(&nic.name) {
            Ok(()) => tracing::info!(interface = nic.name, "large receive offload (LRO) turned off"),
            // The NIC has been removed since it was listed.
            Err(error) if error.raw_os_error() == Some(libc::ENODEV) => {}
            Err(source) => return Err(LroError { name: nic.name.clone(), source }),
        }
    }
    Ok(nics.into_iter().cloned().collect())
}

/// Switches LRO off, and keeps the interface's other offloads.
fn switch_lro_off(interface: &str) -> io::Result<()> {
    let flags = ethtool(interface, GET_FLAGS, 0)?;
    ethtool(interface, SET_FLAGS, flags & !LRO)?;
    // The request succeeds even if the driver then fails to apply it (`__ethtool_set_flags` in net/ethtool/ioctl.c).
    if has_lro(interface) { Err(io::Error::other("the driver keeps it on")) } else { Ok(()) }
}

/// Switches GRO on. A veth without an XDP program needs that to accept XDP frames from its peer (`veth_xdp_xmit`).
pub fn merge_received(interface: &str) -> io::Result<()> {
    switch(interface, &[SET_GRO], true)
}

/// Switches TSO, GSO, GRO and checksum offload off.
pub fn switch_offloads_off(interface: &str) -> io::Result<()> {
    // Segmentation goes first, because the kernel refuses it without checksum offload.
    switch(interface, &[SET_TSO, SET_GSO, SET_GRO, SET_SEND_CHECKSUMS, SET_RECEIVE_CHECKSUMS], false)
}

/// Prepares one end of a veth pair for native XDP. It switches segmentation and transmit checksum offload off, so that
/// a program on the other end sees packets as they would arrive from a wire.
pub fn prepare_xdp_peer(interface: &str) -> io::Result<()> {
    switch(interface, &[SET_TSO, SET_GSO, SET_SEND_CHECKSUMS], false)
}

fn switch(interface: &str, commands: &[u32], on: bool) -> io::Result<()> {
    commands.iter().try_for_each(|command| match ethtool(interface, *command, on.into()) {
        // Not every NIC driver supports every offload.
        Err(error) if error.raw_os_error() == Some(libc::EOPNOTSUPP) => Ok(()),
        other => other.map(drop),
    })
}

/// Runs an ethtool command and returns the resulting value.
fn ethtool(interface: &str, command: u32, data: u32) -> io::Result<u32> {
    let socket = Socket::new(Domain::IPV4, Type::DGRAM, None)?;
    let mut value = Value { command, data };
    // SAFETY: all-zero is a valid `ifreq`.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    // The last byte stays zero, because the name must be NUL-terminated.
    let room = request.ifr_name.len() - 1;
    for (place, byte) in request.ifr_name[..room].iter_mut().zip(interface.bytes()) {
        *place = libc::c_char::from_ne_bytes([byte]);
    }
    request.ifr_ifru.ifru_data = (&raw mut value).cast();
    // SAFETY: `request` points to `value`, which has the size that these commands read and write, and both outlive the
    // call.
    if unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCETHTOOL as _, &raw mut request) } != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(value.data)
}
