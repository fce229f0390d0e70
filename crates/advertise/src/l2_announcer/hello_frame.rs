//! The hello, a frame by which members find each other on a LAN.
//!
//! A hello is a gratuitous ARP for the member's own address, so that it passes wherever a VIP's announcement would. A
//! trailer, which other hosts take for padding, identifies the member:
//!
//! ```text
//!   ARP (28 bytes) │ "PHX1" │ cluster (4) │ member (4) │ members that the sender hears (16) │ "S" │ addresses
//! ```
//! Only a member that has neither joined nor formed a cluster sends the "S". Only one whose bond sends from several MAC
//! addresses lists them: a count, and the addresses. A zero then stands in for a missing "S".
//! Like ARP itself, it is not authenticated.

use std::net::{IpAddr, Ipv4Addr};

use phalanx_flow::MemberId;
use phalanx_membership::Digest;

use super::packets::{self, Mac};

/// The first bytes of a hello frame's trailer, which identify it as Phalanx's.
pub(crate) const MAGIC: [u8; 4] = *b"PHX1";

/// The last byte of a starting member's hello.
const STARTING: u8 = b'S';

/// The length of an ARP packet for Ethernet and IPv4.
const ARP_BYTES: usize = 28;

/// The length of a hello up to the byte [`STARTING`].
const FIXED_BYTES: usize = ARP_BYTES + 28;

/// The most MAC addresses in a hello. The BPF program accepts frames for as many.
const MAX_ADDRESSES: usize = 8;

/// The content of a hello frame, by which members find each other on a LAN.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Hello {
    /// A hash of the cluster's name.
    pub(crate) cluster: u32,
    pub(crate) member: MemberId,
    /// The members whose hello frames the sender receives on this LAN.
    pub(crate) hears: MemberSet,
    /// The sender is not active yet.
    pub(crate) is_starting: bool,
}

/// A set of members with a fixed size. IDs that are equal modulo 128 share a bit, which can hide a one-way link but
/// never invent one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct MemberSet(u128);

impl Hello {
    /// Reads the trailer of an ARP packet. Later versions may append to it.
    pub(crate) fn parse(packet: &[u8]) -> Option<Self> {
        let rest = packet.get(ARP_BYTES..)?.strip_prefix(&MAGIC)?;
        let (cluster, rest) = rest.split_first_chunk()?;
        let (member, rest) = rest.split_first_chunk()?;
        let (hears, rest) = rest.split_first_chunk()?;
        Some(Self {
            cluster: u32::from_be_bytes(*cluster),
            member: MemberId(u32::from_be_bytes(*member)),
            hears: MemberSet(u128::from_be_bytes(*hears)),
            is_starting: rest.first() == Some(&STARTING),
        })
    }

    /// Builds the frame. `own` is this host's IPv4 address on the LAN; without one, the frame claims no address.
    pub(super) fn frame(&self, mac: Mac, own: Option<IpAddr>) -> Vec<u8> {
        let own = own.filter(IpAddr::is_ipv4).unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED));
        let mut frame = packets::announcement(own, mac, false);
        frame.extend(MAGIC);
        frame.extend(self.cluster.to_be_bytes());
        frame.extend(self.member.0.to_be_bytes());
        frame.extend(self.hears.0.to_be_bytes());
        frame.extend(self.is_starting.then_some(STARTING));
        frame
    }
}

/// Appends to a hello's frame the further MAC addresses from which its sender's frames may come.
pub(super) fn append_port_macs(frame: &mut Vec<u8>, own: Mac, ports: &[Mac]) {
    if ports.is_empty() {
        return;
    }
    // The frame has an Ethernet header of 14 bytes.
    frame.resize(14 + FIXED_BYTES + 1, 0);
    // The bond may send the hello itself from any port, so the interface's own address is listed too.
    let macs: Vec<Mac> = std::iter::once(own).chain(ports.iter().copied()).take(MAX_ADDRESSES).collect();
    frame.push(macs.len() as u8);
    frame.extend(macs.as_flattened());
}

