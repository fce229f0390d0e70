//! Decides when a member tests a service against its host's firewall, and what follows from the results.
//!
//! ```text
//!   a new service ─► Untested ── too few pass ─► Closed, with a handicap ─┐
//!                        │ enough pass                                    │ enough pass
//!   no filter yet ─►   Open ◄─────────────────────────────────────────────┘
//!                        └── real clients are refused, and all tested ones too ─► Closed, without a handicap
//! ```
//! A real client that the firewall admits ends the tests of its service for good.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::{Duration, Instant};

use ipnet::IpNet;
use phalanx_admin::{Code, Subject};
use phalanx_config::ServiceSpec;
use phalanx_forwarder::ServiceKey;
use phalanx_forwarder::firewall::Answers;

use crate::condition;
use crate::problems::{Condition, Severity};

/// The most clients in a test.
pub const MAX_CLIENTS: usize = 16;

/// The time between two tests of a service. Each may add lines to the firewall's log.
const TEST_EVERY: Duration = Duration::from_secs(10);

/// The refused first packets that show real clients, where none is known by a record. A port scan sends up to three.
const MORE_THAN_A_SCAN: u64 = 8;

/// Clients outside every LAN (RFC 5737, RFC 3849).
const STRANGERS: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(203, 0, 113, 1)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 1)),
];

/// The result of one test.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FirewallResult {
    /// The firewall admits most of the clients that the cluster has served, or else one made-up client.
    Admitted,
    /// It refuses all of some clients that the cluster has served.
    RefusedKnown,
    /// It refuses at least half of them. A rule for the whole LAN admits a monitor, although the port was never opened.
    RefusedMany,
    /// It refuses all made-up clients.
    RefusedMadeUp,
}

impl FirewallResult {
    /// The result for clients that the cluster has served.
    pub const fn of_known(admitted: usize, refused: usize) -> Self {
        match admitted {
            0 => Self::RefusedKnown,
            _ if admitted <= refused => Self::RefusedMany,
            _ => Self::Admitted,
        }
    }

    /// The result for made-up clients, of which a firewall may rightly refuse most.
    pub const fn of_made_up(admitted: usize) -> Self {
        if admitted == 0 { Self::RefusedMadeUp } else { Self::Admitted }
    }
}

/// What a peer says about a client that this member's firewall refuses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerAnswer {
    /// The peer has found the service's port open.
    pub is_port_open: bool,
    /// Its firewall admits the client.
    pub admits: bool,
}

/// Returns true if the client is banned, so that its refusal says nothing about the port.
pub fn is_banned(answers: &[PeerAnswer]) -> bool {
    answers.iter().any(|peer| peer.is_port_open) && answers.iter().all(|peer| !peer.admits)
}

/// Whether the host has all parts that lead a packet through its firewall.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HostSetup {
    /// A refusal is the firewall's.
    Complete,
    /// Clients fail whatever the rules say.
    Incomplete,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Untested,
    Open,
    Closed { is_handicap: bool, outcome: FirewallResult, example: IpAddr },
    Admitting(IpAddr),
}

#[derive(Clone, Copy, Debug)]
struct Service {
    stage: Stage,
    /// The first packets of real clients so far, all of them refused.
    refused: u64,
    /// The time of the last test, and `refused` then.
    tested: Option<(Instant, u64)>,
    /// The service was added to a VIP that had an open service, whose clients a move would put at risk.
    is_addition: bool,
}

/// What a member knows about its firewall's stance on each service.
#[derive(Debug, Default)]
pub struct FirewallTests {
    services: BTreeMap<ServiceKey, Service>,
}

impl FirewallTests {
    /// Follows the services that the firewall applies to, and returns those to test now. `answers` is `None` while the host
    /// has no filter.
    pub fn update(
        &mut self,
        now: Instant,
        services: &BTreeSet<ServiceKey>,
        answers: Option<impl Fn(ServiceKey) -> Answers>,
    ) -> Vec<ServiceKey> {
        self.services.retain(|key, _| services.contains(key));
        let Some(answers) = answers else {
            // A rule that is added later moves no VIP, because a ban is meant.
            let open = Service { stage: Stage::Open, refused: 0, tested: None, is_addition: false };
            self.services.extend(services.iter().map(|key| (*key, open)));
            return Vec::new();
        };
        let open_vips: BTreeSet<IpAddr> = self.open_services().map(|key| key.address).collect();
        let mut due = Vec::new();
        for key in services {
            let service = self.services.entry(*key).or_insert(Service {
                stage: Stage::Untested,
                refused: 0,
                tested: None,
                is_addition: open_vips.contains(&key.address),
            });
            // A real client has passed, which ends the tests for good.
            if matches!(service.stage, Stage::Admitting(_)) {
                continue;
            }
            let Answers { refused, admitted } = answers(*key);
            service.refused = refused;
            if let Some(client) = admitted {
                service.stage = Stage::Admitting(client);
                continue;
            }
            // An open service is tested again only if the firewall has refused more clients since its last test.
            let has_news =
                service.stage != Stage::Open || refused > service.tested.map_or(0, |(_, before)| before);
            if has_news && service.tested.is_none_or(|(at, _)| now >= at + TEST_EVERY) {
                service.tested = Some((now, refused));
                due.push(*key);
            }
        }
        due
    }

