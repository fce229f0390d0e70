//! What members report about other sites, and what a partition leaves behind. Each member is a site.

use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

use phalanx_integration::server::Server;
use phalanx_integration::{FLOWS, KillOnDrop, Site, answers, hosts, ip, nft, program, text, until};
use phalanx_lab::Topology;
use phalanx_lab::network::{World, WorldOptions};
use serde_json::{Value, json};

const SITES: [&str; 3] = ["berlin", "oslo", "paris"];
const MODES: [&str; 2] = ["entry", "local"];
const PORT: u16 = 5432;

fn spawn(site: &mut Site, owner_site: &str, services: &str) {
    site.file.cluster_lines = format!("owner_site = \"{owner_site}\"\n");
    if owner_site == "entry" {
        site.file.cluster_lines += &format!("sites = {SITES:?}");
    }
    let member_lines = site.file.member_lines.clone();
    for (id, name) in site.ids().zip(SITES) {
        if owner_site == "local" {
            let others = site.ids().filter(|other| *other != id);
            let others: Vec<String> = others.map(|other| site.host(other).v4.to_string()).collect();
            site.file.member_lines = format!("{member_lines}\nremote_seeds = {others:?}");
            site.file.seeds = vec![site.host(id).v4];
        }
        name.clone_into(&mut site.file.site);
        site.configure(id, services);
        site.spawn(id);
    }
}

fn until_connected(site: &Site) {
    until("all members are ready and connected", || {
        site.ids().all(|id| {
            let list = site.ask(id, "/v1/members");
            let is_connected = |other: u32| list["sites"][other as usize - 1]["round_trip_ms"].is_number();
            site.ask(id, "/healthz")["ready"] == true
                && site.ids().all(|other| other == id || is_connected(other))
        })
    });
}

/// Returns two sites with a router, a member and a backend each.
fn routed(site_delay: Duration) -> Site {
    let options = WorldOptions { topology: Topology::Routed, sites: 2, site_delay, ..hosts(2, 2) };
    let mut site = Site::builder(2).on_link().build_on(World::build(options).expect("a network"));
    site.file.profile = "wan";
    site
}

/// Cuts or restores the link between two members, and those to each other's backend.
fn set_link(site: &Site, [one, other]: [u32; 2], is_up: bool) {
    for (from, to) in [(one, other), (other, one)] {
        let backend = site.world.backends.get(to as usize - 1);
        for host in backend.into_iter().chain([site.host(to)]) {
            let route = if is_up { "del" } else { "add" };
            // Nobody has the router's MAC address, so the packets vanish without an error.
            ip(&site.host(from).netns, "neigh replace 10.0.1.250 lladdr 02:00:00:00:00:fa dev eth0");
            ip(&site.host(from).netns, &format!("route {route} {} via 10.0.1.250", host.v4));
        }
    }
}

fn problems(site: &Site, id: u32) -> String {
    text(&site.phalanx(id, &["problems"]).stdout)
}

/// Partitions a primary in the first site from a spare in the second, until the spare's side has drained the primary.
fn partitioned_database(owner_site: &str) -> (Site, Vec<KillOnDrop>) {
    let mut site = Site::builder(2).build();
    let decapsulators = site
        .world
        .backends
        .iter()
        .map(|host| KillOnDrop(host.netns.spawn(Command::new(program()).arg("decap")).expect("decap")))
        .collect();
    for backend in 0..2 {
        site.serve(backend, PORT);
        let listener = site.listen(backend, ([0, 0, 0, 0], 81).into());
        Server::on(listener, |_| Ok(())).detach();
    }
    let lines = "all_down = \"refuse\"\nhealth = { kind = \"tcp\", target = \"backend\", port = 81, interval = \"500ms\", \
                 timeout = \"500ms\", on_failure = \"reset\", on_recovery = \"manual\" }";
    let service = site.service("db", PORT, lines).replace("\"l2\"", "\"gue\"") + "spare = true\n";
    spawn(&mut site, owner_site, &service);
    site.route(&[1]);
    until_connected(&site);
    site.ids().for_each(|id| site.until_health(id, 0, ["healthy"; 2]));
    set_link(&site, [1, 2], false);
    site.until_health(1, 0, ["healthy", "unhealthy"]);
    // The primary's side does not need the spare, and so does not drain it.
    until("the spare's side drains the primary", || drained(&site) == json!([[false, false], [true, false]]));
    until("each side has lost the other", || {
        site.ids().all(|id| site.ask(id, "/v1/members")["lost"][0].is_object())
    });
    (site, decapsulators)
}

/// Returns for each member whether each backend is drained.
fn drained(site: &Site) -> Value {
    json!([1, 2].map(|id| [0, 1].map(|backend| site.backend_status(id, 0, backend)["drain"].clone())))
}

#[test]
fn healed_partition_leaves_no_healthy_backend_drained() {
    for owner_site in MODES {
        let (site, _decapsulators) = partitioned_database(owner_site);
        assert_eq!(site.backend_status(2, 0, 0)["overridden"]["author"], "on_recovery");
        let connections = site.connect(PORT);
        set_link(&site, [1, 2], true);
        until("the drain ends", || drained(&site) == json!([[false, false], [false, false]]));
        assert_eq!(answers(&connections), [Some(0); FLOWS], "{owner_site}");
        assert_eq!(answers(&site.connect(PORT)), [Some(0); FLOWS], "{owner_site}");
        assert!(!site.log(1).contains("spare backends in use") && !site.log(1).contains("no usable backend"));
    }
}

