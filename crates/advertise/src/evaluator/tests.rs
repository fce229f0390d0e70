//! Tests of several evaluators that exchange their offers.

mod member_servers;

use phalanx_decisions::member::fitness::routers::{RouterState, RouterTest, VipPings};

use super::*;
use crate::Restriction;
use crate::vip_offer::tests::{address, member};

/// Members 1 to `count`, which start with VIP 0 and can advertise by both methods.
struct Cluster(Vec<(Evaluator, Inputs)>);

impl Cluster {
    fn new(count: u32) -> Self {
        let start = |id| {
            let inputs = Inputs {
                ready: true,
                services: [(address(0), Digest(80))].into(),
                answer_arp: true,
                links: (0..2).map(|number| (address(number), heard_except(&[]))).collect(),
                refused_routes: Some(BTreeMap::new()),
                ..Inputs::default()
            };
            (Evaluator::new(MemberId(id)), inputs)
        };
        let mut cluster = Self((1..=count).map(start).collect());
        cluster.settle();
        cluster
    }

    fn inputs(&mut self, id: usize) -> &mut Inputs {
        &mut self.0[id - 1].1
    }

    /// Gives a member these VIPs, each with the digest of its ports.
    fn reload(&mut self, id: usize, vips: &[(u16, u64)]) {
        let inputs = self.inputs(id);
        inputs.services = vips.iter().map(|(number, ports)| (address(*number), Digest(*ports))).collect();
        // The backends differ on each member, so only the offers can show that the services agree.
        inputs.backends_digest = Digest(id as u64);
    }

    fn round(&mut self) -> Vec<Advertisements> {
        let published = |(evaluator, inputs): &(Evaluator, Inputs)| Member {
            backends: inputs.backends_digest,
            ..member(evaluator.local.0, Offer::clone(&evaluator.offer))
        };
        let members: Vec<Member> = self.0.iter().map(published).collect();
        let evaluate = |(evaluator, inputs): &mut (Evaluator, Inputs)| {
            inputs.members.clone_from(&members);
            evaluator.evaluate(inputs)
        };
        self.0.iter_mut().map(evaluate).collect()
    }

    fn settle(&mut self) -> Vec<Advertisements> {
        self.round();
        self.round();
        self.round()
    }

    /// Returns how many members answer for a VIP, and how many route it.
    fn advertisers(&mut self, number: u16) -> (usize, usize) {
        let all = self.settle();
        let answers =
            all.iter().zip(1..).filter(|(own, id)| own.elected(address(number)) == Some(MemberId(*id)));
        let routes =
            all.iter().filter(|own| own.offer.vips.get(&address(number)).is_some_and(|vip| vip.route));
        (answers.count(), routes.count())
    }

    fn is_irreplaceable(&mut self, id: usize) -> bool {
        self.settle()[id - 1].loss_risk().is_some()
    }
}

fn heard_except(ids: &[u32]) -> LanLink {
    LanLink::Up { unheard: ids.iter().copied().map(MemberId).collect() }
}

#[test]
fn new_vip_waits_for_the_same_services_on_every_member() {
    let mut cluster = Cluster::new(3);
    cluster.reload(1, &[(0, 80), (1, 80)]);
    cluster.reload(2, &[(0, 80), (1, 80)]);
    assert_eq!((cluster.advertisers(0), cluster.advertisers(1)), ((1, 3), (0, 0)));
    let note = cluster.settle()[0].note().expect("a note");
    assert!(note.contains("198.18.0.1: the VIP is new, and member 3"), "{note}");
    cluster.reload(3, &[(0, 80), (1, 81)]);
    assert_eq!(cluster.advertisers(1), (0, 0), "member 3 has another port");
    cluster.reload(3, &[(0, 80), (1, 80)]);
    assert_eq!(cluster.advertisers(1), (1, 3));
    assert_eq!(cluster.settle()[0].note(), None);
}

