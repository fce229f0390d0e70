//! The router's frames do not reach a member, and a member's link loses packets. Needs root.

use std::net::TcpListener;
use std::thread::sleep;
use std::time::{Duration, Instant};

use phalanx_config::HANDOFF_PORT;
use phalanx_integration::{SOON, Site, ip, nft, text, until, within};
use phalanx_lab::environment::Direction;
use phalanx_lab::fault_injection::LinkFault;
use phalanx_lab::network::{INTERFACE, SERVICE_PORT};
use serde_json::Value;

use crate::lan_protocol::announce;

/// Members that answer ARP or NDP for a VIP, whose client is behind their router.
struct Lan {
    site: Site,
    _server: TcpListener,
}

impl Lan {
    fn start(members: u32, ipv6: bool) -> Self {
        let mut site = Site::builder(members).backends(1).ipv6(ipv6).on_link().build();
        site.file.member_lines = "answer_arp = true".to_owned();
        let server = site.listen(0, site.vip(SERVICE_PORT));
        site.start(&site.web());
        let lan = Self { site, _server: server };
        lan.until_served();
        lan
    }

    fn holder(&self) -> u32 {
        self.site.agreed_holder(Duration::from_secs(1))
    }

    /// Waits for eight connections in a row, so that several members own some.
    fn until_served(&self) {
        let connect = || self.site.world.client.connect(self.site.vip(SERVICE_PORT), Duration::from_secs(2));
        until("the client is served", || (0..8).all(|_| connect().is_ok()));
    }

    /// The router's interface on the LAN, which is also the switch.
    fn bridge(&self) -> phalanx_linux::NetworkLink {
        let index = self.site.host(1).next_hop(false).index;
        let links = self.site.world.router.netlink().expect("netlink").links().expect("links");
        links.into_iter().find(|link| link.index == index).expect("the bridge")
    }

    fn set_fault(&self, id: u32, fault: &LinkFault, is_active: bool) {
        let mut switch = self.site.world.router.netlink().expect("netlink");
        let port = self.site.host(id).port;
        if is_active { fault.begin(&mut switch, port) } else { fault.end(&mut switch, port) }
            .expect("a filter");
    }

    fn isolate_from_router(&self, id: u32, is_isolated: bool) {
        self.set_fault(id, &LinkFault::NotFrom(self.bridge().mac.expect("a MAC address")), is_isolated);
    }

    /// Drops the router's IP packets to these members, except for NDP.
    fn filter_ip_to(&self, ids: &[u32]) {
        let rule = |id: &u32| {
            let port = self.site.host(*id).port;
            format!("oif {port} ether type {{ ip, ip6 }} drop;")
        };
        let rules = format!(
            "table bridge lan; flush table bridge lan; table bridge lan {{ chain out {{ type filter hook output priority 0; \
             icmpv6 type {{ nd-neighbor-solicit, nd-neighbor-advert }} accept; {} }}; }}",
            ids.iter().map(rule).collect::<String>()
        );
        nft(&self.site.world.router, &rules);
    }

    fn assert_doctor_fails(&self, id: u32) {
        let report = self.site.phalanx(id, &["doctor"]);
        assert!(!report.status.success() && text(&report.stdout).contains("router "), "{report:?}");
    }

    /// The problems with this code, as a member lists them.
    fn problems(&self, id: u32, code: &str) -> Vec<Value> {
        let all = self.site.ask(id, "/v1/problems");
        all["problems"].as_array().into_iter().flatten().filter(|one| one["code"] == code).cloned().collect()
    }

    /// The number of times that a member has taken or released the VIP.
    fn moves(&self) -> usize {
        self.site.ids().map(|id| self.site.log(id).matches("VIP advertised").count()).sum()
    }
}

