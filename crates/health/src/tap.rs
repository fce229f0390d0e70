//! Captures the backends' replies to health checks, on any interface.
//!
//! A packet socket receives them before the kernel's routing does. Routing would drop them if the VIP is a local
//! address (`ip_handle_martian_source` in net/ipv4/route.c), or if the reverse path filter expects them on another
//! interface.

use std::io;
use std::sync::Arc;

use phalanx_linux::classic_bpf::{
    JEQ, JGE, JSET, JUMP, LD_B_ABS, LD_B_IND, LD_H_ABS, LD_H_IND, LDX_MSH, RET, instruction,
};
use phalanx_linux::{Framing, PacketSocket, attach_filter, set_receive_buffer};
use tokio::io::unix::AsyncFd;

use super::FIRST_PORT;
use super::ports::Ports;

/// The capture size. A reply cannot exceed a connection's receive buffer, even after the NIC has merged segments.
const PACKET_BYTES: usize = 16 << 10;

/// The receive buffer, in bytes. The default holds fewer replies than a few batches of checks bring, and after a stall
/// many batches start at once. The kernel allocates only what is queued.
const RECEIVE_BUFFER: libc::c_int = 8 << 20;

const TCP: u32 = phalanx_flow::key::TCP as u32;
const UDP: u32 = phalanx_flow::key::UDP as u32;
const ICMP: u32 = phalanx_flow::key::ICMP as u32;
const ICMPV6: u32 = phalanx_flow::key::ICMPV6 as u32;

/// Opens one packet socket for IPv4 and one for IPv6.
pub(super) fn open() -> io::Result<Vec<PacketSocket>> {
    let [v4, v6] = filters();
    Ok(vec![listen(libc::ETH_P_IP, &v4)?, listen(libc::ETH_P_IPV6, &v6)?])
}

/// A classic BPF instruction: the opcode, the jump offsets if true and if false, and the operand.
type Instruction = (u16, u8, u8, u32);

/// The IPv4 and IPv6 filters. They accept unfragmented TCP and UDP packets addressed to a health check port, and ICMP
/// messages that quote a datagram from one. A quoted request has no IP options or extension headers.
fn filters() -> [Vec<Instruction>; 2] {
    let ours = u32::from(FIRST_PORT);
    let end = [(JGE, 0, 1, ours), (RET, 0, 0, PACKET_BYTES as u32), (RET, 0, 0, 0)];
    let mut v4 = vec![
        (LD_H_ABS, 0, 0, 6),
        (JSET, 12, 0, 0x3fff),
        (LDX_MSH, 0, 0, 0),
        (LD_B_ABS, 0, 0, 9),
        (JEQ, 6, 0, UDP),
        (JEQ, 5, 0, TCP),
        (JEQ, 0, 7, ICMP),
        (LD_B_IND, 0, 0, 8 + 9),
        (JEQ, 0, 5, UDP),
        (LD_H_IND, 0, 0, 8 + 20),
        (JUMP, 0, 0, 1),
        (LD_H_IND, 0, 0, 2),
    ];
    let mut v6 = vec![
        (LD_B_ABS, 0, 0, 6),
        (JEQ, 6, 0, UDP),
        (JEQ, 5, 0, TCP),
        (JEQ, 0, 7, ICMPV6),
        (LD_B_ABS, 0, 0, 40 + 8 + 6),
        (JEQ, 0, 5, UDP),
        (LD_H_ABS, 0, 0, 40 + 8 + 40),
        (JUMP, 0, 0, 1),
        (LD_H_ABS, 0, 0, 40 + 2),
    ];
    v4.extend(end);
    v6.extend(end);
    [v4, v6]
}

fn listen(protocol: i32, filter: &[Instruction]) -> io::Result<PacketSocket> {
    let filter: Vec<_> = filter.iter().map(|&(code, jt, jf, k)| instruction(code, jt, jf, k)).collect();
    let socket = PacketSocket::open_nonblocking(Framing::Payload)?;
    attach_filter(&socket, &filter)?;
    set_receive_buffer(&socket, RECEIVE_BUFFER)?;
    socket.bind(PacketSocket::ALL_INTERFACES, protocol as u16)?;
    Ok(socket)
}

/// Delivers each captured packet to its connection. Cancel-safe: a packet is delivered as soon as it is read.
pub(super) async fn receive_replies(socket: AsyncFd<PacketSocket>, ports: Arc<Ports>) {
    let mut buffer = vec![0; PACKET_BYTES];
    loop {
        let mut ready = match socket.readable().await {
            Ok(ready) => ready,
            Err(error) => {
                tracing::error!(%error, "cannot receive health check replies");
                return;
            }
        };
        // Ignore errors: the socket reports one each time an interface goes down.
        if let Ok(Ok((_, packet))) = ready.try_io(|socket| socket.get_ref().receive(&mut buffer)) {
            ports.deliver(packet);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_failed_comparison_jumps_to_reject() {
        for filter in filters() {
            let refuses = filter.len() - 1;
            for (at, &(code, jt, jf, operand)) in filter.iter().enumerate() {
                let missed = if code == JSET { jt } else { jf };
                // The comparisons with UDP and TCP are followed by another.
                if matches!(code, JEQ | JGE | JSET)
                    && !(code == JEQ && jt > 0 && [UDP, TCP].contains(&operand))
                {
                    assert_eq!(at + 1 + usize::from(missed), refuses);
                }
            }
        }
    }
}
