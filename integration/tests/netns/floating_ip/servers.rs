//! Failures, drains and restarts of the members and their servers.

use std::io::ErrorKind;
use std::process::Command;
use std::time::Instant;

use phalanx_integration::stdout_of;

use super::*;
use crate::backend_health::connections::StaggeredCheck;

const ONE_ACTIVE: &str = "active = \"one\"\ngroup = \"pair\"\npriority = { lb1 = 150, lb2 = 100 }";

/// Restores the general default, with which a standby keeps its connections.
const KEEP: &str = "on_move = \"keep\"";

fn dead_machine(lines: &str) {
    let mut pair = Pair::new();
    let _servers = pair.servers();
    // The check is too slow to matter.
    pair.start(&services(&format!(
        "{lines}\npriority = {{ lb1 = 1 }}\nhealth = {{ kind = \"tcp\", port = 80, interval = \"1m\" }}"
    )));
    pair.until_held_by(1);
    let survivors: Vec<_> =
        open(&pair.network.client).into_iter().filter(|(_, machine)| *machine == 2).collect();
    let mut switch = pair.network.switch.netlink().unwrap();
    let port = switch.link("port1-11").unwrap().index;
    let died = Instant::now();
    switch.set_down(port).unwrap();
    pair.member_mut(1).pause().unwrap();
    // A probe ends before its SYN would be retransmitted.
    let probe = |vip| {
        std::thread::sleep(Duration::from_millis(20));
        let probe = move || {
            (died.elapsed(), connect(vip, Duration::from_millis(900)).and_then(|one| served_by(&one)))
        };
        pair.network.client.spawn_thread(probe).unwrap()
    };
    let probes: Vec<_> = vips().into_iter().cycle().take(200).map(probe).collect();
    let results = probes.into_iter().map(|probe| probe.join().unwrap().unwrap());
    let outage =
        results.filter(|(_, result)| result.is_err()).map(|(began, _)| began).max().expect("an outage");
    println!("the last connection that failed began after {outage:?}");
    assert!(outage < Duration::from_secs(1), "{outage:?}");
    assert_unbroken(&survivors);
    until("the failure is one problem", || pair.problems(2) == ["member_down"]);
    // The kernel gives up on the machine's address meanwhile.
    std::thread::sleep(Duration::from_secs(15));
    until("it stays one problem", || pair.problems(2) == ["member_down"]);
}

#[test]
fn suspended_machine_loses_only_the_connections_whose_clients_send() {
    let mut pair = Pair::new();
    let _servers = pair.servers();
    pair.start(&services(TCP_CHECK));
    until_served_by(&pair.network.client, &[1, 2]);
    let mut idle = open(&pair.network.client);
    let busy = idle.remove(idle.iter().position(|(_, machine)| *machine == 2).expect("one on machine 2")).0;
    ip(&pair.network.switch, "link set port1-12 nomaster");
    pair.member_mut(2).pause().unwrap();
    busy.set_read_timeout(Some(3 * TIMEOUT)).unwrap();
    assert_eq!(served_by(&busy).map_err(|error| error.kind()), Err(ErrorKind::ConnectionReset));
    // Probes would have reset the others by the end of this time.
    std::thread::sleep(Duration::from_secs(2));
    ip(&pair.network.switch, "link set port1-12 master subnet1");
    pair.member_mut(2).resume().unwrap();
    pair.until_settled();
    until_served_by(&pair.network.client, &[1, 2]);
    assert_unbroken(&idle);
}

#[test]
fn new_connections_work_within_a_second_of_a_machines_death() {
    dead_machine("");
}

#[test]
fn standby_serves_within_a_second_of_a_machines_death() {
    dead_machine("active = \"one\"");
}