/// Returns the MAC addresses that a hello lists.
pub(super) fn listed_macs(packet: &[u8]) -> &[Mac] {
    let Some((count, rest)) = packet.get(FIXED_BYTES + 1..).and_then(<[u8]>::split_first) else { return &[] };
    rest.as_chunks().0.get(..usize::from(*count).min(MAX_ADDRESSES)).unwrap_or_default()
}

/// Returns the value of [`Hello::cluster`] for a cluster's name.
pub(crate) fn cluster_hash(name: &str) -> u32 {
    Digest::of(name.as_bytes()).0 as u32
}

/// Returns the IPv4 address from which a hello was sent, if its sender has one on the LAN.
pub(crate) fn sender(packet: &[u8]) -> Option<IpAddr> {
    packets::parse_arp(packet)?.claim.map(|(address, _)| address)
}

impl MemberSet {
    pub(super) const fn contains(self, member: MemberId) -> bool {
        self.0 & bit(member) != 0
    }
}

impl FromIterator<MemberId> for MemberSet {
    fn from_iter<I: IntoIterator<Item = MemberId>>(members: I) -> Self {
        Self(members.into_iter().fold(0, |set, member| set | bit(member)))
    }
}

const fn bit(member: MemberId) -> u128 {
    1 << (member.0 % u128::BITS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hello_round_trips_and_truncated_or_plain_arp_is_none() {
        let hears = [MemberId(1), MemberId(u32::MAX)].into_iter().collect();
        let hello = Hello { cluster: 7, member: MemberId(300), hears, is_starting: false };
        let packet = hello.frame([2; 6], Some([192, 0, 2, 11].into())).split_off(14);
        assert_eq!(Hello::parse(&packet), Some(hello));
        let starting = Hello { is_starting: true, ..hello };
        assert_eq!(Hello::parse(&starting.frame([2; 6], None)[14..]), Some(starting));
        assert_eq!(sender(&packet), Some([192, 0, 2, 11].into()));
        assert!(hears.contains(MemberId(u32::MAX)) && !hears.contains(MemberId(2)));
        assert!((0..packet.len()).all(|length| Hello::parse(&packet[..length]).is_none()));
        assert_eq!(Hello::parse(&[&packet[..ARP_BYTES], &[0; 40]].concat()), None);
    }

    #[test]
    fn port_addresses_round_trip_and_leave_the_hello_unchanged() {
        for is_starting in [false, true] {
            let hello = Hello { cluster: 7, member: MemberId(1), hears: MemberSet::default(), is_starting };
            let mut frame = hello.frame([2; 6], None);
            append_port_macs(&mut frame, [2; 6], &[]);
            assert_eq!(frame, hello.frame([2; 6], None));
            append_port_macs(&mut frame, [2; 6], &[[STARTING; 6]]);
            let packet = &frame[14..];
            assert_eq!(Hello::parse(packet), Some(hello));
            assert_eq!(listed_macs(packet), [[2; 6], [STARTING; 6]]);
            assert!((0..packet.len()).all(|length| listed_macs(&packet[..length]).is_empty()));
        }
    }

    #[test]
    fn hello_keeps_its_released_bytes() {
        let hears = [MemberId(1), MemberId(130)].into_iter().collect();
        let hello = Hello { cluster: cluster_hash("lab"), member: MemberId(300), hears, is_starting: true };
        let mut frame = hello.frame([2; 6], Some([192, 0, 2, 11].into()));
        append_port_macs(&mut frame, [2; 6], &[[4; 6]]);
        phalanx_testkit::released::assert_same(crate::vip_offer::tests::RELEASED, "hello", &frame);
        assert_eq!(
            (Hello::parse(&frame[14..]), listed_macs(&frame[14..])),
            (Some(hello), &[[2; 6], [4; 6]][..])
        );
    }

    #[test]
    fn hello_without_an_ipv4_address_neither_claims_nor_asks() {
        let hello =
            Hello { cluster: 7, member: MemberId(1), hears: MemberSet::default(), is_starting: false };
        let frame = hello.frame([2; 6], "2001:db8::11".parse().ok());
        assert_eq!(packets::parse_arp(&frame[14..]), Some(packets::Parsed::default()));
    }
}
