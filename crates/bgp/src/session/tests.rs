//! Tests of a session against hand-written bytes. Most of them are mistakes that other speakers have made.

use netgauze_bgp_pkt::wire::deserializer::BgpParsingContext;
use netgauze_parse_utils::reader::SliceReader;
use netgauze_parse_utils::traits::ParseFromWithOneInput as _;
use proptest::prelude::*;

use super::*;
use crate::Shutdown;
use crate::decode::MAX_MESSAGE_BYTES;

const SECOND: Duration = Duration::from_secs(1);
const VIP: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));
const EXTERNAL: SessionSettings = SessionSettings {
    local_asn: 65_001,
    peer_asn: Some(65_000),
    router_id: Ipv4Addr::new(10, 0, 0, 9),
    hold_time: Duration::from_secs(30),
    next_hop: IpAddr::V4(Ipv4Addr::new(10, 0, 1, 11)),
    link_local: None,
    role: None,
};

// Capabilities.
const IPV4: &[u8] = &[1, 4, 0, 1, 0, 1];
const IPV6: &[u8] = &[1, 4, 0, 2, 0, 1];
const EXTENDED_NEXT_HOP: &[u8] = &[5, 6, 0, 1, 0, 1, 0, 2];
const AS4: &[u8] = &[65, 4, 0, 0, 0xfd, 0xe8];

fn frame(kind: u8, body: &[u8]) -> Vec<u8> {
    [&[0xff; 16][..], &(19 + body.len() as u16).to_be_bytes(), &[kind], body].concat()
}

/// The OPEN of router 10.0.1.1 in AS 65000, with a hold time of 9 s.
fn open(capabilities: &[&[u8]]) -> Vec<u8> {
    let list = capabilities.concat();
    let length = list.len() as u8;
    frame(1, &[&[4, 0xfd, 0xe8, 0, 9, 10, 0, 1, 1, length + 2, 2, length][..], &list].concat())
}

fn update(attributes: &[u8], prefixes: &[u8]) -> Vec<u8> {
    frame(2, &[&[0, 0][..], &(attributes.len() as u16).to_be_bytes(), attributes, prefixes].concat())
}

fn established(settings: SessionSettings, capabilities: &[&[u8]]) -> (Instant, Session) {
    let now = crate::test_epoch();
    let mut session = Session::new(now, settings);
    session.handle_bytes(now, &[open(capabilities), frame(4, &[])].concat());
    assert_eq!(session.state(), &State::Established);
    session.poll_transmit();
    (now, session)
}

fn advertise(session: &mut Session, addresses: &[IpAddr], attributes: Attributes) -> Vec<u8> {
    let attributes = Arc::new(attributes);
    session
        .set_routes(Arc::new(addresses.iter().map(|address| (*address, Arc::clone(&attributes))).collect()));
    session.poll_transmit()
}

fn contains(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|window| window == part)
}

fn over_ipv6() -> SessionSettings {
    SessionSettings { next_hop: "fd00::11".parse().unwrap(), ..EXTERNAL }
}

fn reason(session: &Session) -> &str {
    if let State::Closed(reason) = session.state() { reason } else { "" }
}

#[test]
fn open_offers_multiprotocol_and_four_byte_numbers_but_no_graceful_restart() {
    let settings = SessionSettings { local_asn: 4_200_000_000, ..EXTERNAL };
    let head = [4, 0x5b, 0xa0, 0, 30, 10, 0, 0, 9, 16, 2, 14];
    let expected = frame(1, &[&head, IPV4, &[2, 0, 65, 4, 0xfa, 0x56, 0xea, 0]].concat());
    assert_eq!(Session::new(crate::test_epoch(), settings).poll_transmit(), expected);
}

#[test]
fn session_is_established_only_by_the_routers_keepalive() {
    let now = crate::test_epoch();
    let mut session = Session::new(now, EXTERNAL);
    session.poll_transmit();
    session.handle_bytes(now, &open(&[IPV4]));
    assert_eq!((session.state(), session.families()), (&State::OpenConfirm, Families::default()));
    assert_eq!(advertise(&mut session, &[VIP], Attributes::default()), frame(4, &[]));
    session.handle_bytes(now, &frame(4, &[]));
    assert!(!session.poll_transmit().is_empty() && session.advertised() == 1);
}

