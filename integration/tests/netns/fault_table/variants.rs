//! Variants of the table's faults on the README's pair, which need further steps or checks.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use phalanx_forwarder::ForwarderKind;
use phalanx_integration::clients::{self, Idle};
use phalanx_integration::network::{Family, attach_accepting_program};
use phalanx_integration::{SOON, forwarder, ip, until, within};

use super::recipes::{Recipe, Site};

const PERIOD: Duration = Duration::from_millis(300);

/// The backend is on the members' LAN, so it can be a client too.
#[test]
fn default_route_that_all_members_lack_withdraws_no_vip() {
    let site = Site::start(Recipe::Pair);
    // The last replies to the client behind the router are still on their way.
    sleep(Duration::from_secs(1));
    for id in [1, 2] {
        ip(site.host(id), "route del default");
    }
    let assert_lan_is_served = |problems: &[&str]| {
        let until = Instant::now() + Duration::from_secs(4);
        while Instant::now() < until {
            assert!(clients::is_served_from(&site.network.near, site.recipe.vip()));
            assert!([1, 2].iter().all(|id| site.daemons.ask(*id, "/healthz")["ready"] == true));
            assert_eq!(Vec::from_iter(site.problems()), problems);
            sleep(PERIOD);
        }
    };
    assert_lan_is_served(&[]);
    within(SOON, PERIOD, "a client behind the router is reported", || {
        !site.is_served() && site.problems().contains("clients_unreachable")
    });
    assert_lan_is_served(&["clients_unreachable"]);
}

#[test]
fn member_yields_to_a_tc_program_that_returns_to_the_front() {
    assert_eq!(forwarder(), ForwarderKind::Tc);
    let site = Site::start(Recipe::Pair);
    let (holder, is_done) = (site.holder(), AtomicBool::new(false));
    let host = site.host(holder);
    thread::scope(|scope| {
        scope.spawn(|| {
            let (deadline, mut _link) = (Instant::now() + 2 * SOON, None);
            while !is_done.load(Ordering::Relaxed) && Instant::now() < deadline {
                _link = Some(attach_accepting_program(host));
                sleep(Duration::from_millis(20));
            }
        });
        within(SOON, PERIOD, "the other member takes over", || {
            let problems = site.daemons.ask(holder, "/v1/problems").to_string();
            problems.contains("the tcx program agent") && problems.contains("has taken over")
        });
        // Until the VIP has moved, clients are served only in the moments after the holder has reattached its program.
        within(SOON, PERIOD, "the VIP moves", || site.holder() != holder);
        within(SOON, PERIOD, "clients are served", || site.is_served());
        assert!((0..5).all(|_| site.is_served()));
        is_done.store(true, Ordering::Relaxed);
    });
    within(2 * SOON, PERIOD, "the member is ready again", || {
        site.daemons.ask(holder, "/healthz")["ready"] == true
    });
}

#[test]
fn restart_of_the_only_member_keeps_its_connections_or_counts_them() {
    let mut site = Site::start(Recipe::Pair);
    site.stop(2);
    site.until_settled();
    let connections = Idle::open(&site.network.client, site.recipe.vip(), 8);
    site.restart(&[1]);
    site.until_settled();
    if forwarder().is_in_kernel() {
        connections.assert_alive();
    } else {
        let log = site.daemons.log(1);
        assert!(log.contains("nothing is pinned; they break") && log.contains("connections=8"), "{log}");
    }
}

/// The first member returns while the second, which alone has the records, is still down.
#[test]
fn overlapping_restarts_break_connections_only_without_the_stored_successors() {
    for has_successors in [true, false] {
        let mut site = Site::start(Recipe::Pair);
        site.stop(1);
        site.until_settled();
        let connections = Idle::open(&site.network.client, site.recipe.vip(), 8);
        site.stop(2);
        if !has_successors {
            std::fs::remove_file(site.daemons.member(1).state_dir().join("successors")).unwrap();
        }
        site.daemons.spawn(1);
        if has_successors {
            // Longer than a member takes to start alone.
            sleep(Duration::from_secs(14));
            assert!(!site.is_served());
            site.daemons.spawn(2);
        }
        until("clients are served", || site.is_served());
        let broken = connections.count_broken();
        assert_eq!(broken == 0, has_successors && forwarder().is_in_kernel(), "{broken} broke");
    }
}