#[test]
fn joiner_withholds_a_vip_until_it_has_its_peers_offers() {
    let mut cluster = Cluster::new(2);
    cluster.reload(1, &[(0, 80), (1, 80)]);
    let all = cluster.settle();
    let differing =
        [all[0].vip_with_other_services(MemberId(2)), all[1].vip_with_other_services(MemberId(1))];
    assert_eq!(differing, [Some(address(1)); 2]);
    let (_, mut inputs) = cluster.0.remove(0);
    inputs.members[1].offer = None;
    let joined = Evaluator::new(MemberId(1)).evaluate(&inputs);
    assert!(!joined.vips[&address(1)].advertised);
}

#[test]
fn vip_in_use_survives_differing_services() {
    let mut cluster = Cluster::new(3);
    cluster.reload(1, &[(0, 81)]);
    assert!(cluster.round().iter().all(|own| own.vips[&address(0)].advertised));
    cluster.reload(2, &[]);
    assert_eq!(cluster.advertisers(0), (1, 2));
    // A restarted member learns from its peers that the VIP is in use.
    cluster.0[0].0 = Evaluator::new(MemberId(1));
    assert_eq!(cluster.advertisers(0), (1, 2));
}

#[test]
fn removed_vip_is_new_when_it_returns() {
    let mut cluster = Cluster::new(2);
    cluster.reload(1, &[]);
    cluster.reload(2, &[]);
    cluster.settle();
    cluster.reload(1, &[(0, 80)]);
    assert_eq!(cluster.advertisers(0), (0, 0));
}

#[test]
fn last_member_of_a_method_is_irreplaceable() {
    let changes: [fn(&mut Inputs); 7] = [
        |inputs| inputs.answer_arp = false,
        |inputs| inputs.disabled = true,
        |inputs| inputs.links = [(address(0), LanLink::Down { interface: "eth0".to_owned() })].into(),
        |inputs| inputs.refused_routes = None,
        |inputs| inputs.refused_routes = Some([(address(0), "no memory".to_owned())].into()),
        |inputs| inputs.leaving = true,
        |inputs| inputs.services.clear(),
    ];
    for change in changes {
        let mut cluster = Cluster::new(2);
        assert!(!cluster.is_irreplaceable(1), "negative control");
        change(cluster.inputs(2));
        assert!(cluster.is_irreplaceable(1) && !cluster.is_irreplaceable(2));
    }
    let mut cluster = Cluster::new(2);
    cluster.inputs(2).drained = true;
    assert!(!cluster.is_irreplaceable(1), "a drained member still takes over");
}

#[test]
fn gateway_is_answered_without_answer_arp_or_agreement_and_is_never_routed() {
    let mut cluster = Cluster::new(2);
    for id in [1, 2] {
        cluster.inputs(id).answer_arp = false;
    }
    cluster.inputs(1).gateways.insert(address(1), [address(0)].into());
    cluster.inputs(1).backends_digest = Digest(1);
    assert_eq!((cluster.advertisers(0), cluster.advertisers(1)), ((0, 2), (1, 0)));
    let risk = cluster.settle()[0].loss_risk();
    assert_eq!(risk.as_deref(), Some("no other member can advertise gateway 198.18.0.1"));
    cluster.inputs(2).gateways.insert(address(1), [address(0)].into());
    assert_eq!(cluster.advertisers(1), (1, 0));
    assert!(!cluster.is_irreplaceable(1) && !cluster.is_irreplaceable(2));
}

/// Three members with gateway 1 for the VIPs 2 to 8, and gateway 0 for the VIPs 8 and 9.
fn nat_cluster() -> Cluster {
    let mut cluster = Cluster::new(3);
    for id in 1..=3 {
        cluster.reload(id, &(2..10).map(|number| (number, 80)).collect::<Vec<_>>());
        let inputs = cluster.inputs(id);
        inputs.gateways =
            [(1, 2..9), (0, 8..10)].map(|(at, vips)| (address(at), vips.map(address).collect())).into();
        inputs.links = (0..10).map(|number| (address(number), heard_except(&[]))).collect();
    }
    cluster.settle();
    cluster
}