#[test]
fn external_route_has_origin_igp_a_sequence_the_own_next_hop_and_no_local_preference() {
    let (_, mut session) = established(EXTERNAL, &[IPV4, AS4]);
    let sent = advertise(&mut session, &[VIP], Attributes { local_pref: Some(200), ..Attributes::default() });
    let attributes = [0x40, 1, 1, 0, 0x40, 2, 6, 2, 1, 0, 0, 0xfd, 0xe9, 0x40, 3, 4, 10, 0, 1, 11];
    assert_eq!(sent, update(&attributes, &[32, 192, 0, 2, 1]));
}

#[test]
fn internal_route_has_an_empty_path_and_a_local_preference_that_a_shutdown_lowers() {
    let (_, mut session) = established(SessionSettings { local_asn: 65_000, ..EXTERNAL }, &[IPV4, AS4]);
    let sent = advertise(&mut session, &[VIP], Attributes { prepend: 2, ..Attributes::default() });
    let attributes = [0x40, 1, 1, 0, 0x40, 2, 0, 0x40, 3, 4, 10, 0, 1, 11, 0x40, 5, 4, 0, 0, 0, 100];
    assert_eq!(sent, update(&attributes, &[32, 192, 0, 2, 1]));
    let sent = advertise(
        &mut session,
        &[VIP],
        Attributes { shutdown: Some(Shutdown::Lengthened), ..Attributes::default() },
    );
    assert!(contains(&sent, &[0x40, 5, 4, 0, 0, 0, 0, 0xd0, 8, 0, 4, 0xff, 0xff, 0, 0]), "{sent:x?}");
}

#[test]
fn old_router_gets_two_byte_paths() {
    let path = |local_asn| {
        let (_, mut session) = established(SessionSettings { local_asn, ..EXTERNAL }, &[]);
        advertise(&mut session, &[VIP], Attributes::default())
    };
    assert!(
        contains(&path(65_001), &[0x40, 2, 4, 2, 1, 0xfd, 0xe9]) && !contains(&path(65_001), &[0xc0, 17])
    );
    let wide = path(4_200_000_000);
    assert!(contains(&wide, &[0x40, 2, 4, 2, 1, 0x5b, 0xa0]), "{wide:x?}");
    assert!(contains(&wide, &[0xc0, 17, 6, 2, 1, 0xfa, 0x56, 0xea, 0]), "{wide:x?}");
}

#[test]
fn only_negotiated_families_are_sent() {
    let carried = |settings, capabilities: &[&[u8]]| {
        let (_, mut session) = established(settings, capabilities);
        advertise(&mut session, &[VIP, "2001:db8::1".parse().unwrap()], Attributes::default());
        (session.families().ipv4, session.families().ipv6, session.advertised())
    };
    assert_eq!(carried(EXTERNAL, &[IPV4, IPV6]), (true, false, 1));
    assert_eq!(carried(over_ipv6(), &[IPV4, IPV6]), (false, true, 1));
    assert_eq!(carried(over_ipv6(), &[IPV4, IPV6, EXTENDED_NEXT_HOP]), (true, true, 2));
}

#[test]
fn change_sends_only_the_difference_and_a_refresh_everything() {
    let ((now, mut session), other) = (established(EXTERNAL, &[IPV4, AS4]), IpAddr::from([192, 0, 2, 2]));
    let first = advertise(&mut session, &[VIP], Attributes::default());
    assert!(!contains(&advertise(&mut session, &[VIP, other], Attributes::default()), &[32, 192, 0, 2, 1]));
    assert_eq!(
        advertise(&mut session, &[VIP], Attributes::default()),
        frame(2, &[0, 5, 32, 192, 0, 2, 2, 0, 0])
    );
    session.handle_bytes(now, &frame(5, &[0, 1, 0, 1]).repeat(1000));
    assert_eq!((session.poll_transmit(), session.poll_transmit()), (first, Vec::new()));
}

