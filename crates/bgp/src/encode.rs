//! Builds the messages that a speaker sends, with netgauze's codec.

use std::net::{IpAddr, Ipv6Addr};

use netgauze_bgp_pkt::BgpMessage;
use netgauze_bgp_pkt::capabilities::{
    BgpCapability, ExtendedNextHopEncoding, ExtendedNextHopEncodingCapability, FourOctetAsCapability,
    MultiProtocolExtensionsCapability, UnrecognizedCapability,
};
use netgauze_bgp_pkt::community::{Community, LargeCommunity};
use netgauze_bgp_pkt::nlri::{Ipv4Unicast, Ipv4UnicastAddress, Ipv6Unicast, Ipv6UnicastAddress};
use netgauze_bgp_pkt::open::{BgpOpenMessage, BgpOpenMessageParameter};
use netgauze_bgp_pkt::path_attribute::{
    As2PathSegment, As4Path, As4PathSegment, AsPath, AsPathSegmentType, Communities, LargeCommunities,
    LocalPreference, MpReach, MpUnreach, MultiExitDiscriminator, NextHop, OnlyToCustomer, Origin,
    PathAttribute, PathAttributeValue as Value,
};
use netgauze_bgp_pkt::update::BgpUpdateMessage;
use netgauze_iana::address_family::{AddressFamily, AddressType};
use netgauze_parse_utils::WritablePdu as _;

use crate::{Attributes, Families, Role, SessionSettings, Shutdown};

/// Stands for an AS number that does not fit into two bytes (RFC 6793 §9).
const AS_TRANS: u16 = 23_456;

/// RFC 8326 §5.
pub(crate) const GRACEFUL_SHUTDOWN: u32 = 0xffff_0000;

/// The extra length of a path during a graceful shutdown, for routers that ignore the community. It exceeds what one
/// `prepend` can add to a reserve site's path.
const GRACEFUL_PREPEND: u8 = 12;

/// What routers assume for a route without a local preference.
const DEFAULT_LOCAL_PREF: u32 = 100;

// With these limits an UPDATE stays below 4,096 bytes: up to 1,600 of communities, 400 of paths and 1,700 of prefixes.
const MAX_COMMUNITIES: usize = 100;
const MAX_PREPEND: u8 = 60;
const PREFIXES_PER_UPDATE: usize = 100;

/// Appends a message to `out`.
pub(crate) fn write(message: &BgpMessage, out: &mut Vec<u8>) {
    // Writing to a vector fails only for a message that is too long, which the limits above rule out.
    let result = message.write(out);
    debug_assert!(result.is_ok(), "{result:?}");
}

/// Builds the OPEN. An IPv4 session offers IPv4 only, because it has no next hop for IPv6 routes.
pub(crate) fn open(settings: &SessionSettings) -> BgpMessage {
    let family =
        |family| BgpCapability::MultiProtocolExtensions(MultiProtocolExtensionsCapability::new(family));
    let mut capabilities = vec![
        family(AddressType::Ipv4Unicast),
        BgpCapability::RouteRefresh,
        BgpCapability::FourOctetAs(FourOctetAsCapability::new(settings.local_asn)),
    ];
    if settings.next_hop.is_ipv6() {
        let encoding = ExtendedNextHopEncoding::new(AddressType::Ipv4Unicast, AddressFamily::IPv6);
        capabilities.push(family(AddressType::Ipv6Unicast));
        capabilities
            .push(BgpCapability::ExtendedNextHopEncoding(ExtendedNextHopEncodingCapability::new([encoding])));
    }
    if let Some(role) = settings.role {
        capabilities
            .push(BgpCapability::Unrecognized(UnrecognizedCapability::new(Role::CAPABILITY, [role.value()])));
    }
    BgpMessage::Open(BgpOpenMessage::new(
        two_bytes(settings.local_asn),
        u16::try_from(settings.hold_time.as_secs()).unwrap_or(u16::MAX),
        settings.router_id,
        [BgpOpenMessageParameter::new_capabilities(capabilities)],
    ))
}