/// The members that any member has elected for any address of [`nat_cluster`].
fn holders(all: &[Advertisements]) -> Vec<u32> {
    let elected = all.iter().flat_map(|own| (0..10).filter_map(|number| own.elected(address(number))));
    elected.map(|id| id.0).collect::<BTreeSet<_>>().into_iter().collect()
}

#[test]
fn gateways_and_their_vips_move_together() {
    let mut cluster = nat_cluster();
    let [first] = holders(&cluster.settle())[..] else { panic!("one member has all addresses") };
    cluster.inputs(first as usize).links.insert(address(5), LanLink::Down { interface: "eth0".to_owned() });
    let [second] = holders(&cluster.settle())[..] else { panic!("one member has all addresses") };
    cluster
        .inputs(second as usize)
        .links
        .insert(address(0), LanLink::NoReplyPath { why: "of a test".to_owned() });
    let all = cluster.settle();
    assert_eq!(holders(&all), [6 - first - second]);
    let note = all[second as usize - 1].note().expect("a note");
    assert!(note.contains("gateway 198.18.0.0: replies would not reach the clients"), "{note}");
}

#[test]
fn members_whose_files_differ_agree_on_the_group() {
    let mut cluster = nat_cluster();
    cluster.inputs(2).gateways.insert(address(0), [address(9)].into());
    assert_eq!(holders(&cluster.settle()).len(), 1);
}

#[test]
fn disabled_members_advertise_neither_vips_nor_gateways() {
    let mut cluster = Cluster::new(2);
    for id in [1, 2] {
        cluster.inputs(id).gateways.insert(address(1), [address(0)].into());
        cluster.inputs(id).disabled = true;
    }
    assert_eq!((cluster.advertisers(0), cluster.advertisers(1)), ((0, 0), (0, 0)));
    assert!(cluster.settle()[0].note().is_some_and(|note| note.contains("member.advertise is false")));
    cluster.inputs(2).disabled = false;
    assert_eq!((cluster.advertisers(0), cluster.advertisers(1)), ((1, 1), (1, 0)));
}

#[test]
fn members_that_do_not_hear_each_other_both_answer() {
    let mut cluster = Cluster::new(2);
    assert_eq!(cluster.advertisers(0).0, 1);
    cluster.inputs(1).links = [(address(0), heard_except(&[2]))].into();
    cluster.inputs(2).links = [(address(0), heard_except(&[1]))].into();
    assert_eq!(cluster.advertisers(0).0, 2);
    assert!(cluster.is_irreplaceable(1));
}

#[test]
fn connections_on_any_member_count() {
    let service = ServiceKey { address: address(0), port: 80, protocol: 6 };
    let mut cluster = Cluster::new(2);
    assert_eq!(cluster.inputs(1).has_open_connections(service), None);
    for open in [true, false] {
        cluster.inputs(1).open = [(service, false)].into();
        cluster.inputs(2).open = [(service, open)].into();
        cluster.settle();
        assert_eq!(cluster.inputs(1).has_open_connections(service), Some(open));
    }
}

#[test]
fn serial_changes_only_with_the_offer() {
    let mut cluster = Cluster::new(1);
    let before = cluster.settle()[0].offer.serial;
    assert_eq!(cluster.settle()[0].offer.serial, before);
    cluster.inputs(1).ready = false;
    assert_eq!(cluster.settle()[0].offer.serial, before + 1);
}

#[test]
fn service_digest_depends_only_on_protocols_and_ports() {
    let web = crate::backend_monitor::tests::service(&[false]);
    let other = web.clone().with_port(81);
    let renamed = ServiceSpec { name: "api".to_owned(), ..web.clone() };
    let both = service_digests(&[web.clone(), other.clone()]);
    assert_eq!(both, service_digests(&[other, renamed]));
    let range = ServiceSpec { last_port: web.port + 1, ..web.clone() };
    let single = service_digests(std::slice::from_ref(&web));
    assert!(single != both && single != service_digests(&[range]));
    let [high, low] = web.port.to_be_bytes();
    assert_eq!(single[&web.address], Digest::of(&[6, high, low]), "as the previous release computes it");
}