fn own_programs(method: &str) {
    let mut pair = Pair::new();
    let mut servers = pair.servers();
    let state = |pair: &Pair| {
        let read = |name| std::fs::read_to_string(format!("/proc/sys/net/ipv4/conf/eth0/{name}")).unwrap();
        let settings =
            pair.host(1).enter(|| ["arp_ignore", "arp_announce", "accept_local", "rp_filter"].map(read));
        (["-brief address", "rule", "-6 rule"].map(|words| ip(pair.host(1), words)), settings.unwrap())
    };
    let before = state(&pair);
    pair.start(&services(&format!("method = \"{method}\"\n{TCP_CHECK}")));
    for host in [&pair.network.client, pair.host(1), pair.host(2)] {
        until_served_by(host, &[1, 2]);
    }
    assert_eq!(pair.problems(1), [""; 0]);
    pair.run_ok(1, &["doctor"]);

    servers[0] = None;
    for host in [&pair.network.client, pair.host(1), pair.host(2)] {
        until_served_by(host, &[2]);
    }
    let seen_by_peer = pair.backend_status(2, 0, 0);
    assert!(seen_by_peer["reason"].as_str().unwrap().contains("refused"), "{seen_by_peer}");
    assert_eq!((&seen_by_peer["member"], &seen_by_peer["name"]), (&1.into(), &"lb1".into()));
    assert!(pair.run_refused(1, &["drain", "--member", "lb2"]).contains("last usable server"));
    assert!(pair.run_refused(2, &["leave"]).contains("last usable server"));

    assert_ne!(state(&pair), before);
    pair.stop(1);
    // With XDP the second MAC address stays, which has no effect on these.
    assert_eq!(state(&pair), before);
}

#[test]
fn programs_on_a_member_reach_the_vip_while_its_server_is_down() {
    own_programs("l2");
}

#[test]
fn programs_on_a_member_reach_the_vip_with_gue() {
    own_programs("gue");
}

#[test]
fn programs_on_a_member_bypass_its_listed_server_once_that_is_drained() {
    let mut pair = Pair::new();
    let _servers = pair.servers();
    let service = |family: Family| {
        let vip = family.vip();
        let [one, two] = MEMBERS.map(|id| family.member(id));
        for id in MEMBERS {
            pair.host(id)
                .sysctl(&[("net/ipv4/conf/all/arp_ignore", "1"), ("net/ipv4/conf/all/arp_announce", "2")])
                .unwrap();
            ip(pair.host(id), &format!("address add {vip} dev lo"));
        }
        format!(
            "[[service]]\nname = \"{family:?}\"\naddress = \"{vip}\"\nport = 80\nmethod = \"l2\"\n\
             backend = [{{ address = \"{one}\", name = \"a\" }}, {{ address = \"{two}\" }}]\n"
        )
    };
    let listed = FAMILIES.map(service).concat();
    pair.start(&listed);
    until_served_by(pair.host(1), &[1]);
    let direct = open(pair.host(1));
    pair.run_ok(1, &["drain", "--host", "a"]);
    until_served_by(pair.host(1), &[2]);
    let balanced = open(pair.host(1));
    pair.run_ok(1, &["undrain", "--host", "a"]);
    until_served_by(pair.host(1), &[1, 2]);
    assert_unbroken(&direct);
    assert_unbroken(&balanced);
}

#[test]
fn one_member_is_active_by_priority_and_connections_stay_when_the_vip_moves() {
    let mut pair = Pair::new();
    let mut servers = pair.servers();
    pair.start(&services(&format!("{ONE_ACTIVE}\n{KEEP}\n{TCP_CHECK}")));
    let client = &pair.network.client;
    pair.until_held_by(1);
    until_served_by(client, &[1]);
    until_served_by(pair.host(2), &[1]);
    assert!(pair.run_ok(2, &["services"]).contains("10.0.1.12 (standby)"));
    assert_eq!(MEMBERS.map(|id| pair.metric(id, "phalanx_service_vip_held", "V6") as u32), [1, 0]);
    let on_first = open(client);

    servers[0] = None;
    pair.until_held_by(2);
    until_served_by(client, &[2]);
    let on_second = open(client);
    servers[0] = Some(pair.server(1));
    pair.until_held_by(1);
    until_served_by(client, &[1]);
    assert_unbroken(&on_first);
    assert_unbroken(&on_second);
    assert!(MEMBERS.iter().all(|id| !pair.log(*id).contains("spare")), "a standby is no spare");

    let done = pair.run_ok(2, &["drain", "--member", "lb1", "--wait", "--deadline", "2s"]);
    assert!(done.contains("can be stopped") && done.contains("its server has no connections"), "{done}");
    assert_eq!(served_by(&on_first[SAMPLE].0).map_err(|error| error.kind()), Err(ErrorKind::ConnectionReset));
    assert_unbroken(&on_second);
}