fn vip_leaves_a_member_that_the_router_does_not_reach(ipv6: bool) {
    let lan = Lan::start(2, ipv6);
    let holder = lan.holder();
    let other = 3 - holder;
    lan.isolate_from_router(holder, true);
    lan.until_served();
    assert_eq!(lan.holder(), other);
    until("the problem names the member", || {
        lan.problems(other, "router_misses_member").first().is_some_and(|one| one["seen_by"][0] == holder)
    });
    assert_eq!(lan.problems(other, "router_silent"), [Value::Null; 0]);

    lan.isolate_from_router(holder, false);
    until("the VIP returns", || lan.site.answered_by(other) == Some(holder));
    lan.until_served();
    until("the problem ends", || lan.problems(other, "router_misses_member").is_empty());
}

#[test]
fn vip_leaves_an_unreached_member() {
    for ipv6 in [false, true] {
        vip_leaves_a_member_that_the_router_does_not_reach(ipv6);
    }
}

#[test]
fn router_that_reaches_no_member_moves_nothing_and_is_critical() {
    let lan = Lan::start(2, false);
    let holder = lan.holder();
    let moves = lan.moves();
    lan.site.ids().for_each(|id| lan.isolate_from_router(id, true));
    until("the problem is critical", || {
        lan.problems(3 - holder, "router_silent").first().is_some_and(|one| one["severity"] == "critical")
    });
    lan.site.ids().for_each(|id| lan.isolate_from_router(id, false));
    until("the problem ends", || lan.problems(3 - holder, "router_silent").is_empty());
    assert_eq!(lan.site.agreed_holder(Duration::from_secs(3)), holder);
    assert_eq!(lan.moves(), moves);
}

/// The time in which the members see the router answer their pings.
const FIRST_PINGS: Duration = Duration::from_secs(4);

#[test]
fn vip_leaves_a_member_that_only_arp_or_ndp_reaches() {
    for ipv6 in [true, false] {
        let lan = Lan::start(2, ipv6);
        let holder = lan.holder();
        let other = 3 - holder;
        sleep(FIRST_PINGS);
        lan.filter_ip_to(&[holder]);
        lan.until_served();
        assert_eq!(lan.holder(), other);
        until("the member is named", || !lan.problems(other, "router_misses_member").is_empty());

        lan.filter_ip_to(&[holder, other]);
        until("no move helps", || !lan.problems(other, "router_silent").is_empty());
        lan.assert_doctor_fails(other);

        lan.filter_ip_to(&[]);
        until("the problems end", || lan.site.phalanx(other, &["problems"]).status.success());
        lan.until_served();
        assert!(lan.site.ids().all(|id| !lan.site.log(id).contains("router_misses_vip")));
    }
}

#[test]
fn holder_without_a_default_route_tests_the_router_of_its_peers() {
    for ipv6 in [false, true] {
        let lan = Lan::start(2, ipv6);
        let holder = lan.holder();
        ip(&lan.site.host(holder).netns, if ipv6 { "-6 route del default" } else { "route del default" });
        // The members read their routes every 5 s.
        assert_eq!(lan.site.agreed_holder(Duration::from_secs(6)), holder);
        lan.isolate_from_router(holder, true);
        lan.until_served();
        until("the member is named", || !lan.problems(holder, "router_misses_member").is_empty());
    }
}

fn wrong_entry_is_corrected_or_reported(ipv6: bool) {
    let lan = Lan::start(2, ipv6);
    let holder = lan.holder();
    let router = &lan.site.world.router;
    let entry = format!("{} dev {}", lan.site.file.service, lan.bridge().name);
    // Like most routers, this one does not ask again for a long time.
    let family = if ipv6 { "ipv6" } else { "ipv4" };
    let setting = format!("net/{family}/neigh/{}/base_reachable_time_ms", lan.bridge().name);
    router.sysctl(&[(&setting, "1200000")]).expect("a setting");
    // The member's first announcements end after 10 s, and the next regular one follows 30 s later.
    sleep(Duration::from_secs(11));
    ip(router, &format!("neigh replace {entry} lladdr 02:00:00:00:00:99 nud reachable"));
    let start = Instant::now();
    lan.until_served();
    assert!(start.elapsed() < Duration::from_secs(15), "no early announcement in {:?}", start.elapsed());
    assert_eq!(lan.problems(holder, "router_misses_vip"), [Value::Null; 0]);

    ip(router, &format!("neigh replace {entry} lladdr 02:00:00:00:00:99 nud permanent"));
    until("the static entry is a problem", || !lan.problems(3 - holder, "router_misses_vip").is_empty());
    assert_eq!(lan.holder(), holder);
    lan.site.run_ok(holder, &["drain", "--member", &holder.to_string()]);
    until("the VIP moves", || lan.site.answered_by(holder) == Some(3 - holder));
    sleep(Duration::from_secs(8));
    assert!(lan.site.ids().all(|id| !lan.site.log(id).contains("problem=\"router does not reach a VIP")));
    lan.assert_doctor_fails(holder);
    ip(router, &format!("neigh del {entry}"));
    until("the problem ends", || lan.problems(3 - holder, "router_misses_vip").is_empty());
}

