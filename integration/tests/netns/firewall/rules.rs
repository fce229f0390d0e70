//! Which packets the firewall is asked about, and what becomes of those that it admits.

use super::*;

#[test]
fn ban_ends_a_udp_flow_and_no_connection() {
    let mut site = Site::new(1);
    set_rules(site.host(1), &rules_for(Client::Stranger, "drop"));
    site.start();
    let to = SocketAddr::new(Family::V4.vip(), PORT);
    let mut connection = site.network.client.connect(to, PATIENCE).unwrap();
    let flow = site.network.client.enter(|| UdpSocket::bind((Family::V4.client(), 0))).unwrap().unwrap();
    flow.set_read_timeout(Some(PATIENCE)).unwrap();
    let is_echoed = || flow.send_to(&[1], to).and_then(|_| flow.recv(&mut [0])).is_ok();
    assert!(is_echoed());

    set_rules(site.host(1), &rules_for(Client::Known, "drop"));
    until("the flow's datagrams are dropped", || !is_echoed());
    assert_eq!(site.answers(Client::Known, Family::vip), [Answer::Silence; 4]);
    connection.write_all(&[1]).unwrap();
    connection.read_exact(&mut [0]).expect("the open connection continues");
    assert!(!site.problem_codes().iter().any(|code| code.starts_with("firewall")), "a ban is meant");

    // A firewall's restart empties the ruleset, and must find the member still asking.
    nft(site.host(1), "flush ruleset");
    site.until_served(Client::Known);
    assert!(nft(site.host(1), "list tables").contains("phalanx-firewall"));
}

#[test]
fn admitted_packet_reaches_the_backend_unchanged() {
    let mut site = Site::new(1);
    site.start();
    // Without path MTU discovery, datagrams have no DF.
    site.network.client.sysctl(&[("net/ipv4/ip_no_pmtu_disc", "1")]).unwrap();
    let headers_at_backend = || {
        let chain = "type filter hook input priority 0; ip daddr 10.0.1.100 add @v4 { ip protocol . ip ttl . ip frag-off }; \
                     ip6 daddr fd00:1::64 meta l4proto { tcp, udp } add @v6 { ip6 hoplimit }";
        let sets = "set v4 { typeof ip protocol . ip ttl . ip frag-off; flags dynamic; }; \
                    set v6 { typeof ip6 hoplimit; flags dynamic; }";
        nft(
            &site.network.near,
            &format!("flush ruleset; table inet seen {{ {sets}; chain input {{ {chain}; }}; }}"),
        );
        site.until_served(Client::Known);
        let listed = nft(&site.network.near, "list table inet seen");
        let mut words: Vec<String> = listed.split([' ', ',', '\n', '\t']).map(str::to_owned).collect();
        words.sort();
        words
    };
    let before = headers_at_backend();
    assert!(before.iter().any(|word| word == "udp"), "{before:?}");
    set_rules(site.host(1), &rules_for(Client::Stranger, "drop"));
    site.until_shut_out(Client::Stranger);
    assert_eq!(headers_at_backend(), before);
}

#[test]
fn bypassed_service_admits_everyone() {
    let mut site = Site::new(1);
    set_rules(site.host(1), &rules_for(Client::Stranger, "drop"));
    site.configure(1, "bypass_firewall = [\"udp-V4\", \"tcp-V6\"]");
    site.start();
    let expected = [Answer::Silence, Answer::Served, Answer::Served, Answer::Silence];
    assert_eq!(site.answers(Client::Stranger, Family::vip), expected);
    assert_eq!(site.try_address(Client::Stranger, Request::Fragments, Family::V4.vip()), Answer::Served);

    site.configure(1, "bypass_firewall = true");
    site.run_ok(1, &["reload"]);
    site.until_served(Client::Stranger);
    assert!(!nft(site.host(1), "list tables").contains("phalanx-firewall"));

    site.configure(1, "");
    site.run_ok(1, &["reload"]);
    assert_eq!(site.answers(Client::Stranger, Family::vip), [Answer::Silence; 4]);
    site.until_served(Client::Known);
}

#[test]
fn port_that_a_container_publishes_takes_no_client_of_the_vip() {
    let mut site = Site::new(1);
    set_rules(site.host(1), &rules_for(Client::Stranger, "drop"));
    site.start();
    // Docker's rule, with the member's plain server in the container's place.
    let rule = format!("fib daddr type local tcp dport {PORT} dnat to {}:{}", Family::V4.member(1), PORT + 1);
    nft(
        site.host(1),
        &format!("table ip nat {{ chain docker {{ type nat hook prerouting priority dstnat; {rule}; }}; }}"),
    );
    until("the member has seen the NAT", || nft(site.host(1), "list ruleset").contains("nat_prerouting"));
    assert_eq!(site.answers(Client::Known, Family::vip), [Answer::Served; 4]);
    assert_eq!(site.answers(Client::Stranger, Family::vip), [Answer::Silence; 4]);
    let published = site.try_address(Client::Known, Request::Connection, Family::V4.member(1));
    assert_eq!(
        published,
        Answer::Refused(ErrorKind::ConnectionRefused),
        "the rule applies to the host's own address"
    );
}
