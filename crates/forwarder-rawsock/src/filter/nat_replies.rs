//! The parts of the classic BPF programs that select the replies of NAT backends.
//!
//! The drop program has no state, so it cannot tell a reply's later fragments from those of the backend's own traffic.
//! It leaves them to the kernel, and the forwarder translates its socket's copy. The same holds for the rare reply that
//! has IPv6 extension headers other than a fragment header.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use ipnet::IpNet;
use phalanx_forwarder::{NextHops, Plan};
use phalanx_linux::BpfInstruction;
use phalanx_linux::classic_bpf::{
    JEQ, JGE, JGT, JSET, JUMP, LD_B_ABS, LD_B_IND, LD_H_ABS, LD_H_IND, LD_W_ABS, LD_W_IND, LDX_IMM, LDX_MSH,
    RET, ST_MEM,
};

use super::search::{EXACT, Verdicts, search};
use super::{
    ACCEPT, CONTINUE, ETHERNET, ETHERTYPE_IPV4, ETHERTYPE_IPV6, ICMPV6, IGNORE, TC_DROP, TC_NEXT, UDP,
    by_family, continuing, ins, when, words,
};

pub(super) const ICMP: u32 = 1;
const TCP: u32 = 6;
const IPV6_FRAGMENT: u32 = 44;
/// The bits of an IPv4 header's fragment field that are set in a later fragment, and in any fragment.
pub(super) const LATER_FRAGMENT: u32 = 0x1fff;
const ANY_FRAGMENT: u32 = 0x3fff;
/// The lengths of an ICMP header and of an IPv6 header.
pub(super) const ICMP_HEADER: u32 = 8;
pub(super) const IPV6_HEADER: u32 = 40;

/// The most ranges of ports, IPv4 addresses and IPv6 addresses in a socket filter. See [`super::SOCKET_RANGES`].
const SOCKET_PORTS: usize = 4;
const SOCKET_ADDRESSES: [usize; 2] = [8, 4];

const SOCKET: Verdicts = Verdicts { hit: ACCEPT, miss: IGNORE };
pub(super) const TC: Verdicts = Verdicts { hit: TC_DROP, miss: TC_NEXT };

/// The packets that are NAT replies.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct NatReplies {
    /// The backends with their protocols, sorted and without duplicates.
    pub(super) backends: Vec<(SocketAddr, u8)>,
    /// The destinations that are exempt, sorted and without duplicates. Empty if there are no backends.
    cluster_addresses: Vec<IpAddr>,
    /// The direct clients of each backend that has any.
    pub(super) direct_clients: BTreeMap<(SocketAddr, u8), Arc<[IpNet]>>,
}

/// What the backends of one group have in common.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Group<'a> {
    is_ipv6: bool,
    direct_clients: &'a [IpNet],
}

impl NatReplies {
    pub(crate) fn of(plan: &Plan, next_hops: &NextHops) -> Self {
        let backends = plan.nat_replies.iter().map(|reply| (reply.backend, reply.service.protocol));
        let with_list = plan.services.iter().filter(|service| !service.direct_clients.is_empty());
        let lists: BTreeMap<_, _> =
            with_list.map(|service| (service.key(), &service.direct_clients)).collect();
        let direct_clients = plan.nat_replies.iter().filter_map(|reply| {
            Some(((reply.backend, reply.service.protocol), Arc::clone(lists.get(&reply.service)?)))
        });
        let exempt = plan.cluster_addresses(next_hops).chain(plan.shared_vips(next_hops));
        Self { direct_clients: direct_clients.collect(), ..Self::new(backends.collect(), exempt.collect()) }
    }

    pub(super) fn new(backends: Vec<(SocketAddr, u8)>, cluster_addresses: Vec<IpAddr>) -> Self {
        if backends.is_empty() {
            return Self::default();
        }
        Self { backends: sorted(backends), cluster_addresses: sorted(cluster_addresses), ..Self::default() }
    }

    /// The packets that are replies by either.
    pub(super) fn union(&self, other: &Self) -> Self {
        Self::new([&self.backends[..], &other.backends[..]].concat(), Vec::new())
    }

    /// The backends, in groups that have the same address family and the same direct clients.
    pub(super) fn groups(&self) -> Vec<Vec<(SocketAddr, u8)>> {
        self.grouped(&self.backends).into_values().collect()
    }

