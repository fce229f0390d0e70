//! A member with an uplink to each of two routers, behind which its backend is.

use std::net::UdpSocket;

use phalanx_integration::bgp_router::BgpRouter;
use phalanx_integration::builder::{MTU, veth};
use phalanx_integration::{Site, ip, nft, until};
use phalanx_lab::netns::Netns;
use phalanx_linux::prepare_xdp_peer;

use super::{VIP, learned, problem, recipe, until_problem};

/// Enough flows for each of two routers to get some.
const FLOWS: u64 = 64;

/// The member's address, which is on `lo` in the manual's recipe.
const ADDRESS: [u8; 4] = [10, 0, 1, 11];

const SERVICE: &str = "[[service]]\nname = \"log\"\naddress = \"192.0.2.1\"\nport = 514\nprotocol = \"udp\"\nmethod = \"gue\"\n\
                       [[service.backend]]\naddress = \"10.9.0.1\"\n";

/// The clients' packets still arrive on `eth0`, so that they do not depend on the routers under test.
struct Rack {
    routers: Vec<(Netns, BgpRouter)>,
    site: Site,
}

impl Rack {
    /// Starts the routers with the manual's configuration. Without `is_numbered`, the uplinks have no IPv4 addresses.
    fn new(is_numbered: bool) -> Self {
        let mut site = Site::builder(1).backends(1).build();
        site.file.interfaces = &["eth0", "up1", "up2"];
        let member = &site.host(1).netns;
        ip(member, "route del default");
        let start = |number: u32| {
            let netns = Netns::new(&format!("rack{number}")).expect("a namespace");
            let uplink = format!("up{number}");
            veth((member, &uplink), (&netns, "lb1"), MTU);
            netns.enter(|| prepare_xdp_peer("lb1")).expect("the namespace").expect("offloads");
            for (host, interface, last) in [(&netns, "lb1", 0), (&**member, uplink.as_str(), 1)] {
                host.sysctl(&[(&format!("net/ipv6/conf/{interface}/accept_dad"), "0")]).expect("sysctl");
                ip(host, &format!("link set {interface} up"));
                if is_numbered {
                    ip(host, &format!("address add 10.{number}.1.{last}/31 dev {interface}"));
                }
            }
            ip(&netns, "link set lo up");
            netns.sysctl(&[("net/ipv6/conf/all/forwarding", "1")]).expect("sysctl");
            nft(
                &netns,
                "add table ip t; add counter ip t gue; add chain ip t c { type filter hook prerouting priority 0; }",
            );
            nft(&netns, "add rule ip t c udp dport 6080 counter name gue");
            let config = recipe("two-routers.md", "## The routers", "text")
                .replace("65101", &format!("6510{number}"))
                .replace("10.0.0.1", &format!("10.0.0.{number}"));
            // As at a router's boot, bgpd knows the interfaces before it gets its configuration. Otherwise it starts no BFD.
            let router = BgpRouter::frr_with(&netns, "");
            router.configure_frr(&Vec::from_iter(config.lines()));
            (netns, router)
        };
        Self { routers: vec![start(1), start(2)], site }
    }

    fn start_by_the_recipe(is_numbered: bool) -> Self {
        let mut rack = Self::new(is_numbered);
        let file = recipe("two-routers.md", "## The members", "toml");
        rack.site.spawn_all(&format!("{SERVICE}{}", &file[file.find("[bgp]").expect("[bgp]")..]));
        for (_, router) in &rack.routers {
            learned(router, VIP);
            learned(router, ADDRESS.into());
        }
        rack
    }

    fn member(&self) -> &Netns {
        &self.site.host(1).netns
    }

    fn counts(&self) -> [u64; 2] {
        [0, 1].map(|at| {
            let counter = nft(&self.routers[at].0, "list counter ip t gue");
            let mut words = counter.split_whitespace().skip_while(|word| *word != "packets");
            words.nth(1).and_then(|count| count.parse().ok()).expect("a count")
        })
    }

    /// Waits until new flows to the one backend leave through exactly these routers.
    fn until_flows_use(&self, wanted: [bool; 2]) {
        until(&format!("flows use the routers {wanted:?}"), || {
            let before = self.counts();
            let send = || {
                (0..FLOWS).try_for_each(|_| UdpSocket::bind("0.0.0.0:0")?.send_to(b"x", (VIP, 514)).map(drop))
            };
            self.site.client().enter(send).expect("the client").expect("send");
            std::thread::sleep(std::time::Duration::from_millis(300));
            let after = self.counts();
            let added = [0, 1].map(|at| after[at] - before[at]);
            added[0] + added[1] == FLOWS && added.map(|count| count > 0) == wanted
        });
    }