#[test]
fn lan_is_guessed_only_if_no_member_knows_it() {
    let mut cluster = Cluster::new(3);
    for id in 1..=3 {
        let inputs = cluster.inputs(id);
        inputs.placements = Arc::new([(address(0), Placement::Anywhere)].into());
        inputs.links.insert(address(0), LanLink::Guessed { unheard: BTreeSet::new() });
    }
    assert_eq!(cluster.advertisers(0).0, 1);
    for id in 1..=3 {
        // Those that know the LAN send no hellos on the guessed one.
        let unheard = (1..=3).filter(|other| *other != id).map(MemberId).collect();
        cluster.inputs(id as usize).links.insert(address(0), LanLink::Guessed { unheard });
    }
    for id in 1..=3 {
        let guessed = cluster.inputs(id).links.insert(address(0), heard_except(&[])).unwrap();
        assert!(cluster.settle().iter().all(|own| own.elected(address(0)) == Some(MemberId(id as u32))));
        cluster.inputs(id).links.insert(address(0), LanLink::Down { interface: "eth1".to_owned() });
        assert_eq!(cluster.advertisers(0).0, 0);
        cluster.inputs(id).links.insert(address(0), LanLink::OffSubnet);
        assert_eq!(cluster.advertisers(0).0, 0);
        cluster.inputs(id).links.insert(address(0), guessed);
    }
}

#[test]
fn barred_member_advertises_by_no_method() {
    let mut cluster = Cluster::new(2);
    cluster.inputs(1).placements = Arc::new([(address(0), Placement::Barred("why".to_owned()))].into());
    assert_eq!(cluster.advertisers(0), (1, 1));
    assert_eq!(cluster.settle()[0].elected(address(0)), Some(MemberId(2)));
    assert_eq!(
        [0, 1].map(|index| cluster.settle()[index].is_needed(MemberId(index as u32 + 1))),
        [false, true]
    );
}

fn one_peer(ipv4: bool, ipv6: bool) -> Peerings {
    Peerings { peers: [("gateway".to_owned(), phalanx_bgp::Families { ipv4, ipv6 })].into(), yields: false }
}

#[test]
fn restriction_limits_how_an_address_is_advertised() {
    let only = |methods| Restriction { methods, ..Restriction::default() };
    let through = |peer: &str| Restriction { peers: vec![peer.to_owned()], ..Restriction::default() };
    for (restriction, expected) in [
        (Restriction::default(), (1, 1)),
        (only(PoolAdvertising::Arp), (1, 0)),
        (only(PoolAdvertising::Bgp), (0, 1)),
        (through("gateway"), (1, 1)),
        (through("10.0.0.254"), (1, 0)),
        (Restriction { lacks_endpoints: true, ..Restriction::default() }, (1, 0)),
    ] {
        let mut cluster = Cluster::new(1);
        let inputs = cluster.inputs(1);
        (inputs.refused_routes, inputs.peerings) = (None, Some(one_peer(true, false)));
        inputs.restrictions = [(address(0), restriction.clone())].into();
        assert_eq!(cluster.advertisers(0), expected, "{restriction:?}");
    }
}

#[test]
fn route_counts_only_over_an_established_peering_of_its_family() {
    let mut cluster = Cluster::new(2);
    let peer = |cluster: &mut Cluster, id, ipv4, ipv6| {
        let inputs = cluster.inputs(id);
        (inputs.answer_arp, inputs.refused_routes) = (false, None);
        inputs.peerings = Some(one_peer(ipv4, ipv6));
    };
    peer(&mut cluster, 1, true, false);
    peer(&mut cluster, 2, true, false);
    assert_eq!((cluster.advertisers(0), cluster.is_irreplaceable(1)), ((0, 2), false));
    peer(&mut cluster, 2, false, true);
    assert_eq!((cluster.advertisers(0), cluster.is_irreplaceable(1)), ((0, 1), true));
    assert!(cluster.settle()[1].note().is_some_and(|note| note.contains("carries IPv4")));
    peer(&mut cluster, 1, false, false);
    let unadvertised = cluster.settle()[0].unadvertised();
    assert!(unadvertised[0].1.ends_with("no BGP peering is established"), "{unadvertised:?}");
    cluster.inputs(1).peerings = Some(Peerings { yields: true, ..one_peer(false, false) });
    assert_eq!(cluster.settle()[0].unadvertised(), []);
    assert!(cluster.settle()[0].note().is_some_and(|note| note.contains("another daemon")));
}

