//! A partition between the members, in which each uses its own server and clients reach both.

use super::*;

fn set_partitioned(pair: &Pair, is_partitioned: bool) {
    let state = if is_partitioned { "on" } else { "off" };
    for port in ["port1-11", "port1-12"] {
        ip(&pair.network.switch, &format!("link set {port} type bridge_slave isolated {state}"));
    }
}

/// Opens connections through member 2 during the partition. Their next requests enter at member 1, which has no records.
fn connections_change_sides(lines: &str) {
    // This profile leaves 6 s between a suspicion and its confirmation.
    let mut pair = Pair { profile: "wan", ..Pair::new() };
    let _servers = pair.servers();
    pair.start(&services(&format!("{lines}\nlinger = \"1s\"\n{TCP_CHECK}")));
    // During a handover, a segment without a record would wait for the previous holders.
    pair.until_handover_is_complete();
    pair.network.route_vips(2);

    set_partitioned(&pair, true);
    for service in 0..FAMILIES.len() {
        pair.until_health(1, service, ["healthy", "unhealthy"]);
        pair.until_health(2, service, ["unhealthy", "healthy"]);
    }
    until_served_by(&pair.network.client, &[2]);
    let connections = open(&pair.network.client);
    pair.network.route_vips(1);
    for mut stream in connections.iter().map(|(stream, _)| stream) {
        stream.write_all(&[0]).unwrap();
    }
    // Member 1 must not guess a server within this time.
    std::thread::sleep(Duration::from_millis(300));
    set_partitioned(&pair, false);

    assert_unbroken(&connections);
}

#[test]
fn connections_that_open_during_a_suspicion_survive() {
    connections_change_sides("");
}

#[test]
fn connections_that_a_standby_takes_during_a_suspicion_survive() {
    connections_change_sides("active = \"one\"\non_move = \"keep\"\npriority = { lb1 = 150, lb2 = 100 }");
}

#[test]
fn two_holders_on_one_lan_are_a_critical_problem() {
    let mut pair = Pair::new();
    let _servers = pair.servers();
    pair.start(&services(TCP_CHECK));
    for id in MEMBERS {
        ip(pair.host(id), &format!("route add blackhole {}", Family::V4.member(3 - id)));
    }
    until("a member reports the split brain", || {
        let mut problems = MEMBERS.iter().flat_map(|id| phalanx_integration::http::problems(pair.host(*id)));
        problems.any(|one| one["code"] == "split_brain" && one["severity"] == "critical")
    });
}