    /// Waits until both the forwarder and the kernel use exactly these routers.
    fn until_all_use(&self, wanted: [bool; 2]) {
        until(&format!("the default route has the routers {wanted:?}"), || {
            let route = ip(self.member(), "route show default metric 80");
            ["dev up1", "dev up2"].map(|uplink| route.contains(uplink)) == wanted
        });
        self.until_flows_use(wanted);
    }

    /// Makes the first router ignore BGP and BFD. It still answers ARP, and counts what it is sent.
    fn hang(&self) {
        nft(
            &self.routers[0].0,
            "add table inet h; add chain inet h c { type filter hook output priority 0; }",
        );
        nft(&self.routers[0].0, "add rule inet h c meta l4proto { tcp, udp } drop");
    }

    fn until_bfd_is_up(&self) {
        until("BFD is up", || (0..2).all(|at| self.site.ask(1, "/v1/status")["peerings"][at]["bfd"] == true));
    }
}

fn member_uses_the_routers_that_work(is_numbered: bool) {
    let mut rack = Rack::start_by_the_recipe(is_numbered);
    rack.until_all_use([true, true]);
    assert!(rack.site.run_ok(1, &["status"]).contains("65102"));

    let second = &rack.routers[1].1;
    for (fault, repair, reason) in [
        (
            "no neighbor members default-originate",
            "neighbor members default-originate",
            "advertises no default route",
        ),
        ("bgp graceful-shutdown", "no bgp graceful-shutdown", "graceful shutdown community"),
    ] {
        second.configure_frr(&["router bgp 65102", fault]);
        rack.until_all_use([true, false]);
        assert!(rack.site.run_ok(1, &["status"]).contains(reason));
        second.configure_frr(&["router bgp 65102", repair]);
        rack.until_all_use([true, true]);
    }

    rack.until_bfd_is_up();
    rack.hang();
    rack.until_all_use([false, true]);
    nft(&rack.routers[0].0, "delete table inet h");
    rack.until_all_use([true, true]);

    ip(rack.member(), "link set up1 down");
    rack.until_all_use([false, true]);
    until_problem(&rack.site, "interface_unavailable", "up1");
    assert_eq!(rack.site.ask(1, "/healthz")["ready"], true);
    assert!(!rack.site.log(1).contains("VIP withdrawn"));

    rack.site.member_mut(1).leave().expect("SIGTERM");
    until("the member has left", || rack.site.has_left(1));
    assert_eq!(ip(rack.member(), "route show default"), "");
}

#[test]
fn member_uses_the_routers_that_work_with_numbered_links() {
    member_uses_the_routers_that_work(true);
}

#[test]
fn member_uses_the_routers_that_work_with_unnumbered_links() {
    member_uses_the_routers_that_work(false);
}

#[test]
fn gateway_peers_with_each_router_and_a_static_route_avoids_the_hung_one() {
    let mut rack = Rack::new(true);
    ip(rack.member(), "route add default nexthop via 10.1.1.0 nexthop via 10.2.1.0");
    let bgp = "[bgp]\nasn = 65001\n[[bgp.peer]]\naddress = \"gateway\"\nasn = \"external\"\nbfd = true\n";
    rack.site.spawn_all(&format!("{SERVICE}{bgp}"));
    rack.routers.iter().for_each(|(_, router)| drop(learned(router, VIP)));
    rack.until_bfd_is_up();
    rack.until_flows_use([true, true]);
    rack.hang();
    rack.until_flows_use([false, true]);

    // The negative control: without BGP, nothing tells the member.
    rack.site.reload(1, SERVICE);
    rack.until_flows_use([true, true]);
}

#[test]
fn installed_default_route_replaces_no_other_and_says_when_it_loses() {
    let rack = Rack::start_by_the_recipe(true);
    rack.until_all_use([true, true]);
    ip(rack.member(), "route add default via 10.0.1.1");
    until_problem(&rack.site, "bgp_default_route_unused", "metric 0");
    ip(rack.member(), "route flush exact default");
    rack.until_all_use([true, true]);
    until("the problem ends", || problem(&rack.site, "bgp_default_route_unused").is_none());
}
