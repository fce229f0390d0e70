//! What the asking does to the host, and what it leaves behind.

use std::collections::VecDeque;
use std::fs::Permissions;
use std::net::Ipv6Addr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;
use std::sync::mpsc::{self, RecvTimeoutError};

use phalanx_integration::stdout_of;

use super::*;

/// The parts of a host's setup that the asking changes.
fn setup_of(host: &Netns) -> String {
    let filters = stdout_of(host, Command::new("tc").args("filter show dev lo egress".split(' ')));
    let links = ip(host, "-brief link show");
    let devices = links.lines().filter(|line| line.starts_with("phx-fw")).count();
    let tables = nft(host, "list tables").matches("phalanx-firewall").count();
    format!("{}{}{filters}{devices} devices, {tables} tables", ip(host, "-4 rule"), ip(host, "-6 rule"))
}

#[test]
fn host_gets_nothing_without_a_filter_and_keeps_nothing_afterwards() {
    let mut site = Site::new(1);
    // A rule that shares the priority of the local table's must stay behind it.
    ip(site.host(1), "rule add priority 0 to 192.0.2.0/24 lookup 7");
    let untouched = setup_of(site.host(1));
    // Neither an empty chain nor one for other packets is a filter.
    set_rules(site.host(1), "policy accept");
    nft(site.host(1), "add chain inet wall forward { type filter hook forward priority 0; policy drop; }");
    site.start();
    assert_eq!(setup_of(site.host(1)), untouched);

    set_rules(site.host(1), &rules_for(Client::Stranger, "drop"));
    site.until_shut_out(Client::Stranger);
    let rules = ip(site.host(1), "-4 rule");
    assert!(rules.lines().next().is_some_and(|first| first.contains("suppress_ifgroup")), "{rules}");
    site.stop(1);
    assert_eq!(setup_of(site.host(1)), untouched);

    site.start();
    site.kill(1);
    assert_ne!(setup_of(site.host(1)), untouched, "negative control");
    assert_eq!(site.answers(Client::Stranger, Family::vip), [Answer::Silence; 4]);
    assert_eq!(site.answers(Client::Known, |family| family.member(1)), [Answer::Served; 4]);
    site.detach(1);
    assert_eq!(setup_of(site.host(1)), untouched);
}

#[test]
fn hosts_own_ports_stay_closed_at_the_vip() {
    const SSH: u16 = 22;
    let mut site = Site::new(1);
    set_rules(site.host(1), &rules_for(Client::Stranger, "drop"));
    let _server = Server::start(site.host(1), (Ipv6Addr::UNSPECIFIED, SSH).into(), echo);
    site.start();
    for family in FAMILIES {
        let reach = |address| {
            site.network
                .client
                .enter(|| try_once(family.client(), Request::Connection, (address, SSH).into()))
        };
        assert_eq!(reach(family.member(1)).unwrap(), Answer::Served, "negative control");
        assert_eq!(reach(family.vip()).unwrap(), Answer::Silence);
        assert!(!ip(site.host(1), &format!("route get {}", family.vip())).starts_with("local"));
    }
}

#[test]
fn removed_parts_are_repaired_and_let_nobody_in() {
    let mut site = Site::new(1);
    set_rules(site.host(1), &rules_for(Client::Stranger, "drop"));
    site.host(1).sysctl(&[("net/ipv4/ip_forward", "1"), ("net/ipv6/conf/all/forwarding", "1")]).unwrap();
    site.start();
    for damage in [
        "ip -4 rule del fwmark 0x2000/0x2000",
        "ip -6 rule del fwmark 0x2000/0x2000",
        "ip route flush table local dev phx-fw0",
        "ip link set phx-fw0 down",
        "ip link del phx-fw0",
        "tc qdisc del dev lo clsact",
    ] {
        stdout_of(site.host(1), Command::new("sh").args(["-c", damage]));
        assert_eq!(site.answers(Client::Stranger, Family::vip), [Answer::Silence; 4], "{damage}");
        site.until_served(Client::Known);
    }
}

/// A member that the router sends the VIPs to, and whose host would send their packets back until the TTL expires.
fn routed_site() -> Site {
    let mut site = Site::new(1);
    set_rules(site.host(1), &rules_for(Client::Stranger, "drop"));
    site.network.route_vips(1);
    for family in FAMILIES {
        ip(site.host(1), &format!("route add {} via {}", family.vip(), family.router()));
    }
    site.start();
    site
}