    fn grouped(&self, backends: &[(SocketAddr, u8)]) -> BTreeMap<Group<'_>, Vec<(SocketAddr, u8)>> {
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for backend in backends {
            let direct_clients = self.direct_clients.get(backend).map_or(&[][..], |list| list);
            groups.entry(Group { is_ipv6: backend.0.is_ipv6(), direct_clients }).or_default().push(*backend);
        }
        groups
    }

    /// Accepts all replies and ICMP errors, all fragments from the backends' addresses, and possibly more.
    pub(super) fn socket_test(&self) -> Vec<BpfInstruction> {
        let (v4, v6) = by_family(self.backends.iter().map(|(backend, _)| backend.ip()));
        let ports = sorted(self.backends.iter().map(|(backend, _)| [u32::from(backend.port())]).collect());
        let port_test = |load: BpfInstruction| {
            let test = continuing(search(&ports, SOCKET_PORTS, Verdicts { hit: CONTINUE, miss: IGNORE }));
            [vec![load, store(0)], test].concat()
        };
        let accept = |guard: Vec<BpfInstruction>| [guard, vec![ins(RET, 0, 0, ACCEPT)]].concat();

        let unfragmented = [
            vec![ins(LDX_MSH, 0, 0, ETHERNET), ins(LD_B_ABS, 0, 0, ETHERNET + 9)],
            when(JEQ, ICMP, accept(icmp_errors_only(IGNORE))),
            port_test(ins(LD_H_IND, 0, 0, ETHERNET)),
        ];
        let ipv4 = [
            vec![ins(LD_H_ABS, 0, 0, ETHERNET + 6)],
            either(JSET, ANY_FRAGMENT, Vec::new(), unfragmented.concat()),
            load_address::<1>(LD_W_ABS, ETHERNET + 12, 0),
            search(&sorted(v4.clone()), SOCKET_ADDRESSES[0], SOCKET),
        ];

        let ports = port_test(ins(LD_H_ABS, 0, 0, ETHERNET + IPV6_HEADER));
        let ipv6 = [
            vec![ins(LD_B_ABS, 0, 0, ETHERNET + 6)],
            when(JEQ, ICMPV6, accept(icmpv6_errors_only(IGNORE))),
            vec![ins(JEQ, 2, 0, TCP), ins(JEQ, 1, 0, UDP), ins(JUMP, 0, 0, ports.len() as u32)],
            ports,
            load_address::<4>(LD_W_ABS, ETHERNET + 8, 0),
            search(&sorted(v6.clone()), SOCKET_ADDRESSES[1], SOCKET),
        ];
        by_ethertype(
            [(!v4.is_empty()).then(|| ipv4.concat()), (!v6.is_empty()).then(|| ipv6.concat())],
            IGNORE,
        )
    }

    /// Drops the replies of `backends`, and the ICMP errors about packets to them.
    pub(super) fn drop_test(&self, backends: &[(SocketAddr, u8)]) -> Vec<BpfInstruction> {
        let (mut direct4, mut direct6) = (Vec::new(), Vec::new());
        for (Group { is_ipv6, direct_clients }, backends) in self.grouped(backends) {
            let (v4, v6) = endpoint_keys(&backends);
            let verdicts = Verdicts { hit: TC_NEXT, miss: CONTINUE };
            if is_ipv6 {
                direct6.extend(if_to(direct_clients, true, continuing(search(&v6, EXACT, verdicts))));
            } else {
                direct4.extend(if_to(direct_clients, false, continuing(search(&v4, EXACT, verdicts))));
            }
        }
        let (v4, v6) = endpoint_keys(backends);
        let (exempt4, exempt6) = by_family(self.cluster_addresses.iter().copied());
        let ipv4 = (!v4.is_empty()).then(|| {
            [unless_to(&exempt4, ETHERNET + 16), load_ipv4_backend(), direct4, search(&v4, EXACT, TC)]
                .concat()
        });
        let ipv6 = (!v6.is_empty()).then(|| {
            [unless_to(&exempt6, ETHERNET + 24), load_ipv6_backend(), direct6, search(&v6, EXACT, TC)]
                .concat()
        });
        by_ethertype([ipv4, ipv6], TC_NEXT)
    }
}