#[test]
fn forecast_of_the_active_members_drain_counts_each_connection_once() {
    let mut pair = Pair::new();
    let _servers = pair.servers();
    pair.start(&services(&format!("{ONE_ACTIVE}\n{TCP_CHECK}")));
    pair.until_held_by(1);
    until_served_by(&pair.network.client, &[1]);
    let connections = open(&pair.network.client);
    until("the switchover would reset all connections, and move none", || {
        let done = pair.run_ok(2, &["drain", "--member", "lb1", "--dry-run", "--json"]);
        let forecast = &serde_json::from_str::<serde_json::Value>(&done).expect("JSON")["forecast"];
        forecast["moved"] == 0 && forecast["broken"] == connections.len()
    });
    assert_unbroken(&connections);
}

#[test]
fn restarted_daemon_breaks_no_connection_of_its_server_and_does_not_preempt() {
    let mut pair = Pair::new();
    let _servers = pair.servers();
    let sections = services(&format!("{ONE_ACTIVE}\n{KEEP}\npreempt = false\n{TCP_CHECK}"));
    for id in MEMBERS {
        pair.configure(id, &sections);
        pair.spawn(id);
        pair.until_settled();
    }
    until_served_by(&pair.network.client, &[1]);
    let on_first = open(&pair.network.client);
    pair.stop(1);
    until_served_by(&pair.network.client, &[2]);
    assert_unbroken(&on_first);
    let taken = pair.log(1).matches("VIP advertised").count();
    pair.spawn(1);
    pair.until_settled();
    pair.until_health(2, 0, ["healthy", "healthy"]);
    pair.until_held_by(2);
    until_served_by(&pair.network.client, &[2]);
    assert_unbroken(&on_first);
    assert_eq!(pair.log(1).matches("VIP advertised").count(), taken, "the VIP returned for a moment");
}

#[test]
fn applied_service_gains_the_member_that_joins_and_refuses_without_a_server() {
    let mut pair = Pair::new();
    let mut servers = pair.servers();
    MEMBERS.into_iter().for_each(|id| pair.configure(id, ""));
    pair.spawn(1);
    pair.until_settled();
    let file = pair.directory.path().join("services.toml");
    std::fs::write(&file, services(&format!("all_down = \"refuse\"\n{TCP_CHECK}"))).unwrap();
    pair.run_ok(1, &["apply", file.to_str().unwrap()]);
    until_served_by(&pair.network.client, &[1]);
    until_served_by(pair.host(1), &[1]);
    pair.spawn(2);
    until_served_by(&pair.network.client, &[1, 2]);
    let exported = pair.run_ok(2, &["export"]);
    assert!(
        exported.contains("backends = \"members\"") && !exported.contains("service.backend"),
        "{exported}"
    );

    servers.fill_with(|| None);
    until("the service refuses", || pair.problems(2).contains(&"service_has_no_backend".to_owned()));
    for host in [&pair.network.client, pair.host(1)] {
        for vip in vips() {
            let error = host.enter(|| connect(vip, TIMEOUT)).unwrap().unwrap_err();
            assert_eq!(error.kind(), ErrorKind::ConnectionRefused, "{} to {vip}", host.name());
        }
    }
    pair.run_ok(1, &["service", "remove", "V4", "--force"]);
    until("the VIP is removed", || !ip(pair.host(2), "address").contains("10.0.1.100"));
    assert!(ip(pair.host(2), "address").contains("fd00:1::64"));
}

#[test]
fn script_judges_its_own_member() {
    let mut pair = Pair::new();
    let _servers = pair.servers();
    // The script sees the network of the member that runs it.
    let check = "health = { kind = \"script\", command = [\"/bin/sh\", \"-c\", \"! ip link show broken\"], timeout = \"5s\", fall = 1 }";
    pair.start(&services(check));
    until_served_by(&pair.network.client, &[1, 2]);
    ip(pair.host(2), "link add broken type bridge");
    until_served_by(&pair.network.client, &[1]);
    pair.until_held_by(1);
}