/// Opens a connection every millisecond while `change` runs, and returns the errors that they get at once.
fn errors_during(site: &mut Site, change: impl FnOnce(&mut Daemons)) -> Vec<ErrorKind> {
    /// A connection is watched until this many later ones have begun.
    const WATCHED: usize = 100;
    let (running, ended) = mpsc::channel::<()>();
    let connect = move || {
        let (mut sockets, mut errors) = (VecDeque::new(), Vec::new());
        let error_of = |socket: Socket| socket.take_error().unwrap().map(|error| error.kind());
        for family in FAMILIES.into_iter().cycle() {
            let vip = SocketAddr::new(family.vip(), PORT);
            let socket = Socket::new(Domain::for_address(vip), Type::STREAM.nonblocking(), None).unwrap();
            socket.bind(&SocketAddr::new(family.client(), 0).into()).unwrap();
            match socket.connect(&vip.into()) {
                Err(error) if error.raw_os_error() != Some(libc::EINPROGRESS) => errors.push(error.kind()),
                Ok(()) | Err(_) => sockets.push_back(socket),
            }
            errors.extend(sockets.drain(..sockets.len().saturating_sub(WATCHED)).filter_map(error_of));
            if ended.recv_timeout(Duration::from_millis(1)) != Err(RecvTimeoutError::Timeout) {
                break;
            }
        }
        errors.extend(sockets.into_iter().filter_map(error_of));
        errors
    };
    let Site { daemons, network, .. } = site;
    std::thread::scope(|scope| {
        let client = scope.spawn(|| network.client.enter(connect).unwrap());
        change(daemons);
        drop(running);
        client.join().unwrap()
    })
}

#[test]
fn crash_on_a_host_that_forwards_fails_no_new_connection() {
    let mut site = routed_site();
    assert_eq!(errors_during(&mut site, |daemons| daemons.kill(1)), []);
}

#[test]
fn change_of_the_bypass_on_a_host_that_forwards_fails_no_new_connection() {
    let mut site = routed_site();
    for bypass in ["true", "false", "[\"tcp-V4\", \"tcp-V6\"]", "false"] {
        site.configure(1, &format!("bypass_firewall = {bypass}"));
        assert_eq!(errors_during(&mut site, |daemons| drop(daemons.run_ok(1, &["reload"]))), [], "{bypass}");
        site.until_served(Client::Known);
    }
}

#[test]
fn second_rule_for_the_local_table_makes_no_vip_local() {
    let mut site = Site::new(1);
    set_rules(site.host(1), &rules_for(Client::Stranger, "drop"));
    site.start();
    let is_local =
        |site: &Site| ip(site.host(1), &format!("route get {}", Family::V4.vip())).starts_with("local");
    until("the hairpin has its route", || ip(site.host(1), "route show table all").contains("table 20561"));
    // As for a routed VIP, no route to the hairpin comes before the new rules.
    ip(site.host(1), "route flush table 20561");
    for priority in [32765, 0] {
        site.member_mut(1).pause().unwrap();
        ip(site.host(1), &format!("rule add priority {priority} lookup local"));
        assert!(is_local(&site), "negative control");
        site.member_mut(1).resume().unwrap();
        until("the VIP is hidden again", || !is_local(&site));
        site.until_served(Client::Known);
    }
    site.stop(1);
    let rules = ip(site.host(1), "-4 rule");
    assert_eq!(
        rules.lines().filter(|rule| rule.trim_end().ends_with("all lookup local")).count(),
        3,
        "{rules}"
    );
}

#[test]
fn table_that_is_named_after_the_program_is_a_firewall() {
    let mut site = Site::new(1);
    let chain = format!("type filter hook input priority 0; {}", rules_for(Client::Stranger, "drop"));
    nft(site.host(1), &format!("table inet phalanx {{ chain input {{ {chain}; }}; }}"));
    site.start();
    assert_eq!(site.answers(Client::Stranger, Family::vip), [Answer::Silence; 4]);
}

#[test]
fn missing_tun_device_is_reported_by_check_and_is_critical_once_clients_fail() {
    let mut site = Site::new(1);
    // As in a container that was not given the device.
    let without_tun = site.directory.path().join("without-tun");
    let script = format!(
        "#!/bin/sh\nexec unshare --mount sh -c 'mount -t tmpfs tmpfs /dev/net && exec \"$0\" \"$@\"' {} \"$@\"\n",
        program().display()
    );
    std::fs::write(&without_tun, script).unwrap();
    std::fs::set_permissions(&without_tun, Permissions::from_mode(0o755)).unwrap();
    let check = |program: &Path| {
        stdout_of(site.host(1), Command::new(program).args(["check", "--config"]).arg(site.config_path(1)))
    };
    assert!(check(&without_tun).contains("note: /dev/net/tun"), "{}", check(&without_tun));
    set_rules(site.host(1), &rules_for(Client::Stranger, "drop"));
    assert!(check(&without_tun).contains("warning: /dev/net/tun"), "{}", check(&without_tun));
    assert!(!check(&program()).contains("/dev/net/tun"), "negative control");

    site.member_mut(1).set_program(&without_tun);
    site.spawn(1);
    until("the refusals are critical", || {
        assert!(!site.answers(Client::Known, Family::vip).contains(&Answer::Served));
        site.problem_codes().contains("firewall_refuses_clients")
    });
    assert!(site.problem_codes().contains("host_setup"));
}