/// The IPv4 and the IPv6 endpoints as sorted keys for a search: protocol, port and address.
pub(super) fn endpoint_keys(endpoints: &[(SocketAddr, u8)]) -> (Vec<[u32; 3]>, Vec<[u32; 6]>) {
    let (mut v4, mut v6) = (Vec::new(), Vec::new());
    for (endpoint, protocol) in endpoints {
        // The address comes last, so that consecutive backends of one service become one range.
        let (protocol, port) = (u32::from(*protocol), u32::from(endpoint.port()));
        match endpoint.ip() {
            IpAddr::V4(address) => v4.push([protocol, port, address.to_bits()]),
            IpAddr::V6(address) => {
                let [a, b, c, d] = words(address);
                v6.push([protocol, port, a, b, c, d]);
            }
        }
    }
    (sorted(v4), sorted(v6))
}

/// Runs `body` if the packet's destination is in one of the prefixes of its family. The scratch words are kept.
fn if_to(prefixes: &[IpNet], is_ipv6: bool, body: Vec<BpfInstruction>) -> Vec<BpfInstruction> {
    let words_of = |address| match address {
        IpAddr::V4(address) => vec![address.to_bits()],
        IpAddr::V6(address) => words(address).to_vec(),
    };
    let destination = ETHERNET + if is_ipv6 { 24 } else { 16 };
    let mut tests = Vec::new();
    for prefix in prefixes.iter().filter(|prefix| prefix.addr().is_ipv6() == is_ipv6) {
        let ranges = words_of(prefix.network()).into_iter().zip(words_of(prefix.broadcast()));
        let significant = usize::from(prefix.prefix_len()).div_ceil(32).max(1);
        let mut test = vec![ins(RET, 0, 0, CONTINUE)];
        for (word, (first, last)) in ranges.enumerate().take(significant).rev() {
            let skip = test.len() as u8;
            let load = ins(LD_W_ABS, 0, 0, destination + 4 * word as u32);
            test.splice(..0, [load, ins(JGE, 0, skip + 1, first), ins(JGT, skip, 0, last)]);
        }
        tests.extend(test);
    }
    if tests.is_empty() {
        return tests;
    }
    tests.push(ins(JUMP, 0, 0, body.len() as u32));
    [continuing(tests), body].concat()
}

/// Runs the code for an untagged IPv4 or IPv6 frame, if there is any, and returns `miss` for other frames.
pub(super) fn by_ethertype(families: [Option<Vec<BpfInstruction>>; 2], miss: u32) -> Vec<BpfInstruction> {
    let mut program = vec![ins(LD_H_ABS, 0, 0, 12)];
    for (ethertype, code) in [ETHERTYPE_IPV4, ETHERTYPE_IPV6].into_iter().zip(families) {
        program.extend(code.into_iter().flat_map(|code| when(JEQ, ethertype, code)));
    }
    program.push(ins(RET, 0, 0, miss));
    program
}

/// Leaves a packet to the kernel if its destination, at offset `at`, is one of these. Others fall through.
fn unless_to<const N: usize>(addresses: &[[u32; N]], at: u32) -> Vec<BpfInstruction> {
    let test = search(addresses, EXACT, Verdicts { hit: TC_NEXT, miss: CONTINUE });
    [load_address::<N>(LD_W_ABS, at, 0), continuing(test)].concat()
}

/// Stores the protocol, port and address of an IPv4 packet's source, or of the destination that an ICMP error quotes.
fn load_ipv4_backend() -> Vec<BpfInstruction> {
    // Indexed loads add the length of the outer IP header.
    const QUOTE: u32 = ETHERNET + ICMP_HEADER;
    let quoted = [
        icmp_errors_only(TC_NEXT),
        vec![ins(LD_B_IND, 0, 0, QUOTE), ins(JEQ, 1, 0, 0x45), ins(RET, 0, 0, TC_NEXT)],
        without_bits(ins(LD_H_IND, 0, 0, QUOTE + 6), LATER_FRAGMENT),
        vec![ins(LD_B_IND, 0, 0, QUOTE + 9), store(0), ins(LD_H_IND, 0, 0, QUOTE + 22), store(1)],
        load_address::<1>(LD_W_IND, QUOTE + 16, 2),
    ];
    let direct = [load_port(ETHERNET), load_address::<1>(LD_W_ABS, ETHERNET + 12, 2)];
    [
        without_bits(ins(LD_H_ABS, 0, 0, ETHERNET + 6), LATER_FRAGMENT),
        vec![ins(LDX_MSH, 0, 0, ETHERNET), ins(LD_B_ABS, 0, 0, ETHERNET + 9)],
        either(JEQ, ICMP, quoted.concat(), direct.concat()),
    ]
    .concat()
}