    /// Takes the result of a test that [`Self::update`] has asked for, with one of the clients that were refused.
    pub fn handle_outcome(&mut self, key: ServiceKey, outcome: FirewallResult, refused: Option<IpAddr>) {
        let Some(Service { stage, .. }) = self.services.get_mut(&key) else { return };
        // A port that has never been open is a handicap: the member leaves its VIP to a peer.
        let is_handicap = matches!(stage, Stage::Untested | Stage::Closed { is_handicap: true, .. });
        let is_closed = match outcome {
            FirewallResult::Admitted => false,
            // At a port that has been open, these are bans.
            FirewallResult::RefusedMany => is_handicap,
            FirewallResult::RefusedKnown | FirewallResult::RefusedMadeUp => true,
        };
        *stage = match refused {
            Some(example) if is_closed => Stage::Closed { is_handicap, outcome, example },
            _ => Stage::Open,
        };
    }

    /// The services whose port was never opened, so that a peer should take their VIPs.
    pub fn handicaps(&self) -> impl Iterator<Item = ServiceKey> {
        let has_handicap = |service: &Service| {
            !service.is_addition && matches!(service.stage, Stage::Closed { is_handicap: true, .. })
        };
        self.services.iter().filter(move |(_, service)| has_handicap(service)).map(|(key, _)| *key)
    }

    /// The services whose port has passed a test, or has admitted a real client.
    pub fn open_services(&self) -> impl Iterator<Item = ServiceKey> {
        let is_open = |service: &Service| matches!(service.stage, Stage::Open | Stage::Admitting(_));
        self.services.iter().filter(move |(_, service)| is_open(service)).map(|(key, _)| *key)
    }

    /// A real client of each service for which the firewall has admitted one.
    pub fn admitted_clients(&self) -> impl Iterator<Item = (ServiceKey, IpAddr)> {
        self.services.iter().filter_map(|(key, service)| match service.stage {
            Stage::Admitting(client) => Some((*key, client)),
            _ => None,
        })
    }

    /// Returns the problems of the closed ones among `services`.
    pub fn conditions(&self, services: &[ServiceSpec], setup: HostSetup) -> Vec<Condition> {
        services
            .iter()
            .filter_map(|spec| condition_of(spec, self.services.get(&spec.key())?, setup))
            .collect()
    }
}

/// Returns the problem of a service for which the firewall is closed.
fn condition_of(spec: &ServiceSpec, state: &Service, setup: HostSetup) -> Option<Condition> {
    let Stage::Closed { is_handicap, outcome, example } = state.stage else { return None };
    let service = &spec.name;
    let subject = Subject::service(service);
    let remedy = format!(
        "open {} for the clients, or add the service to forwarder.bypass_firewall",
        spec.firewall_port()
    );
    // Refused packets are real clients' if the cluster has served such clients, or if a scan would send fewer.
    let shows_clients = if outcome == FirewallResult::RefusedKnown { 1 } else { MORE_THAN_A_SCAN };
    if state.refused >= shows_clients {
        let detail = match setup {
            HostSetup::Complete => {
                format!(
                    "this host's firewall has refused every client of service {service} that came here; {remedy}"
                )
            }
            HostSetup::Incomplete => format!(
                "this member cannot ask its host's firewall, and has dropped every client of service {service} that came \
                 here; remove the cause that the problem host_setup names"
            ),
        };
        let about = (Code::FirewallRefusesClients, subject);
        return Some(condition!(about, Severity::Warning, "firewall refuses all clients", detail, %service));
    }
    // A port that has been open was closed on purpose, and an incomplete setup has a problem of its own.
    if !is_handicap || setup == HostSetup::Incomplete {
        return None;
    }
    let share = if outcome == FirewallResult::RefusedMany { "at least half" } else { "all" };
    let effect =
        if state.is_addition { "" } else { ", so this member leaves the VIP to any peer that admits them" };
    let hint = if outcome == FirewallResult::RefusedMadeUp && spec.allowed_sources.is_empty() {
        "; if the port is open for other addresses, list them in allowed_sources"
    } else {
        ""
    };
    let detail = format!(
        "this host's firewall refuses {share} of the clients that were tried for service {service}, such as \
         {example}{effect}; {remedy}{hint}"
    );
    let about = (Code::FirewallClosed, subject);
    Some(condition!(about, Severity::Warning, "firewall is closed for a service", detail, %service))
}

