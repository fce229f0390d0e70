//! nftables tables that lead packets through the host's input firewall, and send those that pass it out on `lo`.
//!
//! ```text
//!  prerouting: the host's chains, mark ─► routing ─► input: unmark, the host's chains, dup and drop ─► egress of lo
//! ```
//! The host's chains never see the mark, which only makes the packet [local](crate::HiddenRoutes). The original is dropped
//! before connection tracking confirms it, so it leaves no entry. The copy leaves on `lo`, because a firewall that denies
//! outgoing packets lets that device pass. `dup` exists only in the families `ip` and `ip6`, so each has a table.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use libc::{
    NF_ACCEPT, NF_DROP, NFT_CMP_EQ, NFT_PAYLOAD_NETWORK_HEADER, NFT_PAYLOAD_TRANSPORT_HEADER, NFT_RETURN,
};

use crate::nftables::{
    Chain, DESTINATION_MAC, Expression, OwnedTable, SOURCE_MAC, Set, append_protocol_and_port, arrives_on,
    bitwise, compare, compare_mac, constant, duplicate_to, family_and_octets, is_in, is_not_in, jump, meta,
    payload, store_mark, translate, transparent_proxy, verdict,
};
use crate::{AddressPorts, Family, LOOPBACK, Mac, Result};

/// The priorities before and after all of the host's chains. Connection tracking confirms an IPv6 entry at `LAST + 1`.
const FIRST: i32 = i32::MIN + 1;
const LAST: i32 = i32::MAX - 2;
/// The first priority that a NAT chain may have.
const FIRST_OF_NAT: i32 = -199;

/// The offset of the flags in an IPv4 header, and one of them (RFC 791 §3.1).
const FLAGS_AT: i32 = 6;
const DONT_FRAGMENT: u8 = 0x40;

/// The numbers by which `nft` shows a set's keys. Those of a concatenation take six bits each.
const IPV4_TYPE: i32 = 7;
const IPV6_TYPE: i32 = 8;
const MAC_TYPE: i32 = 9;
const PROTOCOL_TYPE: i32 = 12;
const PORT_TYPE: i32 = 13;

/// An interface whose frames take the detour, if they are for one of its MAC addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entrance {
    /// The interface's index.
    pub index: u32,
    /// The destinations that are this host's. With `br_netfilter`, the frames for a bridge's guests pass `prerouting` too.
    pub macs: Vec<Mac>,
    /// The mark with which its packets leave on `lo`.
    pub mark: u32,
}

/// Which packets take an [`InputDetour`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DetourRules {
    /// The bit of the mark that makes a packet local.
    pub routing_mark: u32,
    /// The bits that an [`Entrance::mark`] gets if an IPv4 packet had no DF, which `dup` sets. It may be 0.
    pub mark_without_df: u32,
    /// Where the packets arrive.
    pub entrances: Vec<Entrance>,
    /// The packets' destinations.
    pub ports: Vec<AddressPorts>,
    /// Exceptions from the ranges among `ports`.
    pub exempt_ports: Vec<AddressPorts>,
    /// The senders whose frames to `served` take no detour.
    pub senders: Vec<Mac>,
    /// The addresses at which this host has a server for those senders.
    pub served: BTreeSet<IpAddr>,
    /// On a host with NAT, the addresses that the host uses itself. Only their packets on the detour are exempt from
    /// destination NAT, but all packets to the other addresses of `ports`. With `None`, the tables have no NAT chain,
    /// which would turn connection tracking on.
    pub translated: Option<BTreeSet<IpAddr>>,
    /// Marks to clear before the host's chains see them.
    pub cleared_marks: Vec<u32>,
}

/// Owns the tables, which the kernel removes however the process ends.
#[derive(Debug)]
pub struct InputDetour {
    tables: [(Family, OwnedTable); 2],
    installed: Option<DetourRules>,
}

impl InputDetour {
    /// Changes nothing until [`Self::set`]. `name` is that of the tables.
    pub fn new(name: &str) -> Self {
        Self { tables: tables(name), installed: None }
    }

    /// Checks that the kernel has all that the tables need, and changes nothing.
    pub fn check_support(name: &str) -> Result<()> {
        let rules = DetourRules {
            entrances: vec![Entrance { index: LOOPBACK, macs: vec![Mac::default()], mark: 1 }],
            ..DetourRules::default()
        };
        let [(family, table), _] = tables(name);
        table.try_out(&sets(family, &rules), &chains(family, &rules))
    }