/// [`load_ipv4_backend`] for IPv6.
fn load_ipv6_backend() -> Vec<BpfInstruction> {
    const QUOTE: u32 = ETHERNET + IPV6_HEADER + ICMP_HEADER;
    let quoted = [
        icmpv6_errors_only(TC_NEXT),
        skip_fragment_header(QUOTE),
        vec![store(0), ins(LD_H_IND, 0, 0, QUOTE + IPV6_HEADER + 2), store(1)],
        load_address::<4>(LD_W_ABS, QUOTE + 24, 2),
    ];
    let direct = [
        skip_fragment_header(ETHERNET),
        load_port(ETHERNET + IPV6_HEADER),
        load_address::<4>(LD_W_ABS, ETHERNET + 8, 2),
    ];
    [vec![ins(LD_B_ABS, 0, 0, ETHERNET + 6)], either(JEQ, ICMPV6, quoted.concat(), direct.concat())].concat()
}

/// Loads the protocol of the IPv6 packet at `at`, and sets the index register to the length of its fragment header.
/// Leaves a later fragment to the kernel.
pub(super) fn skip_fragment_header(at: u32) -> Vec<BpfInstruction> {
    let mut fragment = without_bits(ins(LD_H_ABS, 0, 0, at + IPV6_HEADER + 2), 0xfff8);
    fragment.extend([ins(LDX_IMM, 0, 0, 8), ins(LD_B_ABS, 0, 0, at + IPV6_HEADER)]);
    [vec![ins(LDX_IMM, 0, 0, 0), ins(LD_B_ABS, 0, 0, at + 6)], when(JEQ, IPV6_FRAGMENT, fragment)].concat()
}

/// Stores the loaded protocol, and the port at `at` plus the index register. Leaves all but TCP and UDP to the
/// kernel.
pub(super) fn load_port(at: u32) -> Vec<BpfInstruction> {
    let guard = [ins(JEQ, 2, 0, TCP), ins(JEQ, 1, 0, UDP), ins(RET, 0, 0, TC_NEXT)];
    [guard, [store(0), ins(LD_H_IND, 0, 0, at), store(1)]].concat()
}

/// Stores the `N` words of the address at `at`, from the scratch word `first` on.
pub(super) fn load_address<const N: usize>(load: u16, at: u32, first: u32) -> Vec<BpfInstruction> {
    (0..N as u32).flat_map(|word| [ins(load, 0, 0, at + 4 * word), store(first + word)]).collect()
}

/// Returns `miss` unless the ICMP type is unreachable, time exceeded or parameter problem (RFC 792). The index register
/// must hold the length of the IP header.
pub(super) fn icmp_errors_only(miss: u32) -> Vec<BpfInstruction> {
    let load = ins(LD_B_IND, 0, 0, ETHERNET);
    vec![load, ins(JEQ, 3, 0, 3), ins(JEQ, 2, 0, 11), ins(JEQ, 1, 0, 12), ins(RET, 0, 0, miss)]
}

/// Returns `miss` unless the ICMPv6 type is one of the errors 1 to 4 (RFC 4443 §2.1).
pub(super) fn icmpv6_errors_only(miss: u32) -> Vec<BpfInstruction> {
    let load = ins(LD_B_ABS, 0, 0, ETHERNET + IPV6_HEADER);
    vec![load, ins(JGE, 0, 1, 1), ins(JGT, 0, 1, 4), ins(RET, 0, 0, miss)]
}

/// Leaves the packet to the kernel if the loaded field has one of `bits`.
pub(super) fn without_bits(load: BpfInstruction, bits: u32) -> Vec<BpfInstruction> {
    vec![load, ins(JSET, 0, 1, bits), ins(RET, 0, 0, TC_NEXT)]
}

/// Runs `then` if the comparison of the accumulator with `operand` is true, and `otherwise` if not.
pub(super) fn either(
    comparison: u16,
    operand: u32,
    mut then: Vec<BpfInstruction>,
    otherwise: Vec<BpfInstruction>,
) -> Vec<BpfInstruction> {
    then.push(ins(JUMP, 0, 0, otherwise.len() as u32));
    [when(comparison, operand, then), otherwise].concat()
}

pub(super) const fn store(word: u32) -> BpfInstruction {
    ins(ST_MEM, 0, 0, word)
}

pub(super) fn sorted<T: Ord>(mut items: Vec<T>) -> Vec<T> {
    items.sort_unstable();
    items.dedup();
    items
}
