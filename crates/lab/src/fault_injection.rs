//! Injects faults on the members' links: packet loss, isolation of a member, partitions between members, a
//! firewall, and the loss of the client-side link.
//!
//! Except for the loss of carrier, the faults are classic BPF filters in tc's clsact hooks, in both directions,
//! on the router's end of each link. Every packet passes there as an Ethernet frame, with any topology and forwarder.
//! The member's own packet filter would not work, because XDP redirects and raw sockets bypass it. This needs no tools
//! or kernel modules beyond those that members need.

use std::net::{IpAddr, Ipv4Addr};

use anyhow::Result;
use phalanx_flow::key::UDP;
use phalanx_linux::classic_bpf::{JEQ, JGE, JSET, LD_B_ABS, LD_H_ABS, LD_W_ABS, RET};
use phalanx_linux::{BpfFilter, BpfInstruction, Mac, Netlink};

use super::environment::Direction;

/// A fault on a link. Different kinds can be active together, but two of the same kind on one link do not add up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LinkFault {
    /// The link drops this percentage of packets.
    Loss(u32),
    /// The link drops all packets.
    Cut,
    /// Drops all packets between the link's host and these addresses.
    Split(Vec<Ipv4Addr>),
    /// Drops all UDP packets.
    NoUdp,
    /// Drops the IPv4 packets to this UDP port in one direction.
    Port(u16, Direction),
    /// Drops the host's IP packets, unless their source is one of these addresses or is link-local.
    OwnSources([IpAddr; 2]),
    /// Drops the frames from this MAC address to the link's host.
    NotFrom(Mac),
    /// Drops the SYNs to the host from half of all ports, unless their source is one of these addresses.
    HalfOfSyns(Vec<IpAddr>),
    /// Takes the router's end of the link down, so that the host loses its carrier.
    NoCarrier,
    /// Emulates the loss of the client-side link for a host that has only one link. Packets from the host still pass.
    NoClients {
        /// Packets to this VIP are dropped.
        vip: IpAddr,
        /// Packets from this BGP peer are dropped, which takes its BFD and BGP sessions down.
        bgp_peer: Option<IpAddr>,
    },
}

/// `TC_ACT_SHOT`, and `TC_ACT_UNSPEC` as a classic program returns it.
const DROP: u32 = 2;
const PASS: u32 = u32::MAX;
/// The handle of all our filters. The priority identifies the kind of fault.
const HANDLE: u32 = 1;

/// `SKF_AD_OFF + SKF_AD_RANDOM` (include/uapi/linux/filter.h): 32 random bits.
const RANDOM: u32 = (-0x1000_i32 + 56) as u32;
/// Offsets in an untagged Ethernet frame.
const ETHER_SOURCE: u32 = 6;
const ETHER_TYPE: u32 = 12;
const IPV4_PROTOCOL: u32 = 23;
const IPV6_NEXT_HEADER: u32 = 20;
const IPV4_SOURCE: u32 = 26;
const IPV4_DESTINATION: u32 = 30;
const IPV4_FRAGMENT: u32 = 20;
/// The members send no IPv4 options.
const IPV4_DESTINATION_PORT: u32 = 36;
const IPV6_SOURCE: u32 = 22;
const IPV6_DESTINATION: u32 = 38;
const IPV4_PAYLOAD: u32 = 34;
const IPV6_PAYLOAD: u32 = 54;
/// The offset of the flags in a TCP header, and the flag SYN.
const TCP_FLAGS: u32 = 13;
const TCP_SYN: u32 = 2;

const fn op(code: u16, jt: u8, jf: u8, k: u32) -> BpfInstruction {
    BpfInstruction { code, jt, jf, k }
}

impl LinkFault {
    const fn priority(&self) -> u16 {
        match self {
            Self::Loss(_) => 1,
            Self::Cut => 2,
            Self::Split(_) => 3,
            Self::NoCarrier | Self::NoClients { .. } => 4,
            Self::NoUdp => 5,
            Self::OwnSources(_) => 6,
            Self::NotFrom(_) => 7,
            Self::HalfOfSyns(_) => 20,
            Self::Port(port, direction) => 2 * *port + *direction as u16,
        }
    }

    /// Returns true if the router's liveness checks of the link's host fail.
    pub const fn cuts_off_router(&self) -> bool {
        matches!(self, Self::Cut | Self::NoCarrier | Self::NoClients { .. })
    }

