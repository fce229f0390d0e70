//! The classic BPF programs that select the member's frames.
//!
//! One [`Selection`] compiles to two programs. The one on tc ingress drops exactly the member's frames, so the kernel never handles them.
//! The packet socket's filter is charged to `net.core.optmem_max`, so its size is bounded: with many scattered VIPs it also accepts the
//! addresses between them. The engine ignores those copies and the kernel keeps the originals, so every frame still has one owner.

pub(crate) mod ingress;
mod nat_replies;
mod search;
mod shared_vips;

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use phalanx_forwarder::firewall::Marks;
use phalanx_forwarder::{NextHops, Plan};
use phalanx_linux::BpfInstruction;
use phalanx_linux::classic_bpf::{
    JEQ, JGE, JGT, JSET, JUMP, LD_B_ABS, LD_B_IND, LD_H_ABS, LD_H_IND, LD_MEM, LD_W_ABS, LD_W_IND, LDX_IMM,
    LDX_MSH, MARK, RET, ST_MEM,
};

pub(crate) use nat_replies::NatReplies;
use search::{EXACT, Verdicts, search};

/// The socket filter's verdict that accepts the whole frame.
const ACCEPT: u32 = u32::MAX;
/// The socket filter's verdict that ignores the frame.
const IGNORE: u32 = 0;
/// `TC_ACT_SHOT` and `TC_ACT_UNSPEC`, include/uapi/linux/pkt_cls.h.
const TC_DROP: u32 = 2;
const TC_NEXT: u32 = u32::MAX;
/// A placeholder for a verdict, which [`continuing`] replaces by a jump.
const CONTINUE: u32 = 0x7fff_ffff;

/// The number of instructions that match one peer's MAC address.
const PEER_INSTRUCTIONS: usize = 5;

/// `SKF_AD_OFF + SKF_AD_PKTTYPE`, include/uapi/linux/filter.h: the packet type, which depends on the destination MAC
/// address.
const PACKET_TYPE: u32 = (-0x1000_i32 + 4) as u32;
/// The type of frames for the interface's own MAC address, include/uapi/linux/if_packet.h.
const PACKET_HOST: u32 = 0;

/// The offset of the IP header in an untagged frame. The kernel removes the outermost VLAN tag before either program
/// runs.
const ETHERNET: u32 = 14;
/// The offset of the IP header behind one remaining VLAN tag.
const TAGGED: u32 = 18;

const ETHERTYPE_IPV4: u32 = 0x0800;
const ETHERTYPE_IPV6: u32 = 0x86dd;
const ETHERTYPE_VLAN: u32 = 0x8100;
const ETHERTYPE_SERVICE_VLAN: u32 = 0x88a8;
const UDP: u32 = 17;
const ICMPV6: u32 = 58;
/// The ICMPv6 types of neighbour discovery (RFC 4861). They are left to the kernel, even for a VIP.
const FIRST_DISCOVERY: u32 = 133;
const LAST_DISCOVERY: u32 = 137;

/// The most IPv4 and IPv6 address ranges in a socket filter. It then takes less than 8 kB of `optmem_max`, whose
/// default is 20,480 bytes before Linux 6.8. While one filter replaces another, both are charged. The
/// test for NAT replies takes the place of half of the ranges.
const SOCKET_RANGES: [usize; 2] = [32, 16];

/// The most ranges that cover the VIPs with a backend on this host. Programs on other members cannot use a VIP between them.
const LOCAL_RANGES: [usize; 2] = [4, 2];

/// The most instructions of one classic tc filter, excluding those for peer MAC addresses and for the destinations that
/// are exempt from NAT. The kernel describes a filter in a netlink message, for which it guarantees only a page (`NLMSG_GOODSIZE`).
const PART_INSTRUCTIONS: usize = 400;

/// The frames that the member handles.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Selection {
    /// The VIPs and gateways, sorted and without duplicates.
    pub(crate) services: Vec<IpAddr>,
    /// The address and port at which the member receives hand-offs.
    pub(crate) hand_off: (IpAddr, u16),
    /// The sorted MAC addresses of the members that use this host as a backend. Their frames to VIPs are already
    /// balanced, and go to the kernel.
    pub(crate) peer_macs: Vec<[u8; 6]>,
    /// The sorted VIPs without a backend on this host. Those members' frames to them are not balanced yet.
    pub(crate) remote_vips: Vec<IpAddr>,
    /// The replies of NAT backends.
    pub(crate) nat_replies: NatReplies,
    /// The ports that the member handles on [shared VIPs](Plan::shared_vips), with their protocols, sorted. The kernel
    /// keeps the other packets to those VIPs.
    shared_ports: Vec<(SocketAddr, u8)>,
}