/// Makes up clients for a service that has no known ones: one in each of its allowed prefixes, or else one in each of the
/// host's `subnets` and a stranger. None has one of the addresses in `taken`.
pub fn made_up_clients(service: &ServiceSpec, subnets: &[IpNet], taken: &BTreeSet<IpAddr>) -> Vec<IpAddr> {
    // Only a record says which ports the clients of a service with all ports use.
    if service.port == 0 {
        return Vec::new();
    }
    let is_usable = |client: &IpAddr| {
        let is_link_local = matches!(client, IpAddr::V6(client) if client.is_unicast_link_local());
        client.is_ipv4() == service.address.is_ipv4()
            && *client != service.address
            && !taken.contains(client)
            && !is_link_local
    };
    // The first address of a subnet is its router's, or none at all. That of `0.0.0.0/0` is no valid source.
    let inside = |prefix: &IpNet| match prefix.prefix_len() {
        0 => STRANGERS.into_iter().find(is_usable),
        _ => prefix.hosts().skip(2).chain(prefix.hosts()).take(taken.len() + 2).find(is_usable),
    };
    let mut clients: Vec<IpAddr> = service.allowed_sources.iter().filter_map(inside).collect();
    if clients.is_empty() {
        clients.extend(STRANGERS.into_iter().filter(is_usable));
        clients.extend(subnets.iter().filter_map(inside));
    }
    clients.truncate(MAX_CLIENTS);
    clients
}

#[cfg(test)]
mod tests {
    use phalanx_testkit::config::small;

    use super::FirewallResult::{Admitted, RefusedKnown, RefusedMadeUp, RefusedMany};
    use super::*;

    /// One service of a member, whose rounds are [`TEST_EVERY`] apart.
    struct Member {
        tests: FirewallTests,
        now: Instant,
        service: ServiceSpec,
    }

    impl Member {
        fn new() -> Self {
            Self {
                tests: FirewallTests::default(),
                now: crate::test_epoch(),
                service: small("").services[0].clone(),
            }
        }

        fn round_without_filter(&mut self) {
            assert_eq!(self.tests.update(self.now, &[self.service.key()].into(), None::<fn(_) -> _>), []);
        }

        /// Returns true if the service was tested.
        fn round(&mut self, answers: Answers, outcome: FirewallResult) -> bool {
            self.now += TEST_EVERY;
            let due = self.tests.update(self.now, &[self.service.key()].into(), Some(|_| answers));
            due.iter().for_each(|key| self.tests.handle_outcome(*key, outcome, Some(STRANGERS[0])));
            !due.is_empty()
        }

        /// Whether the member has a handicap, and its problem.
        fn state(&self) -> (bool, Option<Code>) {
            let conditions = self.tests.conditions(std::slice::from_ref(&self.service), HostSetup::Complete);
            (self.tests.handicaps().count() == 1, conditions.first().map(|condition| condition.code))
        }
    }

    const fn refused(refused: u64) -> Answers {
        Answers { refused, admitted: None }
    }

    #[test]
    fn first_test_decides_on_the_handicap_and_real_refusals_on_the_severity() {
        let (closed, critical) = (Some(Code::FirewallClosed), Some(Code::FirewallRefusesClients));
        for (situation, had_filter, packets, outcome, expected) in [
            ("an open port", true, 0, Admitted, (false, None)),
            ("a port that was never opened", true, 0, RefusedKnown, (true, closed)),
            ("the failover to that member", true, 1, RefusedKnown, (true, critical)),
            ("a port that only the LAN reaches", true, 1, RefusedMany, (true, closed)),
            ("later bans of many clients", false, 1000, RefusedMany, (false, None)),
            ("a scan of an idle service", true, 3, RefusedMadeUp, (true, closed)),
            ("a lone member's upgrade", true, MORE_THAN_A_SCAN, RefusedMadeUp, (true, critical)),
            ("many scans of a service for the LAN", true, 1000, Admitted, (false, None)),
            ("a later firewall", false, 0, RefusedKnown, (false, None)),
            ("the failover to a later firewall", false, 1, RefusedKnown, (false, critical)),
            ("a scan behind a later firewall", false, 3, RefusedMadeUp, (false, None)),
        ] {
            let mut member = Member::new();
            if !had_filter {
                member.round_without_filter();
            }
            member.round(refused(packets), outcome);
            assert_eq!(member.state(), expected, "{situation}");
        }
    }