    /// Installs the fault on the router's interface `index`.
    pub fn begin(&self, netlink: &mut Netlink, index: u32) -> Result<()> {
        if *self == Self::NoCarrier {
            return Ok(netlink.set_down(index)?);
        }
        netlink.ensure_clsact(index)?;
        let filter = |program| BpfFilter { index, priority: self.priority(), handle: HANDLE, program };
        // Ingress packets come from the member, so the peer is their destination. On egress it is their source.
        netlink.replace_bpf_filter(&filter(self.program(IPV4_DESTINATION)))?;
        Ok(netlink.replace_bpf_filter_on_egress(&filter(self.program(IPV4_SOURCE)))?)
    }

    /// Removes the fault from the router's interface `index`.
    pub fn end(&self, netlink: &mut Netlink, index: u32) -> Result<()> {
        if *self == Self::NoCarrier {
            return Ok(netlink.set_up(index)?);
        }
        netlink.delete_bpf_filter(index, self.priority(), HANDLE)?;
        Ok(netlink.delete_bpf_filter_on_egress(index, self.priority(), HANDLE)?)
    }

    /// Builds the filter for one direction. `other` is the offset of the peer's address in the frame.
    fn program(&self, other: u32) -> Vec<BpfInstruction> {
        match self {
            Self::Loss(percent) => {
                let limit = (u64::from(u32::MAX) * u64::from(*percent) / 100) as u32;
                vec![
                    op(LD_W_ABS, 0, 0, RANDOM),
                    op(JGE, 0, 1, limit),
                    op(RET, 0, 0, PASS),
                    op(RET, 0, 0, DROP),
                ]
            }
            Self::Cut | Self::NoCarrier => vec![op(RET, 0, 0, DROP)],
            Self::NoUdp => [(0x0800, IPV4_PROTOCOL), (0x86dd, IPV6_NEXT_HEADER)]
                .into_iter()
                .flat_map(|(ether_type, protocol)| {
                    [
                        op(LD_H_ABS, 0, 0, ETHER_TYPE),
                        op(JEQ, 0, 3, ether_type),
                        op(LD_B_ABS, 0, 0, protocol),
                        op(JEQ, 0, 1, UDP.into()),
                        op(RET, 0, 0, DROP),
                    ]
                })
                .chain([op(RET, 0, 0, PASS)])
                .collect(),
            Self::Port(_, direction) if (*direction == Direction::Out) != (other == IPV4_DESTINATION) => {
                vec![op(RET, 0, 0, PASS)]
            }
            Self::Port(port, _) => vec![
                op(LD_H_ABS, 0, 0, ETHER_TYPE),
                op(JEQ, 0, 7, 0x0800),
                op(LD_B_ABS, 0, 0, IPV4_PROTOCOL),
                op(JEQ, 0, 5, UDP.into()),
                // Only the first fragment has the ports.
                op(LD_H_ABS, 0, 0, IPV4_FRAGMENT),
                op(JSET, 3, 0, 0x1fff),
                op(LD_H_ABS, 0, 0, IPV4_DESTINATION_PORT),
                op(JEQ, 0, 1, (*port).into()),
                op(RET, 0, 0, DROP),
                op(RET, 0, 0, PASS),
            ],
            Self::OwnSources(_) if other == IPV4_SOURCE => vec![op(RET, 0, 0, PASS)],
            Self::OwnSources(own) => own
                .iter()
                .flat_map(|address| match_address(*address, IPV4_SOURCE, IPV6_SOURCE, PASS))
                .chain([
                    op(LD_H_ABS, 0, 0, ETHER_TYPE),
                    op(JEQ, 3, 0, 0x0800),
                    op(JEQ, 0, 3, 0x86dd),
                    op(LD_H_ABS, 0, 0, IPV6_SOURCE),
                    op(JEQ, 1, 0, 0xfe80),
                    op(RET, 0, 0, DROP),
                    op(RET, 0, 0, PASS),
                ])
                .collect(),
            Self::NotFrom(Mac([a, b, c, d, e, f])) => vec![
                op(LD_W_ABS, 0, 0, ETHER_SOURCE),
                op(JEQ, 0, 3, u32::from_be_bytes([*a, *b, *c, *d])),
                op(LD_H_ABS, 0, 0, ETHER_SOURCE + 4),
                op(JEQ, 0, 1, u16::from_be_bytes([*e, *f]).into()),
                op(RET, 0, 0, DROP),
                op(RET, 0, 0, PASS),
            ],
            Self::HalfOfSyns(_) if other == IPV4_DESTINATION => vec![op(RET, 0, 0, PASS)],
            Self::HalfOfSyns(spared) => {
                let spared =
                    spared.iter().flat_map(|address| match_address(*address, IPV4_SOURCE, IPV6_SOURCE, PASS));
                let families =
                    [(0x0800, IPV4_PROTOCOL, IPV4_PAYLOAD), (0x86dd, IPV6_NEXT_HEADER, IPV6_PAYLOAD)];
                let syns = families.into_iter().flat_map(|(ether_type, protocol, tcp)| {
                    [
                        op(LD_H_ABS, 0, 0, ETHER_TYPE),
                        op(JEQ, 0, 7, ether_type),
                        op(LD_B_ABS, 0, 0, protocol),
                        op(JEQ, 0, 5, phalanx_flow::key::TCP.into()),
                        op(LD_B_ABS, 0, 0, tcp + TCP_FLAGS),
                        op(JSET, 0, 3, TCP_SYN),
                        // Linux prefers even ports, so the lowest bit would not do.
                        op(LD_H_ABS, 0, 0, tcp),
                        op(JSET, 0, 1, 2),
                        op(RET, 0, 0, DROP),
                    ]
                });
                spared.chain(syns).chain([op(RET, 0, 0, PASS)]).collect()
            }
            // With method `l2`, the member's packets to backends are addressed to the VIP too.
            Self::NoClients { .. } if other == IPV4_DESTINATION => vec![op(RET, 0, 0, PASS)],
            Self::NoClients { vip, bgp_peer } => {
                let mut program = match_address(*vip, IPV4_DESTINATION, IPV6_DESTINATION, DROP);
                program.extend(
                    bgp_peer.iter().flat_map(|peer| match_address(*peer, IPV4_SOURCE, IPV6_SOURCE, DROP)),
                );
                program.push(op(RET, 0, 0, PASS));
                program
            }
            Self::Split(others) => {
                let mut program = vec![
                    op(LD_H_ABS, 0, 0, ETHER_TYPE),
                    op(JEQ, 1, 0, 0x0800),
                    op(RET, 0, 0, PASS),
                    op(LD_W_ABS, 0, 0, other),
                ];
                for address in others {
                    program.push(op(JEQ, 0, 1, address.to_bits()));
                    program.push(op(RET, 0, 0, DROP));
                }
                program.push(op(RET, 0, 0, PASS));
                program
            }
        }
    }
}

