//! Receives ARP (RFC 826) and neighbour discovery (RFC 4861) packets, even for addresses that this host does not have.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::{AsFd as _, BorrowedFd};
use std::time::Duration;

use crate::classic_bpf::{JEQ, LD_B_ABS, LD_W_ABS, PACKET_TYPE, RET, instruction};
use crate::rtnetlink::change_monitor::Waker;
use crate::sockets::multicast_groups::Groups;
use crate::{BpfInstruction, Family, Framing, Mac, PacketSocket, attach_filter};

/// A filter's return values: accept the whole packet, or reject it.
const ACCEPT: u32 = u32::MAX;
const REJECT: u32 = 0;
/// The longest filter. Filters are charged to `net.core.optmem_max`, by default 20,480 bytes before Linux 6.8, at up to 16 bytes for each
/// instruction; while one replaces another, both are.
const MAX_INSTRUCTIONS: usize = 300;

/// The offsets of the sender's and the target's IPv4 address in an ARP packet (RFC 826).
const ARP_SENDER: u32 = 14;
const ARP_TARGET: u32 = 24;
/// The offset of the first byte after an ARP packet, where a frame has its padding.
const ARP_TRAILER: u32 = 28;
/// Offsets and values in an IPv6 packet without extension headers: the next header, the ICMPv6 type, and the last word
/// of the target address (RFC 4861 §4.3, §4.4).
const NEXT_HEADER: u32 = 6;
const ICMPV6: u32 = 58;
const KIND: u32 = 40;
const SOLICITATION: u32 = 135;
const ADVERTISEMENT: u32 = 136;
const TARGET_END: u32 = 60;

/// Receives ARP packets, neighbour solicitations and neighbour advertisements for selected addresses, on all
/// interfaces.
///
/// The kernel still receives these packets too. Frames for other hosts or other VLANs are ignored.
#[derive(Debug)]
pub struct DiscoverySocket {
    arp: PacketSocket,
    ipv6: PacketSocket,
    groups: Groups,
    waker: Waker,
}

/// The metadata of a received packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiscoveryPacket {
    /// `V4`: an ARP packet; `V6`: an IPv6 packet with a neighbour solicitation or advertisement.
    pub family: Family,
    /// The index of the ingress interface.
    pub index: u32,
    /// The frame's source MAC address.
    pub from: Mac,
    /// The frame was sent to this host alone, not by broadcast or multicast.
    pub is_unicast: bool,
    /// The packet's length in the buffer.
    pub length: usize,
}

impl DiscoverySocket {
    /// Opens the socket in the calling thread's network namespace. It receives nothing until [`Self::select`] is
    /// called.
    pub fn open() -> io::Result<Self> {
        Ok(Self {
            arp: packet_socket(libc::ETH_P_ARP)?,
            ipv6: packet_socket(libc::ETH_P_IPV6)?,
            groups: Groups::default(),
            waker: Waker::new()?,
        })
    }

    /// A handle that interrupts [`Self::wait`] from another thread.
    pub fn waker(&self) -> Waker {
        self.waker.clone()
    }

    /// Replaces the set of addresses whose packets the socket receives. It also receives every ARP packet that is
    /// followed by the bytes `trailer`.
    pub fn select(&self, addresses: &BTreeSet<IpAddr>, trailer: [u8; 4]) -> io::Result<()> {
        attach_filter(&self.arp, &for_this_host(arp_program(addresses, trailer)))?;
        attach_filter(&self.ipv6, &for_this_host(ipv6_program(addresses)))
    }

    /// Joins the solicited-node group (RFC 4291 §2.7.1) of each address on the interface with that index, and leaves all others. NICs
    /// then accept the solicitations, and switches with MLD snooping forward them here.
    ///
    /// Call it in the socket's network namespace. After an error, the next call retries the groups that are missing.
    pub fn set_groups(&mut self, addresses: impl IntoIterator<Item = (u32, Ipv6Addr)>) -> io::Result<()> {
        self.groups
            .set(&addresses.into_iter().map(|(index, address)| (index, solicited_node(address))).collect())
    }