impl Selection {
    pub(crate) fn new(services: impl IntoIterator<Item = IpAddr>, hand_off: (IpAddr, u16)) -> Self {
        let mut services: Vec<IpAddr> = services.into_iter().collect();
        services.sort();
        services.dedup();
        Self {
            services,
            hand_off,
            peer_macs: Vec::new(),
            remote_vips: Vec::new(),
            nat_replies: NatReplies::default(),
            shared_ports: Vec::new(),
        }
    }

    /// Sets the NAT replies and the shared VIPs.
    pub(crate) fn with_nat(self, plan: &Plan, next_hops: &NextHops) -> Self {
        Self {
            nat_replies: NatReplies::of(plan, next_hops),
            shared_ports: shared_vips::ports(plan, next_hops),
            ..self
        }
    }

    /// Sets the MAC addresses of the members that use this host as a backend.
    pub(crate) fn with_peer_macs(mut self, mut peer_macs: Vec<[u8; 6]>) -> Self {
        peer_macs.sort_unstable();
        peer_macs.dedup();
        self.peer_macs = peer_macs;
        self
    }

    /// Sets the VIPs without a backend on this host.
    pub(crate) fn with_remote_vips(mut self, mut remote_vips: Vec<IpAddr>) -> Self {
        remote_vips.sort_unstable();
        self.remote_vips = remote_vips;
        self
    }

    /// The frames that either selection includes.
    pub(crate) fn union(&self, other: &Self) -> Self {
        let peer_macs = self.peer_macs.iter().filter(|peer| other.peer_macs.contains(*peer)).copied();
        let both = Self::new(self.services.iter().chain(&other.services).copied(), other.hand_off);
        Self {
            nat_replies: self.nat_replies.union(&other.nat_replies),
            remote_vips: other.remote_vips.clone(),
            ..both.with_peer_macs(peer_macs.collect())
        }
    }

    /// The packet socket's program. It accepts at least what [`Self::drop_program`] drops.
    pub(crate) fn socket_program(&self) -> Vec<BpfInstruction> {
        let replies = (!self.nat_replies.backends.is_empty()).then(|| self.nat_replies.socket_test());
        let mut ranges = SOCKET_RANGES.map(|ranges| if replies.is_some() { ranges / 2 } else { ranges });
        if !self.remote_vips.is_empty() {
            ranges = [0, 1].map(|family| ranges[family] - 2 * LOCAL_RANGES[family]);
        }
        self.program(
            &self.services,
            ranges,
            replies.into_iter().collect(),
            Verdicts { hit: ACCEPT, miss: IGNORE },
        )
    }

    /// The program for tc ingress, to be translated to eBPF. It may be too long for a classic filter.
    pub(crate) fn drop_program(&self) -> Vec<BpfInstruction> {
        self.drop_program_of(&self.whole_vips(), &self.shared_ports, &self.nat_replies.backends)
    }

    /// [`Self::drop_program`] for the frames from these MAC addresses only, of which there must be at least one.
    pub(crate) fn drop_program_for(&self, senders: &[[u8; 6]]) -> Vec<BpfInstruction> {
        let mut program = from_peer_macs(senders, CONTINUE);
        program.push(ins(RET, 0, 0, TC_NEXT));
        let mut program = continuing(program);
        program.extend(self.drop_program());
        program
    }

