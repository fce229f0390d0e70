//! Parses and builds ARP (RFC 826, RFC 5227) and NDP (RFC 4861) packets.
//!
//! Received packets have no Ethernet header. Built frames include one.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use phalanx_flow::checksum;
use phalanx_flow::key::ICMPV6;

/// A MAC address.
pub(super) type Mac = [u8; 6];

const BROADCAST: Mac = [0xff; 6];

const ETHERTYPE_ARP: [u8; 2] = [0x08, 0x06];
const ETHERTYPE_IPV6: [u8; 2] = [0x86, 0xdd];

/// The start of an ARP packet for Ethernet and IPv4: hardware type, protocol type, and address lengths 6 and 4.
const ETHERNET_IPV4: [u8; 6] = [0, 1, 8, 0, 6, 4];
const REQUEST: u8 = 1;
const REPLY: u8 = 2;

const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;
/// Flags of an advertisement (RFC 4861 §4.4).
const ROUTER: u8 = 0x80;
const SOLICITED: u8 = 0x40;
const OVERRIDE: u8 = 0x20;
/// The required hop limit. A lower value means that a router forwarded the packet (RFC 4861 §7.1).
const HOP_LIMIT: u8 = 255;
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
const ALL_NODES_MAC: Mac = [0x33, 0x33, 0, 0, 0, 1];

/// The content of an ARP or NDP packet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Parsed {
    /// The IP address that the sender of the ARP or NDP packet claims as its own.
    pub(super) claim: Option<(IpAddr, ClaimKind)>,
    /// Whether the packet is a reply to an ARP [`probe`].
    pub(super) is_probe_reply: bool,
    /// The address resolution request that the packet carries.
    pub(super) query: Option<Query>,
}

/// How a host claims an address (RFC 5227 §2.4).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ClaimKind {
    /// A gratuitous ARP or an unsolicited neighbour advertisement.
    Announcement,
    /// An ARP reply or a solicited neighbour advertisement.
    Reply,
    /// A request for another address, with the claimed address as its sender.
    Request,
}

/// An ARP request or neighbour solicitation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Query {
    /// The IP address that the ARP or NDP request asks for.
    pub(super) address: IpAddr,
    /// The sender's address. It is unspecified during duplicate address detection (RFC 5227 §2.1.1, RFC 4862 §5.4).
    pub(super) requester: IpAddr,
    pub(super) mac: Mac,
}

impl Query {
    /// Returns true if the sender only tests whether the address is in use.
    pub(super) const fn is_probe(&self) -> bool {
        self.requester.is_unspecified()
    }
}

/// Parses an ARP packet.
pub(super) fn parse_arp(packet: &[u8]) -> Option<Parsed> {
    let (start, rest) = packet.split_first_chunk::<6>()?;
    let (&[0, operation], rest) = rest.split_first_chunk::<2>()? else { return None };
    let (mac, rest) = rest.split_first_chunk::<6>()?;
    let (sender, rest) = rest.split_first_chunk::<4>()?;
    let target = rest.get(6..)?.first_chunk::<4>()?;
    if *start != ETHERNET_IPV4 || !matches!(operation, REQUEST | REPLY) {
        return None;
    }
    let (sender, target) = (Ipv4Addr::from(*sender), Ipv4Addr::from(*target));
    let kind = match operation {
        _ if sender == target => ClaimKind::Announcement,
        REQUEST => ClaimKind::Request,
        _ => ClaimKind::Reply,
    };
    let is_query = kind == ClaimKind::Request;
    Some(Parsed {
        claim: (!sender.is_unspecified()).then_some((sender.into(), kind)),
        is_probe_reply: operation == REPLY && target.is_unspecified(),
        query: is_query.then_some(Query { address: target.into(), requester: sender.into(), mac: *mac }),
    })
}

/// Parses an IPv6 neighbour solicitation or advertisement. `from` is the source MAC address of its frame.
pub(super) fn parse_ndp(packet: &[u8], from: Mac) -> Option<Parsed> {
    let (header, message) = packet.split_first_chunk::<40>()?;
    let length = usize::from(u16::from_be_bytes([header[4], header[5]]));
    let message = message.get(..length)?;
    let source = Ipv6Addr::from(*header[8..].first_chunk::<16>()?);
    let destination = Ipv6Addr::from(*header[24..].first_chunk::<16>()?);
    let kind = *message.first()?;
    let target = Ipv6Addr::from(*message.get(8..)?.first_chunk::<16>()?);
    let is_valid = header[6] == ICMPV6
        && header[7] == HOP_LIMIT
        && message.get(1) == Some(&0)
        && !target.is_multicast()
        && icmpv6_checksum(source, destination, message) == 0;
    if !is_valid {
        return None;
    }
    match kind {
        SOLICITATION => {
            let query = Query { address: target.into(), requester: source.into(), mac: from };
            let claim = (!source.is_unspecified()).then_some((source.into(), ClaimKind::Request));
            Some(Parsed { claim, query: Some(query), ..Parsed::default() })
        }
        ADVERTISEMENT => {
            let is_solicited = message.get(4)? & SOLICITED != 0;
            let kind = if is_solicited { ClaimKind::Reply } else { ClaimKind::Announcement };
            Some(Parsed { claim: Some((target.into(), kind)), ..Parsed::default() })
        }
        _ => None,
    }
}