#[test]
fn member_without_routes_must_reach_a_routed_vips_subnet() {
    let guessed = LanLink::Guessed { unheard: BTreeSet::new() };
    let up = LanLink::Up { unheard: BTreeSet::new() };
    for (has_bgp, answer_arp, link, lacks) in [
        (true, false, &guessed, false),
        (false, false, &up, true),
        (false, true, &guessed, true),
        (false, true, &up, false),
    ] {
        let mut cluster = Cluster::new(2);
        let inputs = cluster.inputs(2);
        inputs.placements = Arc::new([(address(0), Placement::Anywhere)].into());
        inputs.links = [(address(0), link.clone())].into();
        inputs.refused_routes = None;
        inputs.answer_arp = answer_arp;
        inputs.peerings = has_bgp.then(|| one_peer(true, false));
        assert_eq!(
            cluster.settle()[1].lacks_method_for().is_some(),
            lacks,
            "{has_bgp} {answer_arp} {link:?}"
        );
    }
}

#[test]
fn drained_site_withdraws_routes_but_still_answers_on_its_lan() {
    let mut cluster = Cluster::new(1);
    cluster.inputs(1).peerings = Some(one_peer(true, false));
    cluster.inputs(1).site_drained = true;
    assert_eq!(cluster.advertisers(0), (1, 0));
}

impl Cluster {
    /// Sets the state of a router that has never answered a ping.
    fn set_router(&mut self, id: usize, state: RouterState) {
        self.set_test(id, state, RouterState::Silent, VipPings::Undecided);
    }

    fn set_test(&mut self, id: usize, discovery: RouterState, pings: RouterState, vip_pings: VipPings) {
        let interface = "eth0".to_owned();
        let test = RouterTest { router: address(254), interface, is_own: true, discovery, pings, vip_pings };
        self.inputs(id).routers = [(address(0), vec![test])].into();
    }

    fn accuse(&mut self, id: usize, peers: &[usize]) {
        self.inputs(id).lossy = peers.iter().map(|peer| MemberId(*peer as u32)).collect();
    }

    /// Returns the member that answers for VIP 0, and the codes of all members' problems. Neither may keep changing.
    fn outcome(&mut self) -> (usize, Vec<&'static str>) {
        self.settle();
        let all = self.settle();
        assert_eq!(all, self.round());
        let elected = all[0].elected(address(0)).expect("a member");
        assert!(all.iter().all(|own| own.elected(address(0)) == Some(elected)));
        let conditions =
            all.iter().zip(1..).flat_map(|(own, id)| crate::handicap::conditions(MemberId(id), own));
        (elected.0 as usize, conditions.map(|condition| condition.code.name()).collect())
    }
}

#[test]
fn vip_leaves_a_member_only_for_a_peer_that_the_router_answers() {
    use RouterState::{Answering, Silent, Unsure};
    let mut cluster = Cluster::new(2);
    let (first, _) = cluster.outcome();
    let second = 3 - first;
    for (own, peer, holder, codes) in [
        (Unsure, Answering, first, &[][..]),
        (Silent, Unsure, first, &["router_silent"]),
        (Silent, Silent, first, &["router_silent"]),
        (Silent, Answering, second, &["router_misses_member"]),
        (Unsure, Answering, second, &["router_misses_member"]),
        (Answering, Answering, first, &[]),
    ] {
        cluster.set_router(first, own);
        cluster.set_router(second, peer);
        assert_eq!(cluster.outcome(), (holder, codes.to_vec()), "{own:?}, {peer:?}");
    }
    cluster.set_router(first, Silent);
    cluster.inputs(second).disabled = true;
    assert_eq!(cluster.outcome(), (first, vec!["router_silent"]), "the peer cannot advertise");
}