#[test]
fn largest_updates_fit_into_a_message() {
    let attributes = Attributes {
        communities: (0..500).collect(),
        large_communities: (0..500).map(|number| [1, 2, number]).collect(),
        med: Some(1),
        prepend: u8::MAX,
        shutdown: Some(Shutdown::Graceful),
        ..Attributes::default()
    };
    let addresses: Vec<IpAddr> =
        (0..1000).map(|number| [0x2001, 0xdb8, 0, 0, 0, 0, 0, number].into()).collect();
    let settings =
        SessionSettings { local_asn: 4_200_000_000, next_hop: "fe80::11".parse().unwrap(), ..EXTERNAL };
    let sent = advertise(&mut established(settings, &[IPV6]).1, &addresses, attributes);
    let (mut reader, mut count) = (SliceReader::new(&sent), 0);
    while !reader.is_empty() {
        let before = reader.remaining();
        BgpMessage::parse(&mut reader, &mut BgpParsingContext::asn2_default()).unwrap();
        assert!(before - reader.remaining() <= MAX_MESSAGE_BYTES);
        count += 1;
    }
    assert_eq!(count, 10);
}

#[test]
fn timers_follow_the_shorter_hold_time() {
    let (now, mut session) = established(EXTERNAL, &[IPV4]);
    assert_eq!(session.poll_timeout(), Some(now + 3 * SECOND));
    for seconds in [3, 6, 9, 12] {
        session.handle_bytes(now + seconds * SECOND, &frame(4, &[]));
        session.handle_timeout(now + seconds * SECOND);
    }
    assert_eq!(session.poll_transmit(), frame(4, &[]), "keepalives do not pile up");
    session.handle_timeout(now + 21 * SECOND);
    assert_eq!((reason(&session), session.poll_timeout()), ("the router sent nothing for 9 s", None));
    assert_eq!(session.poll_transmit(), frame(3, &[4, 0]));
}

#[test]
fn unacceptable_open_is_refused_with_its_reason() {
    let changed = |at: usize, bytes: &[u8]| {
        let mut open = open(&[IPV4]);
        open[19 + at..][..bytes.len()].copy_from_slice(bytes);
        open
    };
    for (open, notification, words) in [
        (changed(0, &[3]), &[2, 1, 0, 4][..], "malformed"),
        (changed(1, &[0, 7]), &[2, 2], "the router has AS 7, but the peer's asn is 65000"),
        (changed(3, &[0, 2]), &[2, 6], "hold time"),
        (changed(5, &[0; 4]), &[2, 3], "ID 0.0.0.0"),
        (changed(10, &[1]), &[2, 4], "malformed"),
        (changed(11, &[99]), &[2, 0], "malformed"),
        (open(&[IPV6]), &[2, 7], "does not offer IPv4 unicast"),
        (frame(4, &[]), &[5, 0], "out of order"),
        (b"SSH-2.0-OpenSSH_9.2p1\r\n".to_vec(), &[1, 1], "malformed"),
    ] {
        let now = crate::test_epoch();
        let mut session = Session::new(now, EXTERNAL);
        session.poll_transmit();
        session.handle_bytes(now, &open);
        assert!(reason(&session).contains(words), "{:?}", session.state());
        assert_eq!(session.poll_transmit(), frame(3, notification), "{words}");
    }
}

#[test]
fn unknown_capabilities_and_extended_parameters_are_accepted() {
    let (now, _) = established(EXTERNAL, &[&[200, 1, 7], &[1, 4, 9, 9, 0, 9], &[64, 1, 0], IPV4]);
    let mut session = Session::new(now, EXTERNAL);
    let head = [4, 0xfd, 0xe8, 0, 0, 240, 0, 1, 1, 255, 255, 0, 9, 2, 0, 6];
    session.handle_bytes(now, &frame(1, &[&head, IPV4].concat()));
    assert_eq!((session.state(), session.poll_timeout()), (&State::OpenConfirm, None));
}

