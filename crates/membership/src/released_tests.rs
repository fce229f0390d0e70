//! Holds gossip and its digests to the bytes of version 0.9.

use std::{fmt::Debug, net::SocketAddr, sync::Arc, time::Instant};

use foca::{Header, Member, Message, State};
use phalanx_flow::{MemberId, member::Liveness};
use phalanx_testkit::released::{assert_same, bytes};
use serde::{Serialize, de::DeserializeOwned};

use crate::{
    config::timing_digest,
    item::{Item, ItemHead},
    wire::{Contact, Greeting, KnownAs, PushPull, encode},
    *,
};

const RELEASED: &str = include_str!("../tests/fixtures/release-0.9.txt");

fn assert_message<T: Serialize + DeserializeOwned + PartialEq + Debug>(name: &str, message: &T) {
    assert_same(RELEASED, name, &encode(message));
    assert_eq!(postcard::from_bytes(&encode(message)).as_ref(), Ok(message));
}

fn address(id: u8) -> SocketAddr {
    ([10, 0, 0, id], 7946).into()
}

fn identity(id: u8) -> Identity {
    Identity { id: MemberId(id.into()), address: address(id), boot: 300, generation: 4 }
}

fn shared() -> SharedSettings {
    SharedSettings {
        hash_seed: Digest(1),
        scoring: Digest(2),
        rows: Digest(3),
        backup_site: Digest(4),
        backups: Digest(5),
        handoff_port: Digest(6),
    }
}

fn item() -> Item {
    Item {
        head: ItemHead { id: MemberId(2), boot: 300, session: 301, version: 5 },
        state: MemberState::Active,
        serial: 6,
        change_request: Some(ChangeRequest { active: true, weight: 7, serial: 8 }),
        view_digest: Digest(9),
        done: Digest(10),
        metadata: Metadata {
            weight: 11,
            site: "a".to_owned(),
            admin_address: Some(([10, 0, 0, 2], 9180).into()),
            transfer_address: Some(([10, 0, 0, 2], 7947).into()),
            fingerprint: [12; 32],
            cache: true,
            version: "0.9.0".to_owned(),
            backends: Digest(13),
            flows: 14,
            unprotected: 15,
            answers: Some(vec![16]),
            offer: Some(OfferSummary { serial: 17, answers_any: true }),
            catalog: Some(CatalogSummary {
                digest: 18,
                latest_ms: 19,
                is_in_force: true,
                is_store_failing: false,
                has_caught_up: true,
            }),
            nat_replies: Some(20),
            has_young_flows: true,
            name: "lb2".to_owned(),
            pause: Some(Pause { serial: 21, longest_ms: 22 }),
        },
    }
}

#[test]
fn contact_messages_keep_their_bytes() {
    let greeting = Greeting {
        nonce: 7,
        identity: identity(2),
        state: MemberState::Leaving,
        shared: shared(),
        services: Digest(0),
        timing: Digest(8),
        you: Some(KnownAs { boot: 9, generation: 10, down: true }),
        admits_other_services: true,
    };
    let refused = |reason| Contact::Refused { nonce: 7, by: MemberId(2), reason };
    for message in [
        Contact::Hello(greeting.clone()),
        Contact::Welcome(Greeting { state: MemberState::Joining, you: None, ..greeting }),
        refused(JoinRefusal::IdInUse(address(3))),
        Contact::State(vec![vec![1, 2]]),
        Contact::Stale { newest: 300 },
        Contact::Suspected(Member::new(identity(1), 5, State::Suspect)),
        Contact::Translated { nonce: 7, source: address(3).ip() },
    ] {
        let name = match message {
            Contact::Hello(_) => "hello",
            Contact::Welcome(_) => "welcome",
            Contact::Refused { .. } => "refused",
            Contact::State(_) => "state",
            Contact::Stale { .. } => "stale",
            Contact::Suspected(_) => "suspected",
            Contact::Translated { .. } => "translated",
        };
        assert_message(name, &message);
    }
    use SharedField::{BackupSite, Backups, HandoffPort, HashSeed, Release, Rows, Scoring, Timing};
    let fields = [HashSeed, Scoring, Rows, Release, Timing, BackupSite, HandoffPort, Backups];
    assert_message("differences", &fields.map(JoinRefusal::Differs));
}

#[test]
fn swim_messages_keep_their_bytes() {
    let (peer, probe_number) = (identity(3), 5);
    let messages = [
        Message::Ping(probe_number),
        Message::Ack(probe_number),
        Message::PingReq { target: peer, probe_number },
        Message::IndirectPing { origin: peer, probe_number },
        Message::IndirectAck { target: peer, probe_number },
        Message::ForwardedAck { origin: peer, probe_number },
        Message::Announce,
        Message::Feed,
        Message::Gossip,
        Message::Broadcast,
        Message::TurnUndead,
    ];
    assert_message("swim.messages", &messages);
    let header = Header { src: identity(1), src_incarnation: 6, dst: identity(2), message: Message::Gossip };
    assert_message("swim.header", &header);
    assert_message(
        "swim.updates",
        &[State::Alive, State::Suspect, State::Down].map(|state| Member::new(peer, 7, state)),
    );
}

