//! Captures the IP packets of one interface.

use std::io;
use std::os::fd::OwnedFd;

use crate::classic_bpf::{
    JEQ, JSET, JUMP, LD_B_ABS, LD_B_IND, LD_H_ABS, LD_W_ABS, LDX_IMM, LDX_MSH, PACKET_TYPE, RET, instruction,
};
use crate::{Framing, PacketSocket, attach_filter, set_receive_buffer};

/// Opens a non-blocking socket from which each read returns one IPv4 packet that `interface` has received.
pub fn capture_ipv4(interface: u32) -> io::Result<OwnedFd> {
    /// Room for a burst of a few thousand packets.
    const BUFFER_BYTES: libc::c_int = 4 << 20;
    let socket = PacketSocket::open_nonblocking(Framing::Payload)?;
    set_receive_buffer(&socket, BUFFER_BYTES)?;
    socket.bind(interface, libc::ETH_P_IP as u16)?;
    Ok(socket.into())
}

/// Opens a non-blocking socket from which each read returns one TCP reset that this host sends through `interface`,
/// from its IP header on. While it is open, the kernel clones every packet of the interface.
pub fn capture_sent_resets(interface: u32) -> io::Result<OwnedFd> {
    /// An ancillary load of include/uapi/linux/filter.h.
    const ETHERTYPE: u32 = (libc::SKF_AD_OFF + libc::SKF_AD_PROTOCOL).cast_unsigned();
    const TCP: u32 = libc::IPPROTO_TCP as u32;
    /// Room for the resets of a server that exits with thousands of connections.
    const BUFFER_BYTES: libc::c_int = 4 << 20;
    let socket = PacketSocket::open_nonblocking(Framing::Payload)?;
    set_receive_buffer(&socket, BUFFER_BYTES)?;
    attach_filter(
        &socket,
        &[
            instruction(LD_W_ABS, 0, 0, PACKET_TYPE),
            instruction(JEQ, 0, 15, libc::PACKET_OUTGOING.into()),
            instruction(LD_W_ABS, 0, 0, ETHERTYPE),
            instruction(JEQ, 0, 4, libc::ETH_P_IPV6 as u32),
            // IPv6 without extension headers.
            instruction(LDX_IMM, 0, 0, 40),
            instruction(LD_B_ABS, 0, 0, 6),
            instruction(JEQ, 0, 10, TCP),
            instruction(JUMP, 0, 0, 6),
            // IPv4, unless it is a later fragment.
            instruction(JEQ, 0, 8, libc::ETH_P_IP as u32),
            instruction(LD_H_ABS, 0, 0, 6),
            instruction(JSET, 6, 0, 0x1fff),
            instruction(LDX_MSH, 0, 0, 0),
            instruction(LD_B_ABS, 0, 0, 9),
            instruction(JEQ, 0, 3, TCP),
            // The flag RST.
            instruction(LD_B_IND, 0, 0, 13),
            instruction(JSET, 0, 1, 0x04),
            instruction(RET, 0, 0, u32::MAX),
            instruction(RET, 0, 0, 0),
        ],
    )?;
    // Only a socket for all ethertypes receives outgoing packets.
    socket.bind(interface, libc::ETH_P_ALL as u16)?;
    Ok(socket.into())
}