    /// Replaces the rules, if they have changed. After an error, the next call tries again.
    pub fn set(&mut self, rules: &DetourRules) -> Result<()> {
        if self.installed.as_ref() == Some(rules) {
            return Ok(());
        }
        self.installed = None;
        let mut result = Ok(());
        for (family, table) in &mut self.tables {
            let replaced = if of_family(*family, &rules.ports).next().is_some() {
                table.replace_with_sets(&sets(*family, rules), &chains(*family, rules))
            } else {
                table.replace(&[])
            };
            result = result.and(replaced);
        }
        self.installed = result.is_ok().then(|| rules.clone());
        result
    }
}

/// Which packets a [`ProbeTrap`] takes.
#[derive(Clone, Debug)]
pub struct TrapRules {
    /// The packets' destinations.
    pub addresses: BTreeSet<IpAddr>,
    /// Their source port.
    pub source_port: u16,
    /// See [`DetourRules::cleared_marks`].
    pub cleared_marks: Vec<u32>,
    /// See [`DetourRules::routing_mark`].
    pub routing_mark: u32,
    /// The mark with which those that pass the firewall leave on `lo`.
    pub mark: u32,
}

/// A detour for made-up packets, which also keeps the firewall's refusals of them from leaving the host. Its tables last until
/// this value is dropped.
#[derive(Debug)]
pub struct ProbeTrap {
    _tables: [(Family, OwnedTable); 2],
}

impl ProbeTrap {
    /// Adds the tables with this name.
    pub fn set(name: &str, rules: &TrapRules) -> Result<Self> {
        let mut tables = tables(name);
        for (family, table) in &mut tables {
            let set = address_set(*family, "addresses", rules.addresses.iter().copied());
            if !set.keys.is_empty() {
                table.replace_with_sets(&[set], &trap_chains(*family, rules))?;
            }
        }
        Ok(Self { _tables: tables })
    }
}

/// Undoes what the detour has done to an IP packet: `dup` lowers the TTL, and sets DF.
pub fn restore_duplicate(packet: &mut [u8], had_df: bool) {
    match packet {
        [0x40..=0x4f, _, _, _, _, _, flags, _, ttl, _, high, low, ..] => {
            // Both bytes are the upper half of their word (RFC 1624 §3).
            let mut sum = u32::from(!u16::from_be_bytes([*high, *low]));
            sum += u32::from(!(u16::from(*flags) << 8)) + u32::from(!(u16::from(*ttl) << 8));
            if !had_df {
                *flags &= !DONT_FRAGMENT;
            }
            *ttl = ttl.wrapping_add(1);
            sum += (u32::from(*flags) << 8) + (u32::from(*ttl) << 8);
            sum = (sum & 0xffff) + (sum >> 16);
            [*high, *low] = (!((sum + (sum >> 16)) as u16)).to_be_bytes();
        }
        [0x60..=0x6f, _, _, _, _, _, _, hop_limit, ..] => *hop_limit = hop_limit.wrapping_add(1),
        _ => {}
    }
}

fn tables(name: &str) -> [(Family, OwnedTable); 2] {
    [Family::V4, Family::V6].map(|family| (family, OwnedTable::of_family(name.to_owned(), number_of(family))))
}

fn sets(family: Family, rules: &DetourRules) -> Vec<Set> {
    let port_set = |name, ports: &[AddressPorts]| {
        let key = |ports: &AddressPorts| {
            let [high, low] = ports.range.start().to_be_bytes();
            [&family_and_octets(ports.address).1[..], &[ports.protocol, 0, 0, 0, high, low, 0, 0]].concat()
        };
        let keys = of_family(family, ports).filter(|ports| ports.range.len() == 1).map(key).collect();
        let key_type = (address_type(family) << 6 | PROTOCOL_TYPE) << 6 | PORT_TYPE;
        Set { name, key_type, key_bytes: address_bytes(family) + 8, keys }
    };
    let senders: BTreeSet<Vec<u8>> = rules.senders.iter().map(|mac| mac.0.to_vec()).collect();
    vec![
        address_set(family, "addresses", rules.ports.iter().map(|ports| ports.address)),
        address_set(family, "served", rules.served.iter().copied()),
        address_set(family, "translated", rules.translated.iter().flatten().copied()),
        port_set("ports", &rules.ports),
        port_set("exempt_ports", &rules.exempt_ports),
        Set { name: "senders", key_type: MAC_TYPE, key_bytes: 6, keys: senders.into_iter().collect() },
    ]
}