#[test]
fn member_whose_lan_address_comes_late_exits_and_restarts_with_it() {
    let mut site = Site::start(Recipe::Pair);
    site.stop(2);
    let address = format!("{}/24 dev eth0", Family::V4.member(2));
    ip(site.host(2), &format!("address del {address}"));
    ip(site.host(2), "link set eth1 up");
    ip(site.host(2), &format!("route replace default via {}", Family::V4.address(2, 2)));
    site.daemons.spawn(2);
    until("it runs at its other address", || site.daemons.log(2).contains("address=10.0.2.12"));

    ip(site.host(2), &format!("address add {address}"));
    ip(site.host(2), &format!("route replace default via {}", Family::V4.router()));
    let mut exit = None;
    until("it exits", || {
        exit = site.daemons.member_mut(2).poll_exit().unwrap();
        exit.is_some()
    });
    assert!(exit.as_ref().is_some_and(|exit| exit.contains("exit status 1")), "{exit:?}");
    site.daemons.spawn(2);
    site.until_settled();
}

#[test]
fn programs_on_the_members_keep_a_vip_when_a_floating_ip_is_added_and_removed() {
    let site = Site::start(Recipe::Pair);
    let _servers = [1, 2].map(|id| clients::Server::start(site.host(id), id as u8, None));
    let (file, floating) = (site.daemons.directory.path().join("floating.toml"), Family::V4.address(1, 103));
    let port = clients::PORT;
    let service = format!(
        "[[service]]\nname = \"front\"\naddress = \"{floating}\"\nport = {port}\nbackends = \"members\"\nhealth = {{ kind = \"tcp\" }}\n"
    );
    std::fs::write(&file, service).unwrap();
    site.daemons.run_ok(1, &["apply", file.to_str().unwrap()]);
    within(SOON, PERIOD, "the floating IP works", || {
        clients::is_served_from(&site.network.client, (floating, port).into())
    });
    let assert_members_are_served = || {
        sleep(Duration::from_secs(1));
        assert!([1, 2].iter().all(|id| clients::is_served_from(site.host(*id), site.recipe.vip())));
    };
    assert_members_are_served();
    site.daemons.run_ok(1, &["service", "remove", "front", "--force"]);
    assert_members_are_served();
}

#[test]
fn member_that_rejects_one_client_by_a_route_does_not_yield() {
    let site = Site::start(Recipe::Pair);
    let is_rejected = || site.daemons.metric(2, "phalanx_drops_total", "no_route") > 0.0;
    ip(site.host(2), &format!("route add blackhole {}", Family::V4.client()));
    within(SOON, PERIOD, "a reply is dropped", || !site.is_served() && is_rejected());
    sleep(Duration::from_secs(2));
    assert_eq!(site.problems(), [].into());
}

#[test]
fn replies_to_programs_on_the_members_pass_no_daemon() {
    assert!(forwarder().is_in_kernel());
    let mut site = Site::start(Recipe::Pair);
    for id in [1, 2] {
        site.host(id).sysctl(&[("net/ipv4/conf/all/rp_filter", "1")]).unwrap();
        site.restart(&[id]);
        site.until_settled();
    }
    let connections = Idle::open(site.host(3 - site.holder()), site.recipe.vip(), 24);
    connections.assert_alive();
    for id in [1, 2] {
        site.pause(id);
    }
    connections.assert_alive();
}

#[test]
fn doctor_names_a_missing_default_route_before_and_after_the_member_yields() {
    let site = Site::start(Recipe::Pair);
    site.daemons.run_ok(1, &["doctor"]);
    ip(site.host(2), "route del default");
    let assert_fails_with = |words: &str| {
        let output = site.daemons.phalanx(1, &["doctor"]);
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(!output.status.success() && text.contains(words) && !text.contains("cannot open"), "{text}");
    };
    assert_fails_with("no IPv4 default route");
    within(SOON, PERIOD, "the member yields", || {
        site.is_served() && site.problems().contains("clients_unreachable")
    });
    assert_fails_with("has taken over");
}

#[test]
fn member_with_another_gateway_yields_only_while_that_does_not_forward() {
    let mut site = Site::start(Recipe::Pair);
    let gateway = site.network.add_host(2);
    ip(&gateway, &format!("route add default via {}", Family::V4.router()));
    gateway
        .sysctl(&[("net/ipv4/conf/all/send_redirects", "0"), ("net/ipv4/conf/eth0/send_redirects", "0")])
        .unwrap();
    let set_forwarding = |value| gateway.sysctl(&[("net/ipv4/ip_forward", value)]).unwrap();
    set_forwarding("1");
    ip(site.host(2), &format!("route replace default via {}", Family::V4.address(1, 2)));
    sleep(Duration::from_secs(7));
    assert!(site.is_served() && site.problems().is_empty(), "{:?}", site.problems());

    set_forwarding("0");
    within(SOON, PERIOD, "the member yields", || {
        site.is_served() && site.problems().contains("clients_unreachable")
    });
    assert!(site.daemons.ask(1, "/v1/problems").to_string().contains("default route leads to 10.0.1.2,"));
    set_forwarding("1");
    within(SOON, PERIOD, "the problem ends", || site.problems().is_empty());
}