    /// [`Self::drop_program`] as a chain of classic filters, each of which drops some of the VIPs, of the ports of shared
    /// VIPs, or of the NAT replies. Any 32 VIPs fit one filter.
    pub(crate) fn drop_filters(&self) -> Vec<Vec<BpfInstruction>> {
        let limit = PART_INSTRUCTIONS + self.balanced_test(TC_NEXT).len();
        let mut filters = split(&self.whole_vips(), limit, |vips| self.drop_program_of(vips, &[], &[]));
        if !self.shared_ports.is_empty() {
            filters.extend(split(&self.shared_ports, limit, |ports| self.drop_program_of(&[], ports, &[])));
        }
        for group in self.nat_replies.groups() {
            // Every filter repeats the exempt destinations, so leave room for backends however many there are.
            let limit = limit.max(self.drop_program_of(&[], &[], &group[..1]).len() + PART_INSTRUCTIONS / 4);
            filters.extend(split(&group, limit, |backends| self.drop_program_of(&[], &[], backends)));
        }
        filters
    }

    /// The addresses of which the member handles all packets.
    fn whole_vips(&self) -> Vec<IpAddr> {
        let is_shared =
            |vip: &IpAddr| self.shared_ports.binary_search_by_key(vip, |(port, _)| port.ip()).is_ok();
        self.services.iter().copied().filter(|vip| !is_shared(vip)).collect()
    }

    fn drop_program_of(
        &self,
        vips: &[IpAddr],
        ports: &[(SocketAddr, u8)],
        backends: &[(SocketAddr, u8)],
    ) -> Vec<BpfInstruction> {
        let miss = if backends.is_empty() { TC_NEXT } else { CONTINUE };
        let ports = (!ports.is_empty()).then(|| shared_vips::drop_test(ports, miss));
        let replies = (!backends.is_empty()).then(|| self.nat_replies.drop_test(backends));
        let tests = ports.into_iter().chain(replies).collect();
        self.program(vips, [EXACT; 2], tests, Verdicts { hit: TC_DROP, miss: TC_NEXT })
    }

    /// Whether `program` is the drop filter of the member with this hand-off address. The jump offsets of its test for
    /// hand-offs are not compared.
    fn hands_off_to(hand_off: (IpAddr, u16), program: &[BpfInstruction]) -> bool {
        let test = hand_off_test(hand_off, Verdicts { hit: TC_DROP, miss: TC_NEXT });
        // The two verdicts at its end depend on the rest of the program.
        let test = &test[..test.len() - 2];
        let operation = |instruction: &BpfInstruction| (instruction.code, instruction.k);
        program.windows(test.len()).any(|window| window.iter().map(operation).eq(test.iter().map(operation)))
    }

    /// Returns `verdict` for the frames that a member has balanced to this host. Others fall through.
    fn balanced_test(&self, verdict: u32) -> Vec<BpfInstruction> {
        if self.peer_macs.is_empty() || self.remote_vips.is_empty() {
            return from_peer_macs(&self.peer_macs, verdict);
        }
        let mut local = self.services.clone();
        local.retain(|vip| self.remote_vips.binary_search(vip).is_err());
        let to_local = continuing(to_vips(&local, LOCAL_RANGES, Verdicts { hit: verdict, miss: CONTINUE }));
        let mut from_peer = from_peer_macs(&self.peer_macs, CONTINUE);
        from_peer.push(ins(JUMP, 0, 0, to_local.len() as u32));
        [continuing(from_peer), to_local].concat()
    }

    /// `tests` decide in turn on the packets to other addresses than `vips`. All but the last may [`CONTINUE`].
    fn program(
        &self,
        vips: &[IpAddr],
        ranges: [usize; 2],
        tests: Vec<Vec<BpfInstruction>>,
        verdicts: Verdicts,
    ) -> Vec<BpfInstruction> {
        // Ignore frames for other MAC addresses. A switch floods frames for unknown destinations, and virtual and
        // promiscuous interfaces deliver them. Members would otherwise forward each other's frames again.
        let mut program = vec![
            ins(LD_W_ABS, 0, 0, PACKET_TYPE),
            ins(JEQ, 1, 0, PACKET_HOST),
            ins(RET, 0, 0, verdicts.miss),
            // The daemon has sent these frames here, for the host's firewall.
            ins(LD_W_ABS, 0, 0, MARK),
            ins(JGE, 0, 2, *Marks::INJECTED.start()),
            ins(JGT, 1, 0, *Marks::INJECTED.end()),
            ins(RET, 0, 0, verdicts.miss),
        ];
        // Besides hand-offs, the member's own address may receive NAT replies.
        let miss = if tests.is_empty() { verdicts.miss } else { CONTINUE };
        program.extend(continuing(own_address(self.hand_off, Verdicts { miss, ..verdicts })));
        program.extend(self.balanced_test(verdicts.miss));
        program.extend(continuing(to_vips(vips, ranges, Verdicts { miss, ..verdicts })));
        program.extend(tests.into_iter().flat_map(continuing));
        program
    }
}