/// Parses a neighbour solicitation that names its sender's MAC address in an option (RFC 4861 §4.3).
pub(super) fn parse_solicitation(packet: &[u8]) -> Option<Query> {
    let query = parse_ndp(packet, [0; 6])?.query.filter(|query| !query.is_probe())?;
    let length = usize::from(u16::from_be_bytes([packet[4], packet[5]]));
    let mut options = packet.get(40 + 24..40 + length)?;
    loop {
        match *options {
            [1, 1, ..] => return Some(Query { mac: *options[2..].first_chunk()?, ..query }),
            [_, units @ 1..=u8::MAX, ..] => options = options.get(8 * usize::from(units)..)?,
            _ => return None,
        }
    }
}

/// Builds the reply that maps the requested address to `mac`.
pub(super) fn reply(query: &Query, mac: Mac, is_router: bool) -> Vec<u8> {
    match (query.address, query.requester) {
        (IpAddr::V4(address), IpAddr::V4(requester)) => {
            arp(query.mac, REPLY, (mac, address), (query.mac, requester))
        }
        (IpAddr::V6(address), IpAddr::V6(requester)) if !requester.is_unspecified() => {
            advertisement(query.mac, requester, address, mac, SOLICITED | flags(is_router))
        }
        // A sender without an address gets its reply by all-nodes multicast (RFC 4861 §7.2.4).
        _ => announcement(query.address, mac, is_router),
    }
}

/// Builds a gratuitous ARP or unsolicited advertisement that maps `address` to `mac` in all neighbour caches
/// (RFC 5227 §3, RFC 4861 §7.2.6).
pub(super) fn announcement(address: IpAddr, mac: Mac, is_router: bool) -> Vec<u8> {
    match address {
        // Use a request, because some hosts ignore unsolicited replies.
        IpAddr::V4(address) => arp(BROADCAST, REQUEST, (mac, address), ([0; 6], address)),
        IpAddr::V6(address) => advertisement(ALL_NODES_MAC, ALL_NODES, address, mac, flags(is_router)),
    }
}

/// Builds a request that any other host with `address` answers by unicast, so that no neighbour cache changes.
///
/// For IPv4 it is an ARP probe (RFC 5227 §2.1.1). For IPv6 it is an ordinary solicitation from `own`, this host's
/// address, because duplicate address detection is answered to all nodes.
pub(super) fn probe(address: IpAddr, mac: Mac, own: Option<IpAddr>) -> Option<Vec<u8>> {
    match (address, own) {
        (IpAddr::V4(address), _) => {
            Some(arp(BROADCAST, REQUEST, (mac, Ipv4Addr::UNSPECIFIED), ([0; 6], address)))
        }
        (IpAddr::V6(_), own) => request(address, None, (own?, mac)),
    }
}

/// Builds a request for `address` from this host's `own` addresses. Without `to`, it goes to any host that may have it.
pub(super) fn request(address: IpAddr, to: Option<Mac>, (own, mac): (IpAddr, Mac)) -> Option<Vec<u8>> {
    match (address, own) {
        (IpAddr::V4(address), IpAddr::V4(own)) => {
            Some(arp(to.unwrap_or(BROADCAST), REQUEST, (mac, own), ([0; 6], address)))
        }
        (IpAddr::V6(address), IpAddr::V6(own)) => {
            // The solicited-node group (RFC 4291 §2.7.1) and its MAC address (RFC 2464 §7).
            let [.., a, b, c] = address.octets();
            let group = Ipv6Addr::from([0xff, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0xff, a, b, c]);
            let to = to.map_or(([0x33, 0x33, 0xff, a, b, c], group), |to| (to, address));
            Some(icmpv6((mac, own), to, ndp_message(SOLICITATION, 0, address, mac)))
        }
        _ => None,
    }
}

/// Returns the flags of all advertisements for an address. A host stops using a router whose advertisement lacks the
/// router flag (RFC 4861 §7.2.5).
const fn flags(is_router: bool) -> u8 {
    if is_router { ROUTER | OVERRIDE } else { OVERRIDE }
}