fn address_set(family: Family, name: &'static str, addresses: impl Iterator<Item = IpAddr>) -> Set {
    let addresses: BTreeSet<IpAddr> = addresses.filter(|address| Family::of(*address) == family).collect();
    let keys = addresses.into_iter().map(|address| family_and_octets(address).1).collect();
    Set { name, key_type: address_type(family), key_bytes: address_bytes(family), keys }
}

/// The host's other traffic meets only one lookup of its destination in each base chain.
fn chains(family: Family, rules: &DetourRules) -> Vec<Chain> {
    let for_addresses = |chain| vec![vec![destination(family), is_in("addresses"), jump(chain)]];
    let selection = || vec![vec![jump("select_sender")], vec![jump("select_port")]];
    let change_mark = |bit| set_bit(rules.routing_mark, bit);
    // A copy that nothing has taken from `lo` would reach a server of this host.
    let drop_copy = |entrance: &Entrance| {
        vec![
            meta(libc::NFT_META_MARK),
            bitwise(&(!rules.mark_without_df).to_ne_bytes(), &[0; 4]),
            compare(NFT_CMP_EQ, &entrance.mark.to_ne_bytes()),
            verdict(NF_DROP),
        ]
    };
    let unmarking = rules.entrances.iter().map(drop_copy).chain([change_mark(0)]);
    let mut chains = vec![
        Chain::filter("prerouting", libc::NF_INET_PRE_ROUTING, LAST, for_addresses("make_local")),
        Chain::filter("input_first", libc::NF_INET_LOCAL_IN, FIRST, for_addresses("unmark")),
        Chain::filter("input_last", libc::NF_INET_LOCAL_IN, LAST, for_addresses("send_back")),
        // Without its rule or route, a host that forwards would send the packet on, past the input chains.
        Chain::filter("forward", libc::NF_INET_FORWARD, FIRST, vec![drop_marked(family, rules.routing_mark)]),
        Chain::regular("select_sender", sender_selection(family, rules)),
        Chain::regular("select_port", port_selection(family, rules)),
        Chain::regular("make_local", [selection(), vec![change_mark(rules.routing_mark)]].concat()),
        Chain::regular("unmark", unmarking.collect()),
        Chain::regular("send_back", [selection(), sending_back(family, rules)].concat()),
        // Nothing calls this chain. Its rule turns reassembly on without connection tracking, so that `prerouting` sees the
        // ports of a fragmented packet.
        Chain::regular("reassemble", vec![transparent_proxy(number_of(family)).into()]),
    ];
    if !rules.cleared_marks.is_empty() {
        chains.push(mark_clearing(&rules.cleared_marks));
    }
    if rules.translated.is_some() {
        // A connection that has a mapping meets no other NAT chain, such as that for the ports that Docker publishes.
        let to_itself = [destination(family), translate(number_of(family))];
        let of_others = [&[destination(family), is_not_in("translated")][..], &to_itself].concat();
        let on_arrival = [vec![of_others.clone()], selection(), vec![to_itself.into()]].concat();
        chains.extend([
            Chain::nat(
                "nat_prerouting",
                libc::NF_INET_PRE_ROUTING,
                FIRST_OF_NAT,
                for_addresses("keep_received"),
            ),
            Chain::nat("nat_output", libc::NF_INET_LOCAL_OUT, FIRST_OF_NAT, for_addresses("keep_sent")),
            Chain::regular("keep_received", on_arrival),
            Chain::regular("keep_sent", vec![of_others]),
        ]);
    }
    chains
}

/// Returns for the frames that take the detour, and accepts all others.
fn sender_selection(family: Family, rules: &DetourRules) -> Vec<Vec<Expression>> {
    let from_sender = vec![
        destination(family),
        is_in("served"),
        meta(libc::NFT_META_IIFTYPE),
        compare(NFT_CMP_EQ, &libc::ARPHRD_ETHER.to_ne_bytes()),
        payload(libc::NFT_PAYLOAD_LL_HEADER, SOURCE_MAC, 6),
        is_in("senders"),
        verdict(NF_ACCEPT),
    ];
    // Every first packet runs the selection up to three times, so it has no rule that cannot match.
    let mut selection = Vec::from_iter((!rules.senders.is_empty()).then_some(from_sender));
    for entrance in &rules.entrances {
        for mac in &entrance.macs {
            let to_host = compare_mac(DESTINATION_MAC, NFT_CMP_EQ, *mac);
            selection.push([&arrives_on(entrance.index)[..], &to_host, &[verdict(NFT_RETURN)]].concat());
        }
    }
    selection.push(vec![verdict(NF_ACCEPT)]);
    selection
}