#[test]
fn notification_gives_the_routers_words_without_control_characters() {
    for (body, expected) in [
        (&b"\x06\x02\x06back\x1b!"[..], r#"administrative shutdown (6/2): "back\u{1b}!""#),
        (b"\x06\x02\x09short", "administrative shutdown (6/2)"),
        (&[2, 2], "bad peer AS (2/2)"),
        (&[6, 99], "cease (6/99)"),
        (&[0, 0], "unknown error (0/0)"),
    ] {
        let (now, mut session) = established(EXTERNAL, &[IPV4]);
        session.handle_bytes(now, &frame(3, body));
        assert_eq!(reason(&session), format!("the router reported {expected}"));
        assert_eq!(session.poll_transmit(), [0; 0], "a NOTIFICATION is never answered");
    }
}

#[test]
fn malformed_updates_reset_the_session_only_where_rfc_7606_says_so() {
    let prefix = [24, 198, 51, 100];
    for (message, notification) in [
        // An undefined origin, a short next hop, a repeated attribute, an overrun and missing attributes.
        (update(&[0x40, 1, 1, 9], &prefix), None),
        (update(&[0x40, 3, 1, 0], &prefix), None),
        (update(&[0x40, 1, 1, 0, 0x40, 1, 1, 0], &prefix), None),
        (update(&[0xc0, 8, 200, 0], &prefix), None),
        (update(&[], &prefix), None),
        (frame(2, &[0, 9, 0, 0]), Some(&[3, 1][..])),
        (update(&[0x80, 14, 0, 0x80, 14, 0], &[]), Some(&[3, 1])),
        (update(&[], &[33, 1, 2, 3, 4, 5]), Some(&[3, 10])),
        (update(&[], &[24, 1]), Some(&[3, 10])),
        (frame(2, &[0; 4078]), Some(&[1, 2, 0x10, 1])),
        (frame(9, &[]), Some(&[1, 3, 9])),
    ] {
        let (now, mut session) = established(EXTERNAL, &[IPV4]);
        session.handle_bytes(now, &message);
        assert_eq!(session.state() == &State::Established, notification.is_none(), "{message:x?}");
        assert_eq!(session.poll_transmit(), notification.map(|body| frame(3, body)).unwrap_or_default());
    }
}

#[test]
fn full_table_is_discarded() {
    let (now, mut session) = established(EXTERNAL, &[IPV4, AS4]);
    let prefixes = |block: u16| (0..=249).flat_map(move |low| [24, (block >> 8) as u8 + 1, block as u8, low]);
    let table: Vec<u8> =
        (0..4000).flat_map(|block| update(&[0x40, 1, 1, 0], &prefixes(block).collect::<Vec<_>>())).collect();
    for chunk in table.chunks(16_384) {
        session.handle_bytes(now, chunk);
        assert!(session.partial.capacity() < MAX_MESSAGE_BYTES && session.queued.is_empty());
    }
    assert_eq!((session.state(), session.partial.len()), (&State::Established, 0));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(4000))]

    #[test]
    fn damaged_streams_never_panic_and_splitting_them_changes_nothing(
        kind in 0..7_u8,
        body in prop::collection::vec(prop_oneof![0..8_u8, any::<u8>()], 0..40),
        damage in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..3),
        chunk in 1..50_usize,
    ) {
        let mut stream = [
            open(&[IPV4, IPV6, EXTENDED_NEXT_HOP, AS4]),
            frame(4, &[]),
            update(&[0x40, 1, 1, 0, 0x90, 14, 0, 1, 0], &[8, 10]),
            frame(kind, &body),
        ]
        .concat();
        for (at, value) in damage {
            *at.get_mut(&mut stream) = value;
        }
        let now = crate::test_epoch();
        let (mut whole, mut split) = (Session::new(now, over_ipv6()), Session::new(now, over_ipv6()));
        whole.handle_bytes(now, &stream);
        stream.chunks(chunk).for_each(|bytes| split.handle_bytes(now, bytes));
        prop_assert_eq!(whole.state(), split.state());
        prop_assert_eq!(whole.poll_transmit(), split.poll_transmit());
        prop_assert!(split.partial.len() < MAX_MESSAGE_BYTES);
    }
}

fn answer(settings: SessionSettings, capabilities: &[&[u8]]) -> Session {
    let mut session = Session::new(crate::test_epoch(), settings);
    session.handle_bytes(crate::test_epoch(), &[open(capabilities), frame(4, &[])].concat());
    session
}

#[test]
fn external_peer_may_have_any_number_but_the_speakers() {
    let any = SessionSettings { peer_asn: None, ..EXTERNAL };
    assert_eq!(answer(any, &[IPV4]).peer_asn(), Some(65_000));
    assert!(reason(&answer(SessionSettings { local_asn: 65_000, ..any }, &[IPV4])).contains("external"));
}