fn arp(to: Mac, operation: u8, sender: (Mac, Ipv4Addr), target: (Mac, Ipv4Addr)) -> Vec<u8> {
    let mut frame = ethernet(to, sender.0, ETHERTYPE_ARP);
    frame.extend(ETHERNET_IPV4);
    frame.extend([0, operation]);
    for (mac, address) in [sender, target] {
        frame.extend(mac);
        frame.extend(address.octets());
    }
    frame
}

fn advertisement(to: Mac, requester: Ipv6Addr, address: Ipv6Addr, mac: Mac, flags: u8) -> Vec<u8> {
    icmpv6((mac, address), (to, requester), ndp_message(ADVERTISEMENT, flags, address, mac))
}

fn ndp_message(kind: u8, flags: u8, target: Ipv6Addr, mac: Mac) -> Vec<u8> {
    let mut message = vec![kind, 0, 0, 0, flags, 0, 0, 0];
    message.extend(target.octets());
    // The source or target link-layer address option, whose length is one unit of eight bytes (RFC 4861 §4.6.1).
    message.extend([if kind == SOLICITATION { 1 } else { 2 }, 1]);
    message.extend(mac);
    message
}

fn icmpv6(from: (Mac, Ipv6Addr), to: (Mac, Ipv6Addr), mut message: Vec<u8>) -> Vec<u8> {
    let sum = icmpv6_checksum(from.1, to.1, &message).to_be_bytes();
    message[2..4].copy_from_slice(&sum);

    let mut frame = ethernet(to.0, from.0, ETHERTYPE_IPV6);
    frame.extend([0x60, 0, 0, 0, 0, message.len() as u8, ICMPV6, HOP_LIMIT]);
    frame.extend(from.1.octets());
    frame.extend(to.1.octets());
    frame.extend(message);
    frame
}

fn ethernet(to: Mac, from: Mac, ethertype: [u8; 2]) -> Vec<u8> {
    [&to[..], &from, &ethertype].concat()
}