#[test]
fn failover_during_a_partition_keeps_the_old_primary_drained() {
    for owner_site in MODES {
        let (mut site, _decapsulators) = partitioned_database(owner_site);
        site.route(&[2]);
        assert_eq!(answers(&site.connect(PORT)), [Some(1); FLOWS], "{owner_site}");
        set_link(&site, [1, 2], true);
        until("only the primary is drained", || drained(&site) == json!([[true, false], [true, false]]));
        until("the witness objects", || problems(&site, 2).contains("CRITICAL failover_disputed"));
        site.until_health(1, 0, ["healthy"; 2]);
        site.run_ok(1, &["drain", "db", &site.backend_address(1)]);
        until("the operator has settled it", || !problems(&site, 2).contains("failover_disputed"));
    }
}

#[test]
fn cut_link_and_lost_site_are_listed() {
    for owner_site in MODES {
        let mut site = Site::builder(3).api_only().build();
        site.file.profile = "wan";
        spawn(&mut site, owner_site, "");
        until_connected(&site);
        assert!(!site.run_ok(3, &["members"]).contains("DOWN"));
        set_link(&site, [1, 2], false);
        until("the third site names the link", || {
            site.run_ok(3, &["status"]).contains("link between berlin and oslo: DOWN")
        });
        until("one problem names the link", || problems(&site, 1).contains("but site paris does"));
        assert!(!problems(&site, 1).contains("firewall"), "{}", problems(&site, 1));

        site.kill(2);
        until("the lost member keeps its site", || site.ask(1, "/v1/members")["lost"][0]["site"] == "oslo");
        let oslo = &site.ask(1, "/v1/members")["sites"][1];
        assert_eq!(json!([oslo["reachable"], oslo["members"], oslo["lost"]]), json!([false, 0, 1]));
        assert_eq!(
            SITES.map(|name| site.metric(1, "phalanx_site_reachable", name) > 0.0),
            [true, false, true]
        );
        assert!((1e-6..1.0).contains(&site.metric(1, "phalanx_site_round_trip_seconds", "paris")));
        until("the site is one problem", || problems(&site, 1).ends_with("\n1 problem\n"));
        assert!(site.ask(1, "/v1/problems").to_string().contains("member_down"));
        assert!(site.run_refused(1, &["drain", "--site", "oslo"]).contains("site oslo is unreachable"));
        site.run_ok(1, &["forget", "2"]);
        until("a forgotten site is no problem", || !problems(&site, 1).contains("site_unreachable"));
    }
}

#[test]
fn vip_and_backends_are_judged_only_at_their_site() {
    for owner_site in MODES {
        let mut site = routed(Duration::from_millis(5));
        "answer_arp = true".clone_into(&mut site.file.member_lines);
        let service = |id: u32| {
            let name = SITES[id as usize - 1];
            let own = site.host(id).v4.to_string();
            let (subnet, _) = own.rsplit_once('.').expect("IPv4");
            // Method l2 cannot reach a backend at the other site. The site's router stands in for one.
            format!(
                "[[service]]\nname = \"{name}\"\naddress = \"{subnet}.200\"\nport = 80\nmethod = \"l2\"\nsites = [\"{name}\"]\n\
                 backend = [{{ address = \"{subnet}.1\" }}]\n"
            )
        };
        let services = service(1) + &service(2);
        spawn(&mut site, owner_site, &services);
        until_connected(&site);
        // A VIP without a holder is a problem after 5 s.
        sleep(Duration::from_secs(7));
        assert_eq!(problems(&site, 1), "no problems\n", "{owner_site}");
        until("each member answers for its VIP", || {
            let members = &site.ask(1, "/v1/members")["members"];
            (0..2).all(|index| members[index]["answers_for"][0].is_string())
        });
        let doctor = text(&site.phalanx(1, &["doctor"]).stdout);
        let checks: Vec<&str> =
            doctor.lines().filter(|line| line.starts_with("vips ") || line.starts_with("host ")).collect();
        assert!(checks.len() >= 2 && checks.iter().all(|line| !line.contains("FAILED")), "{doctor}");
    }
}

#[test]
fn long_round_trip_is_not_blamed_on_a_firewall() {
    let mut site = routed(Duration::from_millis(150));
    spawn(&mut site, "entry", "");
    until("the round trip is named", || problems(&site, 1).contains("too long for hand-off echoes"));
    assert!(!problems(&site, 1).contains("firewall"), "{}", problems(&site, 1));
}

#[test]
fn nat_between_members_is_named_on_both_sides() {
    for owner_site in MODES {
        let mut site = routed(Duration::from_millis(5));
        let hidden = site.host(2).v4;
        let public = format!("{hidden}0");
        nft(
            site.world.router_of(site.host(2)),
            &format!(
                "add table ip t; add chain ip t c {{ type filter hook prerouting priority 0; }}; add rule ip t c ip daddr {hidden} drop; \
                 add rule ip t c ip daddr {public} ip daddr set {hidden}; add rule ip t c ip saddr {hidden} ip saddr set {public}"
            ),
        );
        spawn(&mut site, owner_site, "");
        until("both members name NAT", || site.ids().all(|id| problems(&site, id).contains("is behind NAT")));
        assert!(!problems(&site, 2).contains("firewall"), "{}", problems(&site, 2));
    }
}