    /// Waits until there is a packet or a wake-up, or one of `others` is readable, at most for `timeout`.
    pub fn wait(&self, others: &[BorrowedFd<'_>], timeout: Duration) -> io::Result<()> {
        self.waker.wait(&[&[self.arp.as_fd(), self.ipv6.as_fd()], others].concat(), timeout).map(drop)
    }

    /// The next packet, without waiting; `None` if there is none.
    pub fn receive(&self, buffer: &mut [u8]) -> Option<DiscoveryPacket> {
        receive(&self.arp, Family::V4, buffer).or_else(|| receive(&self.ipv6, Family::V6, buffer))
    }
}

/// The solicited-node multicast address of `address` (RFC 4291 §2.7.1).
fn solicited_node(address: Ipv6Addr) -> Ipv6Addr {
    let [.., a, b, c] = address.octets();
    Ipv6Addr::from([0xff, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0xff, a, b, c])
}

/// A packet socket for one protocol, with a filter that rejects everything.
fn packet_socket(protocol: libc::c_int) -> io::Result<PacketSocket> {
    // Bind the protocol only after the filter is attached, so that no packet arrives unfiltered.
    let socket = PacketSocket::open_nonblocking(Framing::Payload)?;
    attach_filter(&socket, &[instruction(RET, 0, 0, REJECT)])?;
    socket.bind(PacketSocket::ALL_INTERFACES, protocol as u16)?;
    Ok(socket)
}

fn receive(socket: &PacketSocket, family: Family, buffer: &mut [u8]) -> Option<DiscoveryPacket> {
    let (from, packet) = socket.receive(buffer).ok()?;
    Some(DiscoveryPacket {
        family,
        index: from.interface(),
        from: from.mac(),
        is_unicast: from.is_unicast(),
        length: packet.len(),
    })
}

type Program = Vec<BpfInstruction>;

/// Appends instructions that accept a packet whose word at `offset` is one of `words`, and otherwise fall through.
fn accept_any_of(program: &mut Program, offset: u32, words: &[u32]) {
    program.push(instruction(LD_W_ABS, 0, 0, offset));
    for word in words {
        program.extend([instruction(JEQ, 0, 1, *word), instruction(RET, 0, 0, ACCEPT)]);
    }
}

/// Makes a filter reject frames of the type `PACKET_OTHERHOST`. The kernel gives that type to a frame whose VLAN has no
/// interface here, and delivers it untagged on the parent (`__netif_receive_skb_core` in net/core/dev.c).
fn for_this_host(program: Program) -> Program {
    let check = [
        instruction(LD_W_ABS, 0, 0, PACKET_TYPE),
        instruction(JEQ, 0, 1, libc::PACKET_OTHERHOST.into()),
        instruction(RET, 0, 0, REJECT),
    ];
    check.into_iter().chain(program).collect()
}

/// A filter that accepts ARP packets whose sender or target is one of the addresses, or that `trailer` follows.
fn arp_program(addresses: &BTreeSet<IpAddr>, trailer: [u8; 4]) -> Program {
    let words: Vec<u32> = addresses.iter().filter_map(|address| Some(u32::from(v4(*address)?))).collect();
    let mut program = Program::new();
    for offset in [ARP_TARGET, ARP_SENDER] {
        accept_any_of(&mut program, offset, &words);
    }
    // This comes last, because a load beyond the end of a packet rejects it.
    accept_any_of(&mut program, ARP_TRAILER, &[u32::from_be_bytes(trailer)]);
    finish_program(program, addresses.is_empty(), &[])
}

/// A filter that accepts neighbour solicitations and advertisements whose target has the same last 32 bits as one of
/// the addresses.
fn ipv6_program(addresses: &BTreeSet<IpAddr>) -> Program {
    let ends: BTreeSet<u32> =
        addresses.iter().filter_map(|address| Some(v6(*address)?.to_bits() as u32)).collect();
    let ends: Vec<u32> = ends.into_iter().collect();
    let is_discovery = [
        instruction(LD_B_ABS, 0, 0, NEXT_HEADER),
        instruction(JEQ, 0, 3, ICMPV6),
        instruction(LD_B_ABS, 0, 0, KIND),
        instruction(JEQ, 2, 0, SOLICITATION),
        instruction(JEQ, 1, 0, ADVERTISEMENT),
        instruction(RET, 0, 0, REJECT),
    ];
    let mut program = is_discovery.to_vec();
    accept_any_of(&mut program, TARGET_END, &ends);
    finish_program(program, ends.is_empty(), &is_discovery)
}

/// Appends the final verdict. A program that would be too long is replaced by one that accepts every packet that passes
/// `fallback`, and the reader filters instead.
fn finish_program(mut program: Program, is_empty: bool, fallback: &[BpfInstruction]) -> Program {
    let mut last = REJECT;
    if is_empty {
        program.clear();
    } else if program.len() >= MAX_INSTRUCTIONS {
        program = fallback.to_vec();
        last = ACCEPT;
    }
    program.push(instruction(RET, 0, 0, last));
    program
}

const fn v4(address: IpAddr) -> Option<Ipv4Addr> {
    if let IpAddr::V4(address) = address { Some(address) } else { None }
}

const fn v6(address: IpAddr) -> Option<Ipv6Addr> {
    if let IpAddr::V6(address) = address { Some(address) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Interprets a filter as the kernel would, and returns whether it accepts the packet.
    fn run(program: &Program, packet: &[u8]) -> bool {
        let (mut at, mut loaded) = (0, 0);
        loop {
            let BpfInstruction { code, jt, jf, k } = program[at];
            at += 1;
            let bytes = |length: usize| packet.get(k as usize..k as usize + length);
            match code {
                LD_B_ABS => loaded = bytes(1).map_or(0, |bytes| u32::from(bytes[0])),
                LD_W_ABS => {
                    let Some(word) = bytes(4) else { return false };
                    loaded = u32::from_be_bytes(word.try_into().unwrap());
                }
                JEQ => at += usize::from(if loaded == k { jt } else { jf }),
                _ => return k != REJECT,
            }
        }
    }

    fn set(addresses: &[&str]) -> BTreeSet<IpAddr> {
        addresses.iter().map(|address| address.parse().unwrap()).collect()
    }

    #[test]
    fn arp_filter_accepts_only_selected_senders_and_targets() {
        let program = arp_program(&set(&["192.0.2.1", "192.0.2.2", "2001:db8::1"]), *b"mark");
        let packet = |sender: u8, target: u8| {
            let mut packet = [0; 28];
            packet[14..18].copy_from_slice(&[192, 0, 2, sender]);
            packet[24..28].copy_from_slice(&[192, 0, 2, target]);
            packet
        };
        assert!(run(&program, &packet(9, 1)) && run(&program, &packet(9, 2)) && run(&program, &packet(2, 9)));
        assert!(!run(&program, &packet(9, 8)) && !run(&program, &[0; 20]));
        assert!(!run(&arp_program(&set(&["2001:db8::1"]), *b"mark"), &packet(0, 0)));
        let followed_by = |trailer: &[u8]| [&packet(9, 8), trailer].concat();
        let ipv6_only = arp_program(&set(&["2001:db8::1"]), *b"mark");
        assert!(run(&ipv6_only, &followed_by(b"mark")) && !run(&ipv6_only, &followed_by(&[0; 18])));
    }

    #[test]
    fn ipv6_filter_accepts_only_solicitations_and_advertisements() {
        let program = ipv6_program(&set(&["2001:db8::1", "192.0.2.1"]));
        let packet = |next, kind, end| {
            let mut packet = [0; 72];
            (packet[6], packet[40], packet[63]) = (next, kind, end);
            packet
        };
        assert!(run(&program, &packet(58, 135, 1)) && run(&program, &packet(58, 136, 1)));
        assert!(!run(&program, &packet(58, 135, 2)) && !run(&program, &packet(58, 134, 1)));
        assert!(!run(&program, &packet(6, 135, 1)));
    }

    #[test]
    fn oversized_filter_accepts_all_packets_of_its_kind() {
        let many = |count: u32| -> BTreeSet<IpAddr> {
            let v4 = (0..count).map(|number| Ipv4Addr::from(number).into());
            v4.chain((0..count).map(|number| Ipv6Addr::from(u128::from(number)).into())).collect()
        };
        assert!(
            run(&arp_program(&many(1000), *b"mark"), &[0xff; 28])
                && !run(&arp_program(&many(64), *b"mark"), &[0xff; 28])
        );
        let mut packet = [0xff; 72];
        (packet[6], packet[40]) = (58, 135);
        assert!(run(&ipv6_program(&many(1000)), &packet) && !run(&ipv6_program(&many(64)), &packet));
        packet[40] = 1;
        assert!(!run(&ipv6_program(&many(1000)), &packet));
    }

    #[test]
    fn solicited_node_group_has_the_last_three_bytes() {
        let group = solicited_node("2001:db8::12:3456".parse().unwrap());
        assert_eq!(group, "ff02::1:ff12:3456".parse::<Ipv6Addr>().unwrap());
    }
}
