use super::*;
use phalanx_config::{DnsQuery, Exchange, HealthKind, Protocol, RecordType};
use phalanx_decisions::backends::missing_replies::ReplyWatch;
use phalanx_forwarder::{Totals, Traffic, TrafficKey};

const PACKET: Traffic = Traffic { packets: 1, bytes: 60, connections: 0 };
const UNANSWERED: &str = " ??????????";

fn dns_check() -> HealthKind {
    HealthKind::Dns(DnsQuery { name: ".".to_owned(), record_type: RecordType::Soa, protocol: Protocol::Udp })
}

/// Returns a UDP service whose backends listen on port 53.
fn udp_service(backends: &str, method: Method, kind: &HealthKind, checked_port: u16) -> Cluster {
    Cluster::with(backends, "..", |service| {
        service.protocol = Protocol::Udp;
        service.method = method;
        service.backends.iter_mut().for_each(|backend| backend.port = Some(53));
        let check = service.health.as_mut().unwrap();
        check.kind = kind.clone();
        check.port = checked_port;
    })
}

/// Returns true if a member reports missing replies in any of these seconds.
///
/// It forwards nothing (` `), a request that stays unanswered (`?`), or one whose reply passes itself (`.`), its peer (`p`)
/// or a peer that cannot be asked (`m`).
fn is_reported(cluster: &Cluster, seconds: &str) -> bool {
    let services = &cluster.effective.services;
    let service = cluster.service();
    let key = service.key();
    let backend = service.backend_id(&service.backends[0]);
    let route = TrafficKey { address: key.address, port: key.port, protocol: key.protocol, backend };
    let mut own = ReplyWatch::default();
    let mut own_totals = Totals::default();
    let mut peer = ReplyWatch::default();
    let mut peer_totals = Totals::default();
    let mut now = cluster.now;
    for second in seconds.chars() {
        now += SECOND;
        if second != ' ' {
            own_totals.add(route, PACKET);
        }
        match second {
            '.' => own_totals.add_replies(key, PACKET),
            'p' => peer_totals.add_replies(key, PACKET),
            _ => {}
        }
        own.handle_sample(now, services, &cluster.health, &own_totals);
        let suspects = own.suspects();
        if !suspects.is_empty() {
            own.handle_peers(now, (second != 'm').then(|| peer.reply_ages(now, &suspects)));
        }
        // The peer's samples lag by a second.
        peer.handle_sample(now, services, &cluster.health, &peer_totals);
        if !own.conditions(services).is_empty() {
            return true;
        }
    }
    false
}

#[test]
fn requests_must_stay_unanswered_at_all_members_for_some_time() {
    let cluster = udp_service("..", Method::Nat, &dns_check(), 53);
    for (seconds, expected) in [
        (UNANSWERED, true),
        (" ...??????????", true),
        (" ppp????????????", true),
        (" ?    ?    ?    ?    ?", true),
        (" ....................", false),
        (" pppppppppppppppppppp", false),
        (" mmmmmmmmmmmmmmmmmmmm", false),
        (" pppp                    p", false),
        (" ???????.???????p?????", false),
        (" ???????                    ", false),
        (" ?         ?         ?         ?         ?         ?", false),
    ] {
        assert_eq!(is_reported(&cluster, seconds), expected, "{seconds:?}");
    }
}

#[test]
fn replies_are_expected_only_if_they_pass_the_members_and_a_check_gets_one() {
    for (backends, method, kind, checked_port, expected) in [
        (".x", Method::Nat, dns_check(), 53, true),
        ("xx", Method::Nat, dns_check(), 53, false),
        ("..", Method::L2, dns_check(), 53, false),
        ("..", Method::Nat, dns_check(), 5353, false),
        ("..", Method::Nat, HealthKind::Udp(Exchange::default()), 53, false),
        ("..", Method::Nat, HealthKind::Tcp, 53, false),
    ] {
        let cluster = udp_service(backends, method, &kind, checked_port);
        assert_eq!(
            is_reported(&cluster, UNANSWERED),
            expected,
            "{backends} {method:?} {kind:?} {checked_port}"
        );
    }
}