/// Appends the UPDATEs that withdraw `addresses`.
pub(crate) fn withdraw(settings: &SessionSettings, addresses: &[IpAddr], out: &mut Vec<u8>) {
    for nlri in batches(addresses) {
        let multiprotocol =
            |value| BgpUpdateMessage::new([], path_attributes(vec![Value::MpUnreach(value)]), []);
        let update = match nlri {
            Nlri::V4(nlri) if settings.next_hop.is_ipv4() => BgpUpdateMessage::new(nlri, [], []),
            Nlri::V4(nlri) => multiprotocol(MpUnreach::Ipv4Unicast { nlri }),
            Nlri::V6(nlri) => multiprotocol(MpUnreach::Ipv6Unicast { nlri }),
        };
        write(&BgpMessage::Update(update), out);
    }
}

/// Appends the End-of-RIB markers, for which a restarted router may wait before it selects routes (RFC 4724 §2).
pub(crate) fn end_of_rib(families: Families, out: &mut Vec<u8>) {
    if families.ipv4 {
        write(&BgpMessage::Update(BgpUpdateMessage::new([], [], [])), out);
    }
    if families.ipv6 {
        let empty = Value::MpUnreach(MpUnreach::Ipv6Unicast { nlri: Box::default() });
        write(&BgpMessage::Update(BgpUpdateMessage::new([], path_attributes(vec![empty]), [])), out);
    }
}

/// Appends the UPDATEs that advertise `addresses`. `has_as4` says whether the peer reads four-byte AS numbers.
pub(crate) fn advertise(
    settings: &SessionSettings,
    has_as4: bool,
    attributes: &Attributes,
    addresses: &[IpAddr],
    out: &mut Vec<u8>,
) {
    for nlri in batches(addresses) {
        let mut values = common_values(settings, has_as4, attributes);
        // Routers expect a link-local next hop in the second field (RFC 2545 §3).
        let link_local =
            |next_hop: Ipv6Addr| next_hop.is_unicast_link_local().then_some(next_hop).or(settings.link_local);
        let (reach, plain) = match (nlri, settings.next_hop) {
            (Nlri::V4(nlri), IpAddr::V4(next_hop)) => (Value::NextHop(NextHop::new(next_hop)), nlri),
            (Nlri::V4(nlri), next_hop @ IpAddr::V6(v6)) => {
                let reach = MpReach::Ipv4Unicast { next_hop, next_hop_local: link_local(v6), nlri };
                (Value::MpReach(reach), Box::default())
            }
            (Nlri::V6(nlri), IpAddr::V6(v6)) => {
                let reach =
                    MpReach::Ipv6Unicast { next_hop_global: v6, next_hop_local: link_local(v6), nlri };
                (Value::MpReach(reach), Box::default())
            }
            (Nlri::V6(_), IpAddr::V4(_)) => continue,
        };
        values.push(reach);
        write(&BgpMessage::Update(BgpUpdateMessage::new([], path_attributes(values), plain)), out);
    }
}

/// The prefixes of one UPDATE.
enum Nlri {
    V4(Box<[Ipv4UnicastAddress]>),
    V6(Box<[Ipv6UnicastAddress]>),
}

fn batches(addresses: &[IpAddr]) -> Vec<Nlri> {
    let (mut v4, mut v6) = (Vec::new(), Vec::new());
    for address in addresses {
        match *address {
            IpAddr::V4(host) => {
                v4.extend(Ipv4Unicast::from_net(host.into()).map(|net| Ipv4UnicastAddress::new(None, net)));
            }
            IpAddr::V6(host) => {
                v6.extend(Ipv6Unicast::from_net(host.into()).map(|net| Ipv6UnicastAddress::new(None, net)));
            }
        }
    }
    let v4 = v4.chunks(PREFIXES_PER_UPDATE).map(|chunk| Nlri::V4(chunk.into()));
    v4.chain(v6.chunks(PREFIXES_PER_UPDATE).map(|chunk| Nlri::V6(chunk.into()))).collect()
}