#[test]
fn wrong_entry_is_corrected_or_reported_over_ipv6() {
    wrong_entry_is_corrected_or_reported(true);
}

#[test]
fn wrong_entry_is_corrected_or_reported_over_ipv4() {
    wrong_entry_is_corrected_or_reported(false);
}

/// At this rate, members suspect each other every second or two.
const LOSS: LinkFault = LinkFault::Loss(12);

#[test]
fn member_with_a_lossy_link_is_named_and_gives_up_its_vip() {
    let lan = Lan::start(3, false);
    let holder = lan.holder();
    let other = holder % 3 + 1;
    lan.set_fault(holder, &LOSS, true);
    let assert_no_split_brain = || assert_eq!(lan.problems(other, "split_brain"), [Value::Null; 0]);
    until("the member is named", || {
        assert_no_split_brain();
        lan.problems(other, "member_unstable").iter().map(|one| &one["subject"]["member"]).eq([holder].iter())
    });
    // The link may lose the gossip that tells a peer.
    until("it gives up the VIP", || {
        [holder, other].into_iter().all(|asked| lan.site.answered_by(asked).is_some_and(|id| id != holder))
    });
    for _ in 0..50 {
        sleep(Duration::from_millis(200));
        assert_no_split_brain();
        assert_ne!(lan.site.answered_by(other), Some(holder));
    }
    assert_eq!(lan.problems(other, "link_unstable"), [Value::Null; 0]);

    lan.set_fault(holder, &LOSS, false);
    within(3 * SOON, Duration::from_secs(1), "the VIP returns", || {
        lan.site.answered_by(other) == Some(holder) && lan.problems(other, "member_unstable").is_empty()
    });
}

#[test]
fn pair_reports_the_link_and_no_split_brain() {
    let lan = Lan::start(2, false);
    let holder = lan.holder();
    lan.set_fault(holder, &LOSS, true);
    within(2 * SOON, Duration::from_millis(200), "both members report the link", || {
        for code in ["split_brain", "member_unstable"] {
            assert_eq!(lan.problems(holder, code), [Value::Null; 0]);
        }
        lan.problems(holder, "link_unstable").len() == 2
    });
    assert!(lan.site.log(3 - holder).contains("VIP advertised"), "the members never suspected each other");
}

#[test]
fn holder_that_demotes_itself_reports_no_split_brain() {
    let lan = Lan::start(3, false);
    // A member ignores other claims to a VIP that it has just acquired.
    let holder = lan.site.agreed_holder(Duration::from_secs(4));
    let vip = lan.site.vip(SERVICE_PORT).ip();
    lan.set_fault(holder, &LinkFault::Port(HANDOFF_PORT, Direction::Out), true);
    // A peer takes the VIP at once. Its own announcements fall into the holder's last second only by chance.
    within(SOON, Duration::from_millis(20), "the holder gives up the VIP", || {
        announce(lan.site.host(holder % 3 + 1), INTERFACE, vip, None);
        lan.site.answered_by(holder).is_some_and(|id| id != holder)
    });
    until("the cause is reported", || !lan.problems(holder, "handoffs_blocked").is_empty());
    sleep(Duration::from_secs(3));
    for id in lan.site.ids() {
        assert!(!lan.site.log(id).contains("split_brain"), "member {id}");
    }
}