/// Returns for the ports that take the detour, and accepts all others.
fn port_selection(family: Family, rules: &DetourRules) -> Vec<Vec<Expression>> {
    let mut selection = Vec::new();
    for (set, ports, code) in
        [("exempt_ports", &rules.exempt_ports, NF_ACCEPT), ("ports", &rules.ports, NFT_RETURN)]
    {
        let [protocol, port] = append_protocol_and_port(address_bytes(family));
        if of_family(family, ports).any(|ports| ports.range.len() == 1) {
            selection.push(vec![destination(family), protocol, port, is_in(set), verdict(code)]);
        }
        for AddressPorts { address, protocol, range } in
            of_family(family, ports).filter(|ports| ports.range.len() > 1)
        {
            selection.push(vec![
                destination(family),
                compare(NFT_CMP_EQ, &family_and_octets(*address).1),
                meta(libc::NFT_META_L4PROTO),
                compare(NFT_CMP_EQ, &[*protocol]),
                payload(NFT_PAYLOAD_TRANSPORT_HEADER, 2, 2),
                compare(libc::NFT_CMP_GTE, &range.start().to_be_bytes()),
                compare(libc::NFT_CMP_LTE, &range.end().to_be_bytes()),
                verdict(code),
            ]);
        }
    }
    selection.push(vec![verdict(NF_ACCEPT)]);
    selection
}

/// The rules test no TCP flags, because any segment comes this way if it was fragmented.
fn sending_back(family: Family, rules: &DetourRules) -> Vec<Vec<Expression>> {
    let lacks_df = [
        payload(NFT_PAYLOAD_NETWORK_HEADER, FLAGS_AT, 2),
        bitwise(&[DONT_FRAGMENT, 0], &[0, 0]),
        compare(NFT_CMP_EQ, &[0, 0]),
    ];
    let mut sending = Vec::new();
    for Entrance { index, mark, .. } in &rules.entrances {
        if family == Family::V4 && rules.mark_without_df != 0 {
            let send = send_on_loopback(family, mark | rules.mark_without_df);
            sending.push([&arrives_on(*index)[..], &lacks_df, &send].concat());
        }
        sending.push([&arrives_on(*index)[..], &send_on_loopback(family, *mark)].concat());
    }
    sending
}

fn trap_chains(family: Family, rules: &TrapRules) -> Vec<Chain> {
    /// The size of an ICMP header, which the quoted packet follows.
    const ICMP_BYTES: i32 = 8;
    let (icmp, source_at, header_bytes) = match family {
        Family::V4 => (libc::IPPROTO_ICMP, 12, 20),
        Family::V6 => (libc::IPPROTO_ICMPV6, 8, 40),
    };
    let has_protocol = |protocol: i32| [meta(libc::NFT_META_L4PROTO), compare(NFT_CMP_EQ, &[protocol as u8])];
    let has_port_at = |offset| {
        [
            payload(NFT_PAYLOAD_TRANSPORT_HEADER, offset, 2),
            compare(NFT_CMP_EQ, &rules.source_port.to_be_bytes()),
        ]
    };
    let has_address_at =
        |header, offset| [payload(header, offset, address_bytes(family)), is_in("addresses")];
    let quoted_destination_at = ICMP_BYTES + source_at + address_bytes(family) as i32;

    let for_probes = |action: Vec<Expression>| {
        vec![[&[destination(family), is_in("addresses")][..], &has_port_at(0), &action].concat()]
    };
    let bit = rules.routing_mark;
    let reset = [
        has_protocol(libc::IPPROTO_TCP),
        has_address_at(NFT_PAYLOAD_NETWORK_HEADER, source_at),
        has_port_at(2),
    ];
    let error = [
        has_protocol(icmp),
        has_address_at(NFT_PAYLOAD_TRANSPORT_HEADER, quoted_destination_at),
        has_port_at(ICMP_BYTES + header_bytes),
    ];
    let refusals = [reset, error].map(|tests| [tests.as_flattened(), &[verdict(NF_DROP)]].concat());
    vec![
        mark_clearing(&rules.cleared_marks),
        Chain::filter("prerouting", libc::NF_INET_PRE_ROUTING, LAST, for_probes(set_bit(bit, bit))),
        Chain::filter("input_first", libc::NF_INET_LOCAL_IN, FIRST, for_probes(set_bit(bit, 0))),
        Chain::filter(
            "input_last",
            libc::NF_INET_LOCAL_IN,
            LAST - 1,
            for_probes(send_on_loopback(family, rules.mark)),
        ),
        Chain::filter("output", libc::NF_INET_LOCAL_OUT, FIRST, refusals.into()),
    ]
}