/// Computes the checksum of a message whose checksum field is zero. Returns zero for a message with a valid checksum.
fn icmpv6_checksum(source: Ipv6Addr, destination: Ipv6Addr, message: &[u8]) -> u16 {
    let length = message.len() as u32;
    let pseudo = checksum::pseudo_header(6, &source.octets(), &destination.octets(), ICMPV6, length);
    checksum::finish(pseudo.wrapping_add(checksum::of_slice(message)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn solicitation_names_its_senders_mac_address_unless_it_is_damaged() {
        let [vip, own] = ["2001:db8::100", "2001:db8::50"].map(|text| text.parse().unwrap());
        let mac = [2, 0, 0, 0, 1, 0x50];
        let frame = super::request(vip, None, (own, mac)).unwrap();
        let packet = &frame[14..];
        assert_eq!(parse_solicitation(packet), Some(Query { address: vip, requester: own, mac }));
        assert!((0..packet.len()).all(|length| parse_solicitation(&packet[..length]).is_none()));
        assert_eq!(parse_solicitation(&announcement(vip, mac, false)[14..]), None);
    }

    const OURS: Mac = [2, 0, 0, 0, 0, 1];
    const THEIRS: Mac = [2, 0, 0, 0, 0, 2];

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    fn request(sender: [u8; 4], target: [u8; 4]) -> Vec<u8> {
        arp(BROADCAST, REQUEST, (THEIRS, sender.into()), ([0; 6], target.into()))[14..].to_vec()
    }

    fn solicitation(source: &str) -> Vec<u8> {
        let (IpAddr::V6(source), IpAddr::V6(target)) = (ip(source), ip("2001:db8::1")) else { panic!() };
        let mut packet = advertisement(OURS, source, target, THEIRS, 0)[14..].to_vec();
        packet[8..24].copy_from_slice(&source.octets());
        packet[24..40].copy_from_slice(&target.octets());
        packet[40] = SOLICITATION;
        packet[42..44].fill(0);
        let sum = icmpv6_checksum(source, target, &packet[40..]);
        packet[42..44].copy_from_slice(&sum.to_be_bytes());
        packet
    }

    #[test]
    fn arp_request_gets_a_unicast_reply() {
        let parsed = parse_arp(&request([192, 0, 2, 9], [192, 0, 2, 1])).unwrap();
        assert_eq!(parsed.claim, Some((ip("192.0.2.9"), ClaimKind::Request)));
        let query = parsed.query.unwrap();
        assert_eq!(query.address, ip("192.0.2.1"));
        #[rustfmt::skip]
        let expected = [
            2, 0, 0, 0, 0, 2, 2, 0, 0, 0, 0, 1, 8, 6,
            0, 1, 8, 0, 6, 4, 0, 2,
            2, 0, 0, 0, 0, 1, 192, 0, 2, 1,
            2, 0, 0, 0, 0, 2, 192, 0, 2, 9,
        ];
        assert_eq!(reply(&query, OURS, false), expected);
    }

    #[test]
    fn duplicate_address_probe_is_answered() {
        let parsed = parse_arp(&probe(ip("192.0.2.1"), THEIRS, None).unwrap()[14..]).unwrap();
        assert_eq!(parsed.claim, None);
        let frame = reply(&parsed.query.unwrap(), OURS, false);
        assert_eq!((&frame[..6], &frame[28..32]), (&THEIRS[..], &[192, 0, 2, 1][..]));
        assert!(parse_arp(&frame[14..]).is_some_and(|parsed| parsed.is_probe_reply));
        assert_eq!(parse_arp(&frame[14..]).unwrap().claim, Some((ip("192.0.2.1"), ClaimKind::Reply)));

        let parsed = parse_ndp(&solicitation("::"), THEIRS).unwrap();
        let frame = reply(&parsed.query.unwrap(), OURS, false);
        assert_eq!((&frame[..6], frame[58]), (&ALL_NODES_MAC[..], OVERRIDE));
    }

    #[test]
    fn announcement_is_a_claim_without_a_query() {
        for address in ["192.0.2.1", "2001:db8::1"].map(ip) {
            let frame = announcement(address, OURS, false);
            let parsed =
                if address.is_ipv4() { parse_arp(&frame[14..]) } else { parse_ndp(&frame[14..], OURS) };
            assert_eq!(
                parsed,
                Some(Parsed { claim: Some((address, ClaimKind::Announcement)), ..Parsed::default() })
            );
        }
    }

    #[test]
    fn solicitation_gets_a_unicast_advertisement() {
        let parsed = parse_ndp(&solicitation("2001:db8::9"), THEIRS).unwrap();
        let query = parsed.query.unwrap();
        assert_eq!(parsed.claim, Some((ip("2001:db8::9"), ClaimKind::Request)));
        assert_eq!(query.address, ip("2001:db8::1"));
        let frame = reply(&query, OURS, false);
        assert_eq!((&frame[..6], frame[54], frame[58]), (&THEIRS[..], ADVERTISEMENT, SOLICITED | OVERRIDE));
        assert_eq!(&frame[78..], [2, 1, 2, 0, 0, 0, 0, 1]);
        assert_eq!(parse_ndp(&frame[14..], OURS).unwrap().claim, Some((ip("2001:db8::1"), ClaimKind::Reply)));
    }

    #[test]
    fn all_advertisements_of_a_gateway_have_the_router_flag() {
        let reply = |from| reply(&parse_ndp(&solicitation(from), THEIRS).unwrap().query.unwrap(), OURS, true);
        let frames = [reply("2001:db8::9"), reply("::"), announcement(ip("2001:db8::1"), OURS, true)];
        assert_eq!(frames.map(|frame| frame[58]), [0xe0, 0xa0, 0xa0]);
    }

    #[test]
    fn ipv6_probe_is_a_solicitation_from_the_own_address() {
        let (vip, own) = (ip("2001:db8::12:3456"), ip("2001:db8::9"));
        let frame = probe(vip, OURS, Some(own)).unwrap();
        assert_eq!((&frame[..6], frame[78]), (&[0x33, 0x33, 0xff, 0x12, 0x34, 0x56][..], 1));
        let query = parse_ndp(&frame[14..], OURS).unwrap().query;
        assert_eq!(query, Some(Query { address: vip, requester: own, mac: OURS }));
        assert_eq!(probe(vip, OURS, None), None);
    }

    #[test]
    fn corrupt_truncated_and_routed_packets_are_ignored() {
        let (arp, solicitation) = (request([192, 0, 2, 9], [192, 0, 2, 1]), solicitation("2001:db8::9"));
        for length in 0..28 {
            assert_eq!(parse_arp(&arp[..length]), None);
        }
        for length in 0..solicitation.len() {
            assert_eq!(parse_ndp(&solicitation[..length], THEIRS), None);
        }
        for at in [1, 4, 7] {
            let mut other = arp.clone();
            other[at] ^= 0x10;
            assert_eq!(parse_arp(&other), None, "{at}");
        }
        for at in [6, 7, 30, 41, 50] {
            let mut other = solicitation.clone();
            other[at] ^= 1;
            assert_eq!(parse_ndp(&other, THEIRS), None, "{at}");
        }
    }
}
