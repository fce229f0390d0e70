//! Captures the backends' replies to health checks, on any interface.
//!
//! A packet socket receives them before the kernel's routing does. Routing would drop them if the VIP is a local
//! address (`ip_handle_martian_source` in net/ipv4/route.c), or if the reverse path filter expects them on another
//! interface.

use std::io;
use std::sync::Arc;

use phalanx_linux::classic_bpf::{
    JEQ, JGE, JSET, JUMP, LD_B_ABS, LD_B_IND, LD_H_ABS, LD_H_IND, LDX_MSH, RET,
};
use socket2::{Domain, SockAddr, SockFilter, Socket, Type};
use tokio::io::unix::AsyncFd;

use super::FIRST_PORT;
use super::ports::Ports;

/// The capture size. A reply cannot exceed a connection's receive buffer, even after the NIC has merged segments.
const PACKET_BYTES: usize = 16 << 10;

/// The receive buffer, in bytes. The default holds fewer replies than a few batches of checks bring, and after a stall
/// many batches start at once. The kernel allocates only what is queued.
const RECEIVE_BUFFER: usize = 8 << 20;

const TCP: u32 = phalanx_flow::key::TCP as u32;
const UDP: u32 = phalanx_flow::key::UDP as u32;
const ICMP: u32 = phalanx_flow::key::ICMP as u32;
const ICMPV6: u32 = phalanx_flow::key::ICMPV6 as u32;

/// Opens one packet socket for IPv4 and one for IPv6.
pub(super) fn open() -> io::Result<Vec<Socket>> {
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

fn listen(protocol: i32, filter: &[Instruction]) -> io::Result<Socket> {
    let filter: Vec<SockFilter> =
        filter.iter().map(|&(code, jt, jf, k)| SockFilter::new(code, jt, jf, k)).collect();
    // With protocol 0 the socket receives nothing until it is bound. `SOCK_DGRAM` makes the kernel strip the link
    // header.
    let socket = Socket::new(Domain::PACKET, Type::DGRAM, None)?;
    socket.attach_filter(&filter)?;
    socket.set_nonblocking(true)?;
    // Only a process with CAP_NET_ADMIN in the initial user namespace may exceed `net.core.rmem_max`.
    if rustix::net::sockopt::set_socket_recv_buffer_size_force(&socket, RECEIVE_BUFFER).is_err() {
        socket.set_recv_buffer_size(RECEIVE_BUFFER)?;
    }
    // SAFETY: the storage is zeroed, which is a valid `sockaddr_ll`, and the closure sets the family and the matching
    // length.
    let ((), address) = unsafe {
        SockAddr::try_init(|storage, length| {
            let address = storage.cast::<libc::sockaddr_ll>();
            (*address).sll_family = libc::AF_PACKET as libc::sa_family_t;
            // The interface index stays 0, which means all interfaces, including those added later.
            (*address).sll_protocol = (protocol as u16).to_be();
            *length = size_of::<libc::sockaddr_ll>() as libc::socklen_t;
            Ok(())
        })?
    };
    socket.bind(&address)?;
    Ok(socket)
}

/// Delivers each captured packet to its connection. Cancel-safe: a packet is delivered as soon as it is read.
pub(super) async fn receive_replies(socket: AsyncFd<Socket>, ports: Arc<Ports>) {
    let mut packet = vec![0; PACKET_BYTES];
    loop {
        let mut ready = match socket.readable().await {
            Ok(ready) => ready,
            Err(error) => {
                tracing::error!(%error, "cannot receive health check replies");
                return;
            }
        };
        // Ignore errors: the socket reports one each time an interface goes down.
        if let Ok(Ok(length)) = ready.try_io(|socket| io::Read::read(&mut socket.get_ref(), &mut packet)) {
            ports.deliver(packet.get(..length).unwrap_or_default());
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