/// Compiles `items` to several programs of at most `limit` instructions, which must suffice for any single item.
fn split<T>(
    items: &[T],
    limit: usize,
    compile: impl Fn(&[T]) -> Vec<BpfInstruction>,
) -> Vec<Vec<BpfInstruction>> {
    let (mut programs, mut pending) = (Vec::new(), vec![items]);
    while let Some(items) = pending.pop() {
        let program = compile(items);
        if program.len() <= limit {
            programs.push(program);
        } else {
            pending.extend(<[_; 2]>::from(items.split_at(items.len() / 2)));
        }
    }
    programs
}

/// Makes `code` go on with the instruction after it wherever it would return [`CONTINUE`].
fn continuing(mut code: Vec<BpfInstruction>) -> Vec<BpfInstruction> {
    for (following, instruction) in (0..).zip(code.iter_mut().rev()) {
        if (instruction.code, instruction.k) == (RET, CONTINUE) {
            *instruction = ins(JUMP, 0, 0, following);
        }
    }
    code
}

/// Decides on packets to the member's own address, which is never a VIP. Others fall through.
///
/// Members address each other untagged or by a VLAN interface, so there are no hand-offs behind a second tag.
fn own_address(hand_off: (IpAddr, u16), verdicts: Verdicts) -> Vec<BpfInstruction> {
    let (ethertype, mut body) = match hand_off.0 {
        IpAddr::V4(_) => (ETHERTYPE_IPV4, vec![ins(LD_W_ABS, 0, 0, ETHERNET + 16)]),
        IpAddr::V6(_) => (ETHERTYPE_IPV6, Vec::new()),
    };
    body.extend(hand_off_test(hand_off, verdicts));
    let mut program = vec![ins(LD_H_ABS, 0, 0, 12)];
    program.extend(when(JEQ, ethertype, body));
    program
}

/// Returns a hit for a hand-off and a miss for anything else to that address. Other addresses fall through. For IPv4 the destination
/// must be loaded.
fn hand_off_test((address, port): (IpAddr, u16), Verdicts { hit, miss }: Verdicts) -> Vec<BpfInstruction> {
    match address {
        IpAddr::V4(address) => vec![
            ins(JEQ, 0, 9, u32::from(address)),
            ins(LD_B_ABS, 0, 0, ETHERNET + 9),
            ins(JEQ, 0, 5, UDP),
            ins(LD_H_ABS, 0, 0, ETHERNET + 6),
            // Match only unfragmented packets. The kernel reassembles the others for the hand-off port's UDP socket.
            ins(JSET, 3, 0, 0x3fff),
            ins(LDX_MSH, 0, 0, ETHERNET),
            ins(LD_H_IND, 0, 0, ETHERNET + 2),
            ins(JEQ, 1, 0, u32::from(port)),
            ins(RET, 0, 0, miss),
            ins(RET, 0, 0, hit),
        ],
        IpAddr::V6(address) => {
            let mut test = vec![
                ins(LD_B_ABS, 0, 0, ETHERNET + 6),
                ins(JEQ, 0, 3, UDP),
                ins(LD_H_ABS, 0, 0, ETHERNET + 42),
                ins(JEQ, 0, 1, u32::from(port)),
                ins(RET, 0, 0, hit),
                ins(RET, 0, 0, miss),
            ];
            for (index, word) in (0..4_u32).zip(words(address)).rev() {
                test = when(JEQ, word, test);
                test.insert(0, ins(LD_W_ABS, 0, 0, ETHERNET + 24 + 4 * index));
            }
            test
        }
    }
}