/// Returns instructions that return `verdict` for a frame with `address` at its family's offset, and otherwise fall through.
fn match_address(address: IpAddr, v4_offset: u32, v6_offset: u32, verdict: u32) -> Vec<BpfInstruction> {
    let (ether_type, offset, words) = match address {
        IpAddr::V4(address) => (0x0800, v4_offset, vec![address.to_bits()]),
        IpAddr::V6(address) => {
            (0x86dd, v6_offset, [96, 64, 32, 0].map(|shift| (address.to_bits() >> shift) as u32).to_vec())
        }
    };
    // A mismatch skips the remaining comparisons, of two instructions each, and the return.
    let skip = |compared: usize| (2 * (words.len() - compared) + 1) as u8;
    let mut program = vec![op(LD_H_ABS, 0, 0, ETHER_TYPE), op(JEQ, 0, skip(0), ether_type)];
    for (at, word) in words.iter().enumerate() {
        program.extend([op(LD_W_ABS, 0, 0, offset + 4 * at as u32), op(JEQ, 0, skip(at + 1), *word)]);
    }
    program.push(op(RET, 0, 0, verdict));
    program
}

/// Keeps only the IPv4 addresses.
pub fn v4_addresses(addresses: impl Iterator<Item = IpAddr>) -> Vec<Ipv4Addr> {
    addresses
        .filter_map(|address| match address {
            IpAddr::V4(address) => Some(address),
            IpAddr::V6(_) => None,
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Interprets the fault's filter on a frame, with `random` as the random number.
    fn verdict(fault: &LinkFault, other: u32, frame: &[u8], random: u32) -> u32 {
        let program = fault.program(other);
        let (mut at, mut accumulator) = (0, 0u32);
        loop {
            let BpfInstruction { code, jt, jf, k } = program[at];
            at += 1;
            let jump = |taken: bool| usize::from(if taken { jt } else { jf });
            match code {
                LD_W_ABS if k == RANDOM => accumulator = random,
                LD_W_ABS => {
                    let bytes = &frame[k as usize..][..4];
                    accumulator = u32::from_be_bytes(bytes.try_into().unwrap());
                }
                LD_H_ABS => {
                    let bytes = &frame[k as usize..][..2];
                    accumulator = u16::from_be_bytes(bytes.try_into().unwrap()).into();
                }
                LD_B_ABS => accumulator = frame[k as usize].into(),
                JSET => at += jump(accumulator & k != 0),
                JEQ => at += jump(accumulator == k),
                JGE => at += jump(accumulator >= k),
                RET => return k,
                other => panic!("no such instruction here: {other:#x}"),
            }
        }
    }

    fn frame(ether_type: u16, source: Ipv4Addr, destination: Ipv4Addr) -> Vec<u8> {
        let mut frame = vec![0; 60];
        frame[12..14].copy_from_slice(&ether_type.to_be_bytes());
        frame[26..30].copy_from_slice(&source.octets());
        frame[30..34].copy_from_slice(&destination.octets());
        frame
    }

    #[test]
    fn loss_rate_matches_the_request() {
        let frame = frame(0x0800, Ipv4Addr::LOCALHOST, Ipv4Addr::LOCALHOST);
        let lost = (0..1000u32)
            .filter(|step| {
                verdict(&LinkFault::Loss(5), IPV4_SOURCE, &frame, step * (u32::MAX / 1000)) == DROP
            })
            .count();
        assert!((49..=51).contains(&lost), "{lost}");
        assert_eq!(verdict(&LinkFault::Loss(100), IPV4_SOURCE, &frame, u32::MAX - 1), DROP);
        assert_eq!(verdict(&LinkFault::Cut, IPV4_SOURCE, &frame, 0), DROP);
    }

    #[test]
    fn lost_client_link_drops_only_packets_from_clients_and_the_bgp_peer() {
        let [router, member, vip, client] = [1, 2, 3, 9].map(|last| Ipv4Addr::new(10, 0, 1, last));
        let fault = LinkFault::NoClients { vip: vip.into(), bgp_peer: Some(router.into()) };
        for (other, from, to, expected) in [
            (IPV4_SOURCE, client, vip, DROP),
            (IPV4_SOURCE, router, member, DROP),
            (IPV4_SOURCE, vip, member, PASS),
            (IPV4_DESTINATION, client, vip, PASS),
        ] {
            assert_eq!(verdict(&fault, other, &frame(0x0800, from, to), 0), expected, "{from} to {to}");
        }
        let vip: std::net::Ipv6Addr = "2001:db8::1".parse().unwrap();
        let fault = LinkFault::NoClients { vip: vip.into(), bgp_peer: None };
        let mut frame = frame(0x86dd, client, client);
        frame[38..54].copy_from_slice(&vip.octets());
        assert_eq!(verdict(&fault, IPV4_SOURCE, &frame, 0), DROP);
        for at in [12, 38, 53] {
            let mut other = frame.clone();
            other[at] ^= 1;
            assert_eq!(verdict(&fault, IPV4_SOURCE, &other, 0), PASS, "byte {at}");
        }
    }

    #[test]
    fn blocked_port_drops_one_direction_and_source_filter_only_foreign_sources() {
        let [own, other] = [1, 2].map(|last| Ipv4Addr::new(10, 0, 1, last));
        let mut datagram = frame(0x0800, own, other);
        datagram[23] = UDP;
        datagram[36..38].copy_from_slice(&7946u16.to_be_bytes());
        let both_ways = |fault: LinkFault, frame: &[u8]| {
            [IPV4_SOURCE, IPV4_DESTINATION].map(|other| verdict(&fault, other, frame, 0))
        };
        assert_eq!(both_ways(LinkFault::Port(7946, Direction::In), &datagram), [DROP, PASS]);
        assert_eq!(both_ways(LinkFault::Port(7946, Direction::Out), &datagram), [PASS, DROP]);
        assert_eq!(both_ways(LinkFault::Port(7947, Direction::Out), &datagram), [PASS, PASS]);
        let filter = || LinkFault::OwnSources([own.into(), "fd00::1".parse().unwrap()]);
        assert_eq!(both_ways(filter(), &datagram), [PASS, PASS]);
        for (ether_type, from_host) in [(0x0800, DROP), (0x86dd, DROP), (0x0806, PASS)] {
            assert_eq!(both_ways(filter(), &frame(ether_type, other, own)), [PASS, from_host]);
        }
    }

    #[test]
    fn split_drops_only_packets_between_members() {
        let [a, b, c, client] = [1, 2, 3, 9].map(|last| Ipv4Addr::new(10, 0, 1, last));
        let split = LinkFault::Split(vec![b, c]);
        // The filter checks the destination of packets from the member, and the source of packets to it.
        for (other, from, to, expected) in [
            (IPV4_DESTINATION, a, b, DROP),
            (IPV4_DESTINATION, a, c, DROP),
            (IPV4_DESTINATION, a, client, PASS),
            (IPV4_SOURCE, c, a, DROP),
            (IPV4_SOURCE, client, a, PASS),
        ] {
            assert_eq!(verdict(&split, other, &frame(0x0800, from, to), 0), expected, "{from} to {to}");
        }
        assert_eq!(verdict(&split, IPV4_SOURCE, &frame(0x0806, b, a), 0), PASS, "ARP");
        assert_eq!(v4_addresses([IpAddr::V4(a), "fd00::1".parse().unwrap()].into_iter()), [a]);
    }
}