    #[test]
    fn closed_service_that_is_added_to_a_vip_in_use_is_reported_and_moves_no_vip() {
        let admitting = Answers { refused: 0, admitted: Some(STRANGERS[0]) };
        for (situation, earlier_round, is_same_vip, has_handicap) in [
            ("beside an idle service", Some(refused(0)), true, false),
            ("beside a busy service", Some(admitting), true, false),
            ("at a VIP of its own", Some(admitting), false, true),
            ("at the member's start", None, true, true),
        ] {
            let mut member = Member::new();
            if let Some(answers) = earlier_round {
                member.round(answers, Admitted);
            }
            let mut added = member.service.clone();
            added.port += 1;
            if !is_same_vip {
                added.address = "192.0.2.200".parse().unwrap();
            }
            let tests = &mut member.tests;
            let answers = |key| if key == added.key() { refused(0) } else { admitting };
            tests.update(member.now, &[member.service.key(), added.key()].into(), Some(answers));
            tests.handle_outcome(added.key(), RefusedMadeUp, Some(STRANGERS[0]));
            assert_eq!(tests.handicaps().count() == 1, has_handicap, "{situation}");
            assert_eq!(tests.conditions(&[added], HostSetup::Complete)[0].code, Code::FirewallClosed);
        }
    }

    #[test]
    fn most_known_clients_must_pass_but_only_one_made_up_client() {
        for (admitted, refused, expected) in [
            (0, 1, RefusedKnown),
            (1, 15, RefusedMany),
            (1, 1, RefusedMany),
            (2, 1, Admitted),
            (1, 0, Admitted),
        ] {
            assert_eq!(FirewallResult::of_known(admitted, refused), expected, "{admitted} and {refused}");
        }
        assert_eq!([0, 1].map(FirewallResult::of_made_up), [RefusedMadeUp, Admitted]);
    }

    #[test]
    fn client_is_banned_only_if_a_peer_with_an_open_port_refuses_it_and_none_admits_it() {
        let peer = |is_port_open, admits| PeerAnswer { is_port_open, admits };
        for (situation, answers, expected) in [
            ("a lone member", &[][..], false),
            ("a ban on both members", &[peer(true, false)], true),
            ("a port that neither member has opened", &[peer(false, false)], false),
            ("a port that only the peer has opened", &[peer(true, true)], false),
            ("a third member that admits the client", &[peer(true, false), peer(true, true)], false),
            ("a third member that is starting", &[peer(true, false), peer(false, false)], true),
        ] {
            assert_eq!(is_banned(answers), expected, "{situation}");
        }
    }

    #[test]
    fn closed_service_is_tested_until_a_client_passes() {
        let mut member = Member::new();
        let tested = [RefusedKnown, RefusedKnown, Admitted, RefusedKnown]
            .map(|outcome| member.round(refused(0), outcome));
        assert_eq!((tested, member.state()), ([true, true, true, false], (false, None)));
    }

    #[test]
    fn tests_keep_their_interval() {
        let mut member = Member::new();
        member.round(refused(0), RefusedKnown);
        let early = member.now + TEST_EVERY / 2;
        assert_eq!(member.tests.update(early, &[member.service.key()].into(), Some(|_| refused(5))), []);
    }

    #[test]
    fn admitted_real_client_ends_the_tests() {
        let mut member = Member::new();
        member.round(refused(20), RefusedMadeUp);
        let client = "192.0.2.7".parse().unwrap();
        assert!(!member.round(Answers { refused: 20, admitted: Some(client) }, RefusedMadeUp));
        assert!(!member.round(refused(99), RefusedKnown));
        assert_eq!(member.state(), (false, None));
        assert_eq!(member.tests.admitted_clients().collect::<Vec<_>>(), [(member.service.key(), client)]);
    }

    #[test]
    fn made_up_clients_follow_the_allowed_sources_and_avoid_the_members() {
        let subnets = ["10.0.1.0/24", "2001:db8:1::/64"].map(|subnet| subnet.parse().unwrap());
        let taken = ["10.0.1.3".parse().unwrap()].into();
        for (allowed, expected) in [
            (&[][..], &["203.0.113.1", "10.0.1.4"][..]),
            (&["10.9.0.0/16", "10.8.0.7/32"], &["10.9.0.3", "10.8.0.7"]),
            (&["0.0.0.0/0"], &["203.0.113.1"]),
        ] {
            let mut service = small("").services[0].clone();
            service.allowed_sources = allowed.iter().map(|prefix| prefix.parse().unwrap()).collect();
            let clients: Vec<String> =
                made_up_clients(&service, &subnets, &taken).iter().map(IpAddr::to_string).collect();
            assert_eq!(clients, expected);
        }
    }
}