#[test]
fn role_is_offered_and_must_suit_the_routers_if_that_has_one() {
    for (role, own, suitable) in [(Role::Customer, 3, 0), (Role::RouteServerClient, 2, 1), (Role::Peer, 4, 4)]
    {
        let settings = SessionSettings { role: Some(role), ..EXTERNAL };
        assert!(contains(&answer(settings, &[IPV4]).poll_transmit(), &[9, 1, own]));
        for theirs in 0..5 {
            let session = answer(settings, &[IPV4, &[9, 1, theirs]]);
            assert_eq!(*session.state() == State::Established, theirs == suitable, "{role:?} {theirs}");
        }
        let bytes = advertise(&mut established(settings, &[IPV4]).1, &[VIP], Attributes::default());
        assert_eq!(contains(&bytes, &[0xc0, 35, 4, 0, 0, 0xfd, 0xe9]), role == Role::Peer, "OTC of {role:?}");
    }
}

#[test]
fn first_routes_are_followed_by_end_of_rib_for_each_family() {
    let markers = [update(&[], &[]), update(&[0x90, 15, 0, 3, 0, 2, 1], &[])].concat();
    let mut session = answer(over_ipv6(), &[IPV4, IPV6, EXTENDED_NEXT_HOP]);
    let first = advertise(&mut session, &[VIP], Attributes::default());
    assert!(first.ends_with(&markers) && contains(&first, &[32, 192, 0, 2, 1]));
    assert!(!contains(&advertise(&mut session, &[], Attributes::default()), &markers));
}

#[test]
fn global_next_hop_is_followed_by_the_link_local_one() {
    let link_local: Ipv6Addr = "fe80::11".parse().unwrap();
    let (_, mut session) =
        established(SessionSettings { link_local: Some(link_local), ..over_ipv6() }, &[IPV6]);
    let bytes = advertise(&mut session, &["2001:db8::1".parse().unwrap()], Attributes::default());
    let global: Ipv6Addr = "fd00::11".parse().unwrap();
    assert!(contains(&bytes, &[&[32][..], &global.octets(), &link_local.octets()].concat()));
}

#[test]
fn default_routes_follow_the_updates_of_the_carried_families() {
    use DefaultRoute::{Absent, Present, ShuttingDown};
    let reach = |family| update(&[&[0x80, 14, 22, 0, family, 1, 16][..], &[0xfd; 16], &[0, 0]].concat(), &[]);
    let (now, mut session) = established(over_ipv6(), &[IPV4, IPV6, EXTENDED_NEXT_HOP]);
    for (bytes, ipv4, ipv6) in [
        (update(&[], &[8, 10]), Absent, Absent),
        (update(&[], &[8, 10, 0]), Present, Absent),
        (update(&[0xc0, 8, 4, 0xff, 0xff, 0, 0], &[0]), ShuttingDown, Absent),
        (reach(2), ShuttingDown, Present),
        (frame(2, &[0, 1, 0, 0, 0]), Absent, Present),
        (reach(1), Present, Present),
        (update(&[0x80, 15, 4, 0, 2, 1, 0], &[]), Present, Absent),
    ] {
        session.handle_bytes(now, &bytes);
        assert_eq!(
            session.default_routes(),
            DefaultRoutes { ipv4: Some(ipv4), ipv6: Some(ipv6) },
            "{bytes:?}"
        );
    }
    let (now, mut session) = established(EXTERNAL, &[IPV4, IPV6]);
    session.handle_bytes(now, &reach(2));
    assert_eq!(session.default_routes().ipv6, None);
}

#[test]
fn external_route_gets_the_graceful_shutdown_community_only_in_the_second_stage() {
    let (_, mut session) = established(EXTERNAL, &[IPV4, AS4]);
    for (stage, hops, has_community) in [(Shutdown::Lengthened, 2, false), (Shutdown::Graceful, 13, true)] {
        let sent =
            advertise(&mut session, &[VIP], Attributes { shutdown: Some(stage), ..Attributes::default() });
        assert!(contains(&sent, &[0x40, 2, 2 + 4 * hops, 2, hops]), "{sent:x?}");
        assert_eq!(contains(&sent, &[8, 0, 4, 0xff, 0xff, 0, 0]), has_community);
    }
}