#[test]
fn server_whose_script_is_missing_has_failed() {
    let mut pair = Pair::new();
    let _servers = pair.servers();
    let scripts = MEMBERS.map(|id| pair.directory.path().join(format!("check-{id}")));
    for (id, script) in MEMBERS.into_iter().zip(&scripts) {
        std::os::unix::fs::symlink("/bin/true", script).unwrap();
        let check = format!("health = {{ kind = \"script\", command = [{script:?}], interval = \"300ms\" }}");
        pair.configure(id, &services(&format!("{ONE_ACTIVE}\nall_down = \"refuse\"\n{check}")));
        pair.spawn(id);
    }
    pair.until_settled();
    until_served_by(&pair.network.client, &[1]);
    std::fs::remove_file(&scripts[0]).unwrap();
    until_served_by(&pair.network.client, &[2]);
    assert!(pair.run_ok(2, &["services"]).contains("cannot run script"));
    std::fs::remove_file(&scripts[1]).unwrap();
    until("the service refuses", || {
        let result = pair.network.client.enter(|| connect(vips()[0], Duration::from_secs(1))).unwrap();
        result.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
    });
    std::os::unix::fs::symlink("/bin/true", &scripts[1]).unwrap();
    until_served_by(&pair.network.client, &[2]);
    assert!(!pair.problems(2).contains(&"health_checks_not_run".to_owned()));
}

#[test]
fn vip_that_remains_on_an_interface_is_a_problem() {
    let mut pair = Pair::new();
    let _servers = pair.servers();
    pair.start(&services(ONE_ACTIVE));
    for address in ["10.0.1.100/24", "fd00:1::64/64"] {
        ip(pair.host(2), &format!("address add dev eth0 {address}"));
        until("the peer reports it", || pair.problems(1).contains(&"vip_on_interface".to_owned()));
        ip(pair.host(2), &format!("address del dev eth0 {address}"));
        until("the problem ends", || !pair.problems(1).contains(&"vip_on_interface".to_owned()));
    }
}

#[test]
fn programs_never_reach_a_standby_whose_daemon_is_down() {
    let mut pair = Pair::new();
    let _servers = pair.servers();
    let routing = |pair: &Pair| {
        ["rule", "-6 rule", "route show table all type unreachable"].map(|words| ip(pair.host(1), words))
    };
    let before = routing(&pair);
    pair.start(&services(&format!("{ONE_ACTIVE}\n{KEEP}")));
    until_served_by(&pair.network.client, &[1]);
    let on_first = open(&pair.network.client);
    let assert_unreachable = |pair: &Pair| {
        assert!(ip(pair.host(1), "address show lo").contains("10.0.1.100"));
        for vip in vips() {
            let error = pair.host(1).enter(|| connect(vip, TIMEOUT)).unwrap().unwrap_err();
            assert_eq!(error.kind(), ErrorKind::HostUnreachable);
        }
    };
    pair.stop(1);
    assert_unreachable(&pair);
    assert_unbroken(&on_first);
    pair.spawn(1);
    pair.until_settled();
    until_served_by(pair.host(1), &[1]);
    pair.member_mut(1).kill().unwrap();
    assert_unreachable(&pair);
    stdout_of(pair.host(1), Command::new(program()).args(["detach", "--config"]).arg(pair.config_path(1)));
    assert_eq!(routing(&pair), before);
}

#[test]
fn removed_service_leaves_no_route_for_an_address_that_the_operator_has_added() {
    let mut pair = Pair::new();
    let _servers = pair.servers();
    // A host that answers ARP for the VIP before its member has started would make the peer suspend that VIP.
    pair.host(1).sysctl(&[("net/ipv4/conf/all/arp_ignore", "1")]).unwrap();
    ip(pair.host(1), "address add 10.0.1.100/32 dev lo");
    pair.start(&services(ONE_ACTIVE));
    let is_guarded =
        |pair: &Pair| ip(pair.host(1), "route show table all type unreachable").contains("10.0.1.100");
    assert!(is_guarded(&pair));
    pair.configure(1, "");
    pair.run_ok(1, &["reload"]);
    until("the route is removed", || !is_guarded(&pair));
}

#[test]
fn servers_that_fail_and_recover_together_keep_their_connections() {
    let mut pair = Pair::new();
    let _servers = pair.servers();
    let check =
        StaggeredCheck::new(pair.directory.path(), MEMBERS.map(|id| Family::V4.member(id).to_string()));
    pair.start(&services(&check.lines()));
    let until_health = |health| MEMBERS.into_iter().for_each(|id| pair.until_health(id, 0, health));
    until_health(["healthy"; 2]);
    let connections = open(&pair.network.client);
    check.fail_and_recover(|| assert_unbroken(&connections));
    until_health(["healthy"; 2]);

    check.set_failing(0, true);
    until("a server that fails alone loses them", || {
        connections.iter().all(|(stream, machine)| served_by(stream).is_ok() == (*machine == 2))
    });
}