#[test]
fn silent_router_is_critical_only_if_it_answers_no_arp_either() {
    use RouterState::{Answering, Silent};
    let mut cluster = Cluster::new(1);
    cluster.set_test(1, Answering, Answering, VipPings::Passing);
    cluster.outcome();
    for (discovery, expected) in [(Answering, "warning"), (Silent, "critical")] {
        cluster.set_test(1, discovery, Silent, VipPings::Lost);
        cluster.settle();
        let found = crate::handicap::conditions(MemberId(1), &cluster.settle()[0]);
        let found: Vec<_> =
            found.iter().map(|one| (one.code.name(), one.problem_severity().as_str())).collect();
        assert_eq!(found, [("router_silent", expected)]);
    }
}

#[test]
fn unstable_member_keeps_a_vip_only_if_no_stable_one_can_serve_it() {
    let mut cluster = Cluster::new(3);
    let (first, _) = cluster.outcome();
    let others = [first % 3 + 1, (first + 1) % 3 + 1];
    cluster.accuse(first, &others);
    cluster.accuse(others[0], &[first]);
    assert_eq!(cluster.outcome(), (first, vec!["link_unstable"; 3]), "one accuser is not enough");
    cluster.accuse(others[1], &[first]);
    let (holder, codes) = cluster.outcome();
    assert!(holder != first && codes == ["member_unstable"; 3], "{holder}, {codes:?}");
    assert_eq!(cluster.advertisers(0), (1, 2));

    cluster.set_router(first, RouterState::Answering);
    for other in others {
        cluster.set_router(other, RouterState::Silent);
    }
    assert_eq!(cluster.outcome().0, first, "the router reaches only the unstable member");
    for other in others {
        cluster.inputs(other).disabled = true;
    }
    assert_eq!(cluster.advertisers(0), (1, 1));
}

#[test]
fn lost_pings_count_once_any_member_has_seen_them_pass() {
    use RouterState::{Answering, Silent};
    use VipPings::{Lost, Passing, Undecided};
    let mut cluster = Cluster::new(2);
    let (first, _) = cluster.outcome();
    let second = 3 - first;
    for (case, own, vip, peer, holder, codes) in [
        ("the router ignores all pings", Silent, Lost, Silent, first, &[][..]),
        ("it answers only the peer", Silent, Lost, Answering, second, &["router_misses_member"]),
        ("it filters the VIP's pings", Answering, Lost, Answering, first, &[]),
        ("it stops answering, but forwards", Silent, Passing, Silent, first, &[]),
        ("its packets reach no member", Silent, Lost, Silent, first, &["router_silent"]),
        ("its entry is wrong", Answering, Lost, Answering, first, &["router_misses_vip"; 2]),
    ] {
        cluster.set_test(first, Answering, own, vip);
        cluster.set_test(second, Answering, peer, Undecided);
        assert_eq!(cluster.outcome(), (holder, codes.to_vec()), "{case}");
    }
    cluster.inputs(first).drained = true;
    for (vip, problems) in [(Undecided, 2), (Lost, 2), (Passing, 0)] {
        cluster.set_test(second, Answering, Answering, vip);
        assert_eq!(
            cluster.outcome(),
            (second, vec!["router_misses_vip"; problems]),
            "the next holder: {vip:?}"
        );
    }
}

#[test]
fn added_vip_has_no_holder_until_all_have_decided_or_one_is_too_slow() {
    for slow in 1..=3 {
        for decides in [true, false] {
            let mut cluster = Cluster::new(3);
            let link = cluster.inputs(slow).links.remove(&address(1)).expect("a link");
            (1..=3).for_each(|id| cluster.reload(id, &[(0, 80), (1, 80)]));
            for _ in 0..4 {
                assert!(cluster.round().iter().all(|own| own.elected(address(1)).is_none()));
            }
            assert_eq!(cluster.advertisers(0).0, 1);
            if decides {
                cluster.inputs(slow).links.insert(address(1), link);
            } else {
                (1..=3).for_each(|id| cluster.inputs(id).now += Duration::from_secs(2));
            }
            assert_eq!(cluster.advertisers(1).0, 1);
        }
    }
}