fn drop_marked(family: Family, bit: u32) -> Vec<Expression> {
    let bit = bit.to_ne_bytes();
    vec![
        meta(libc::NFT_META_MARK),
        bitwise(&bit, &[0; 4]),
        compare(NFT_CMP_EQ, &bit),
        destination(family),
        is_in("addresses"),
        verdict(NF_DROP),
    ]
}

/// Gives the mark's `bit` the value that it has in `value`.
fn set_bit(bit: u32, value: u32) -> Vec<Expression> {
    vec![meta(libc::NFT_META_MARK), bitwise(&(!bit).to_ne_bytes(), &value.to_ne_bytes()), store_mark()]
}

fn mark_clearing(marks: &[u32]) -> Chain {
    let clear = |mark: &u32| [has_mark(*mark), [constant(&[0; 4]), store_mark()]].concat();
    Chain::filter("clear_marks", libc::NF_INET_PRE_ROUTING, FIRST, marks.iter().map(clear).collect())
}

/// `meta mark set MARK dup to LOCALHOST device lo drop`.
fn send_on_loopback(family: Family, mark: u32) -> Vec<Expression> {
    let localhost = match family {
        Family::V4 => IpAddr::V4(Ipv4Addr::LOCALHOST),
        Family::V6 => IpAddr::V6(Ipv6Addr::LOCALHOST),
    };
    [
        &[constant(&mark.to_ne_bytes()), store_mark()][..],
        &duplicate_to(localhost, LOOPBACK),
        &[verdict(NF_DROP)],
    ]
    .concat()
}

fn has_mark(mark: u32) -> [Expression; 2] {
    [meta(libc::NFT_META_MARK), compare(NFT_CMP_EQ, &mark.to_ne_bytes())]
}

/// Loads the destination address.
fn destination(family: Family) -> Expression {
    payload(NFT_PAYLOAD_NETWORK_HEADER, if family == Family::V4 { 16 } else { 24 }, address_bytes(family))
}

fn of_family(family: Family, ports: &[AddressPorts]) -> impl Iterator<Item = &AddressPorts> {
    ports.iter().filter(move |ports| Family::of(ports.address) == family)
}

const fn number_of(family: Family) -> i32 {
    match family {
        Family::V4 => libc::NFPROTO_IPV4,
        Family::V6 => libc::NFPROTO_IPV6,
    }
}

const fn address_type(family: Family) -> i32 {
    match family {
        Family::V4 => IPV4_TYPE,
        Family::V6 => IPV6_TYPE,
    }
}

const fn address_bytes(family: Family) -> usize {
    match family {
        Family::V4 => 4,
        Family::V6 => 16,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ipv4_header(flags: u8, ttl: u8, id: u16) -> Vec<u8> {
        let [high, low] = id.to_be_bytes();
        let mut header = vec![0x45, 0, 0, 40, high, low, flags, 0, ttl, 6, 0, 0, 192, 0, 2, 1, 192, 0, 2, 2];
        let sum: u32 = header.as_chunks().0.iter().map(|word| u32::from(u16::from_be_bytes(*word))).sum();
        let folded = (sum & 0xffff) + (sum >> 16);
        header[10..12].copy_from_slice(&(!((folded + (folded >> 16)) as u16)).to_be_bytes());
        header
    }

    #[test]
    fn restored_ipv4_header_equals_the_original() {
        for id in 0..=u16::MAX {
            for original in [DONT_FRAGMENT, 0] {
                let mut header = ipv4_header(DONT_FRAGMENT, 63, id);
                restore_duplicate(&mut header, original != 0);
                assert_eq!(header, ipv4_header(original, 64, id));
            }
        }
    }
}