#[test]
fn items_and_push_pulls_keep_their_bytes() {
    let mut short = item();
    short.metadata = Metadata {
        nat_replies: None,
        has_young_flows: false,
        name: String::new(),
        pause: None,
        ..short.metadata
    };
    for (name, item) in [("item", item()), ("item.short", short)] {
        assert_same(RELEASED, name, &item.encode());
        assert_eq!(Item::decode(&item.encode()).unwrap(), item);
    }
    let members = vec![Member::alive(identity(3))];
    let written =
        encode(&PushPull { shared: Digest(1), from: identity(2), members, items: vec![vec![1, 2]] });
    assert_same(RELEASED, "push-pull", &written);
    assert_eq!(encode(&PushPull::decode(&written).unwrap()), written);
}

#[test]
fn digests_keep_their_values() {
    let member = |id: u8, change_request| MemberView {
        id: MemberId(id.into()),
        address: address(id),
        boot: 300,
        generation: 4,
        state: MemberState::Active,
        metadata: Arc::new(item().metadata),
        serial: 6,
        change_request,
        admitted: true,
        done: Digest(0),
        known: true,
        view_digest: Digest(0),
        liveness: Liveness::Alive,
        suspected: false,
        echo_failing: false,
        is_lossy: false,
    };
    let view = View::new(vec![member(1, None), member(2, item().change_request)], MemberId(1));
    for (name, digest) in [
        ("digest.lan", timing_digest(&Timing::lan())),
        ("digest.wan", timing_digest(&Timing::wan())),
        ("digest.settings", shared().digest(Digest(8))),
        ("digest.view", view.digest),
        ("digest.pending", view.pending.unwrap()),
    ] {
        assert_same(RELEASED, name, &digest.0.to_be_bytes());
    }
}

fn config(id: u8) -> Config {
    let keys = KeyRing::new(vec![[42; 32]]).unwrap();
    Config {
        shared: shared(),
        metadata: item().metadata,
        ..Config::new(MemberId(id.into()), address(id), keys)
    }
}

/// The fixture has encrypted datagrams of member 2: its hello, and its first gossip with its item.
#[test]
#[expect(clippy::disallowed_methods, reason = "virtual time needs an arbitrary starting instant")]
fn datagrams_of_0_9_make_their_sender_a_member() {
    let now = Instant::now();
    let mut member = Membership::new(config(1), 1, now).unwrap();
    member.handle_datagram(now, address(2), &bytes(RELEASED, "datagram.hello"));
    assert_eq!(member.poll_transmit().map(|welcome| welcome.to), Some(address(2)));
    member.handle_datagram(now, address(2), &bytes(RELEASED, "datagram.gossip"));
    assert_eq!(*member.view().get(MemberId(2)).unwrap().metadata, item().metadata);

    let mut directory = Directory::new(&member, Vec::new(), 1, now).unwrap();
    let hello = bytes(RELEASED, "datagram.directory");
    assert!(Directory::is_recipient(&hello));
    directory.handle_datagram(now, address(2), &hello);
    assert_eq!(directory.poll_transmit().map(|welcome| welcome.to), Some(address(2)));
}

/// Version 0.9 sends the digest of its services in a hello, and stops admitting others beside version 0.2.
#[test]
#[expect(clippy::disallowed_methods, reason = "virtual time needs an arbitrary starting instant")]
fn hello_with_other_services_is_refused_only_from_a_cluster_with_version_0_2() {
    for admits_other_services in [true, false] {
        let start = Instant::now();
        let mut member = Membership::new(config(1), 1, start).unwrap();
        let hello = encode(&Contact::Hello(Greeting {
            nonce: 7,
            identity: identity(2),
            state: MemberState::Active,
            shared: shared(),
            services: Digest(9),
            timing: timing_digest(&Timing::lan()),
            you: None,
            admits_other_services,
        }));
        let session = crypto::SessionId { sender: MemberId(2), session: 1, salt: 1 };
        let mut sender =
            crypto::Crypto::new(&config(2).keys, "phalanx", crypto::Pool::Forwarding, session).unwrap();
        let mut now = start;
        for _ in 0..300 {
            now += std::time::Duration::from_millis(10);
            member.handle_timeout(now);
            let datagram = sender.encryptor.encrypt(&[&[wire::KIND_CONTACT], &[0; 8], &hello]).unwrap();
            member.handle_datagram(now, address(2), &datagram);
        }
        let reports: Vec<_> = member.incompatible_peers(now).iter().map(ToString::to_string).collect();
        assert_eq!(reports.len(), usize::from(!admits_other_services));
        assert!(
            reports.iter().all(|report| report.contains("upgrade all members to 0.9 first")),
            "{reports:?}"
        );
        assert_eq!(member.state(), MemberState::Joining);
    }
}