/// Returns `verdict` for frames from one of these MAC addresses. Others fall through.
fn from_peer_macs(peer_macs: &[[u8; 6]], verdict: u32) -> Vec<BpfInstruction> {
    if peer_macs.is_empty() {
        return Vec::new();
    }
    // The kernel expands each load from the packet to a dozen instructions, and a load from scratch memory to one.
    let mut program =
        vec![ins(LD_W_ABS, 0, 0, 6), ins(ST_MEM, 0, 0, 0), ins(LD_H_ABS, 0, 0, 10), ins(ST_MEM, 0, 0, 1)];
    for &[a, b, c, d, e, f] in peer_macs {
        let test: [_; PEER_INSTRUCTIONS] = [
            ins(LD_MEM, 0, 0, 0),
            ins(JEQ, 0, 3, u32::from_be_bytes([a, b, c, d])),
            ins(LD_MEM, 0, 0, 1),
            ins(JEQ, 0, 1, u32::from(u16::from_be_bytes([e, f]))),
            ins(RET, 0, 0, verdict),
        ];
        program.extend(test);
    }
    program
}

/// Returns a hit for packets to these sorted VIPs, also behind one more VLAN tag, and a miss for all other frames.
fn to_vips(vips: &[IpAddr], [ranges4, ranges6]: [usize; 2], verdicts: Verdicts) -> Vec<BpfInstruction> {
    let (vips4, vips6) = by_family(vips.iter().copied());
    // Loads the ethertype, and puts the offset of the IP header into the index register.
    let mut program = vec![
        ins(LDX_IMM, 0, 0, ETHERNET),
        ins(LD_H_ABS, 0, 0, 12),
        ins(JEQ, 1, 0, ETHERTYPE_VLAN),
        ins(JEQ, 0, 2, ETHERTYPE_SERVICE_VLAN),
        ins(LDX_IMM, 0, 0, TAGGED),
        ins(LD_H_ABS, 0, 0, 16),
    ];
    let mut ipv4 = vec![ins(LD_W_IND, 0, 0, 16), ins(ST_MEM, 0, 0, 0)];
    ipv4.extend(search(&vips4, ranges4, verdicts));
    program.extend(when(JEQ, ETHERTYPE_IPV4, ipv4));
    program.extend([
        ins(JEQ, 1, 0, ETHERTYPE_IPV6),
        ins(RET, 0, 0, verdicts.miss),
        ins(LD_B_IND, 0, 0, 6),
        ins(JEQ, 0, 4, ICMPV6),
        ins(LD_B_IND, 0, 0, 40),
        ins(JGE, 0, 2, FIRST_DISCOVERY),
        ins(JGT, 1, 0, LAST_DISCOVERY),
        ins(RET, 0, 0, verdicts.miss),
    ]);
    for word in 0..4 {
        program.extend([ins(LD_W_IND, 0, 0, 24 + 4 * word), ins(ST_MEM, 0, 0, word)]);
    }
    program.extend(search(&vips6, ranges6, verdicts));
    program
}

/// The IPv4 and the IPv6 addresses, as keys for a search.
fn by_family(addresses: impl Iterator<Item = IpAddr>) -> (Vec<[u32; 1]>, Vec<[u32; 4]>) {
    let (mut v4, mut v6) = (Vec::new(), Vec::new());
    for address in addresses {
        match address {
            IpAddr::V4(address) => v4.push([address.to_bits()]),
            IpAddr::V6(address) => v6.push(words(address)),
        }
    }
    (v4, v6)
}

fn words(address: Ipv6Addr) -> [u32; 4] {
    [96, 64, 32, 0].map(|shift| (address.to_bits() >> shift) as u32)
}

/// Runs `body` if the comparison of the accumulator with `operand` is true, and skips it otherwise.
fn when(comparison: u16, operand: u32, body: Vec<BpfInstruction>) -> Vec<BpfInstruction> {
    let mut program = skip_unless(comparison, operand, body.len());
    program.extend(body);
    program
}

/// Skips `count` instructions unless the comparison is true. Conditional jumps reach 255 instructions; an unconditional one reaches all.
fn skip_unless(comparison: u16, operand: u32, count: usize) -> Vec<BpfInstruction> {
    match u8::try_from(count) {
        Ok(count) => vec![ins(comparison, 0, count, operand)],
        Err(_) => vec![ins(comparison, 1, 0, operand), ins(JUMP, 0, 0, count as u32)],
    }
}

const fn ins(code: u16, jt: u8, jf: u8, k: u32) -> BpfInstruction {
    BpfInstruction { code, jt, jf, k }
}

#[cfg(test)]
mod tests;
