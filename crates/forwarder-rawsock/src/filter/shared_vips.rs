//! The part of the drop program that takes only the services' packets and the pings of a shared VIP from the kernel.
//!
//! The program has no state, so the kernel gets all later fragments. It discards those of a service, because it never
//! gets their first one.

use std::net::SocketAddr;

use phalanx_forwarder::{NextHops, Plan};
use phalanx_linux::BpfInstruction;
use phalanx_linux::classic_bpf::{JEQ, LD_B_ABS, LD_B_IND, LD_H_ABS, LD_H_IND, LD_W_ABS, LDX_MSH, RET};

use super::nat_replies::{
    ICMP, ICMP_HEADER, IPV6_HEADER, LATER_FRAGMENT, TC, by_ethertype, either, endpoint_keys,
    icmp_errors_only, icmpv6_errors_only, load_address, load_port, skip_fragment_header, sorted, store,
    without_bits,
};
use super::search::{EXACT, Verdicts, search};
use super::{CONTINUE, ETHERNET, ICMPV6, TC_DROP, TC_NEXT, by_family, continuing, ins, when};

/// The ICMP and ICMPv6 types of a ping.
const ECHO_REQUEST: u32 = 8;
const ECHO_REQUEST_V6: u32 = 128;
/// The IPv6 hop-by-hop, routing and destination options headers. The program cannot find the ports behind them.
const EXTENSION_HEADERS: [u32; 3] = [0, 43, 60];

/// The ports of the shared VIPs' services with their protocols, sorted.
pub(super) fn ports(plan: &Plan, next_hops: &NextHops) -> Vec<(SocketAddr, u8)> {
    let shared = plan.shared_vips(next_hops);
    let services = plan.services.iter().filter(|service| shared.contains(&service.address));
    sorted(
        services.map(|service| (SocketAddr::new(service.address, service.port), service.protocol)).collect(),
    )
}

/// Decides on the packets to the VIPs of `ports`, and returns `miss` for the others. It drops pings, packets to these
/// ports, and ICMP errors about packets from them.
pub(super) fn drop_test(ports: &[(SocketAddr, u8)], miss: u32) -> Vec<BpfInstruction> {
    let (vips4, vips6) = by_family(ports.iter().map(|(port, _)| port.ip()));
    let (v4, v6) = endpoint_keys(ports);
    let ipv4 = (!v4.is_empty()).then(|| {
        let load = load_address::<1>(LD_W_ABS, ETHERNET + 16, 2);
        if_to_vip(
            sorted(vips4),
            ETHERNET + 16,
            miss,
            [load_ipv4_port(), load, search(&v4, EXACT, TC)].concat(),
        )
    });
    let ipv6 = (!v6.is_empty()).then(|| {
        let load = load_address::<4>(LD_W_ABS, ETHERNET + 24, 2);
        if_to_vip(
            sorted(vips6),
            ETHERNET + 24,
            miss,
            [load_ipv6_port(), load, search(&v6, EXACT, TC)].concat(),
        )
    });
    by_ethertype([ipv4, ipv6], miss)
}

/// Runs `body`, which must return, if the address at `at` is one of `vips`. Returns `miss` otherwise.
fn if_to_vip<const N: usize>(
    vips: Vec<[u32; N]>,
    at: u32,
    miss: u32,
    body: Vec<BpfInstruction>,
) -> Vec<BpfInstruction> {
    // `miss` may itself be `CONTINUE`, which must outlast the replacement here.
    let mut test = continuing(search(&vips, EXACT, Verdicts { hit: CONTINUE, miss: TC_NEXT }));
    for instruction in test.iter_mut().filter(|instruction| instruction.code == RET) {
        instruction.k = miss;
    }
    [load_address::<N>(LD_W_ABS, at, 0), test, body].concat()
}

/// Stores the protocol and destination port of an IPv4 packet, or the protocol and source port that an ICMP error quotes.
fn load_ipv4_port() -> Vec<BpfInstruction> {
    // Indexed loads add the length of the outer IP header.
    const QUOTE: u32 = ETHERNET + ICMP_HEADER;
    let quoted = [
        vec![ins(LD_B_IND, 0, 0, ETHERNET)],
        drop_if(ECHO_REQUEST),
        icmp_errors_only(TC_NEXT),
        vec![ins(LD_B_IND, 0, 0, QUOTE), ins(JEQ, 1, 0, 0x45), ins(RET, 0, 0, TC_NEXT)],
        vec![ins(LD_B_IND, 0, 0, QUOTE + 9), store(0), ins(LD_H_IND, 0, 0, QUOTE + 20), store(1)],
    ];
    [
        without_bits(ins(LD_H_ABS, 0, 0, ETHERNET + 6), LATER_FRAGMENT),
        vec![ins(LDX_MSH, 0, 0, ETHERNET), ins(LD_B_ABS, 0, 0, ETHERNET + 9)],
        either(JEQ, ICMP, quoted.concat(), load_port(ETHERNET + 2)),
    ]
    .concat()
}

/// [`load_ipv4_port`] for IPv6.
fn load_ipv6_port() -> Vec<BpfInstruction> {
    const QUOTE: u32 = ETHERNET + IPV6_HEADER + ICMP_HEADER;
    let quoted = [
        vec![ins(LD_B_ABS, 0, 0, ETHERNET + IPV6_HEADER)],
        drop_if(ECHO_REQUEST_V6),
        icmpv6_errors_only(TC_NEXT),
        skip_fragment_header(QUOTE),
        load_port(QUOTE + IPV6_HEADER),
    ];
    let direct = [
        skip_fragment_header(ETHERNET),
        EXTENSION_HEADERS.into_iter().flat_map(drop_if).collect(),
        load_port(ETHERNET + IPV6_HEADER + 2),
    ];
    [vec![ins(LD_B_ABS, 0, 0, ETHERNET + 6)], either(JEQ, ICMPV6, quoted.concat(), direct.concat())].concat()
}

/// Drops the packet if the accumulator has this value.
fn drop_if(value: u32) -> Vec<BpfInstruction> {
    when(JEQ, value, vec![ins(RET, 0, 0, TC_DROP)])
}