/// Returns all path attributes but the next hop.
fn common_values(settings: &SessionSettings, has_as4: bool, attributes: &Attributes) -> Vec<Value> {
    let mut values = vec![Value::Origin(Origin::IGP)];
    let shutdown =
        attributes.shutdown.map(|stage| if settings.is_internal() { Shutdown::Graceful } else { stage });
    if settings.is_internal() {
        // RFC 4271 §5.1.2 and §5.1.5, and RFC 8326 §4.
        let preference = attributes.local_pref.unwrap_or(DEFAULT_LOCAL_PREF);
        let preference = if shutdown.is_some() { 0 } else { preference };
        values.push(Value::AsPath(AsPath::as4_path_segments([])));
        values.push(Value::LocalPreference(LocalPreference::new(preference)));
    } else {
        let asn = settings.local_asn;
        let extra = match shutdown {
            None => 0,
            Some(Shutdown::Lengthened) => 1,
            Some(Shutdown::Graceful) => GRACEFUL_PREPEND,
        };
        let length = 1 + usize::from(attributes.prepend.saturating_add(extra).min(MAX_PREPEND));
        let wide = [As4PathSegment::new(AsPathSegmentType::AsSequence, vec![asn; length])];
        if has_as4 {
            values.push(Value::AsPath(AsPath::as4_path_segments(wide)));
        } else {
            // RFC 6793 §4.2.2.
            let narrow = As2PathSegment::new(AsPathSegmentType::AsSequence, vec![two_bytes(asn); length]);
            values.push(Value::AsPath(AsPath::as2_path_segments([narrow])));
            values.extend(u16::try_from(asn).is_err().then(|| Value::As4Path(As4Path::new(wide))));
        }
    }
    // RFC 9234 §5.
    if settings.role == Some(Role::Peer) {
        values.push(Value::OnlyToCustomer(OnlyToCustomer::new(settings.local_asn)));
    }
    values.extend(attributes.med.map(|med| Value::MultiExitDiscriminator(MultiExitDiscriminator::new(med))));
    let mut standard: Vec<u32> = attributes.communities.iter().copied().take(MAX_COMMUNITIES).collect();
    if shutdown == Some(Shutdown::Graceful) && !standard.contains(&GRACEFUL_SHUTDOWN) {
        standard.push(GRACEFUL_SHUTDOWN);
    }
    // An empty list is malformed (RFC 7606 §7.8).
    if !standard.is_empty() {
        let standard: Vec<Community> = standard.into_iter().map(Community::new).collect();
        values.push(Value::Communities(Communities::new(standard)));
    }
    if !attributes.large_communities.is_empty() {
        let large = attributes.large_communities.iter().take(MAX_COMMUNITIES);
        let large: Vec<_> =
            large.map(|[asn, first, second]| LargeCommunity::new(*asn, *first, *second)).collect();
        values.push(Value::LargeCommunities(LargeCommunities::new(large)));
    }
    values
}

/// Gives each value its flags, and sorts them by type (RFC 4271 §5) with the prefixes first (RFC 7606 §5.1).
fn path_attributes(mut values: Vec<Value>) -> Vec<PathAttribute> {
    values.sort_by_key(|value| match value {
        Value::MpReach(_) | Value::MpUnreach(_) => 0,
        other => other.path_attribute_type().map_or(u8::MAX, u8::from),
    });
    let with_flags = |value: Value| {
        let (optional, transitive, may_be_long) = match value {
            Value::MpReach(_) | Value::MpUnreach(_) => (true, false, true),
            Value::Communities(_) | Value::LargeCommunities(_) => (true, true, true),
            Value::MultiExitDiscriminator(_) => (true, false, false),
            Value::As4Path(_) | Value::OnlyToCustomer(_) => (true, true, false),
            _ => (false, true, false),
        };
        PathAttribute::from(optional, transitive, false, may_be_long, value).ok()
    };
    values.into_iter().filter_map(with_flags).collect()
}

fn two_bytes(asn: u32) -> u16 {
    u16::try_from(asn).unwrap_or(AS_TRANS)
}
