//! What the members do to the other hosts and the switches of their LAN. Needs root.

use std::net::{IpAddr, UdpSocket};
use std::process::Output;
use std::thread::sleep;
use std::time::{Duration, Instant};

use phalanx_integration::{Site, ip, nft, text, until};
use phalanx_lab::network::{Host, INTERFACE};
use phalanx_linux::{Framing, Mac, PacketSocket};

const VIP: &str = "10.0.1.200";
const SOURCE_NAT: &str = "method = \"snat\"\nsource = \"10.0.1.224/29\"";

/// Starts two members without services. Host 3 is another host on their LAN.
fn start(ipv6: bool) -> Site {
    let mut site = Site::builder(2).backends(1).ipv6(ipv6).on_link().state_dirs().build();
    site.file.member_lines = "answer_arp = true".to_owned();
    site.start("");
    site
}

fn service(site: &Site, vip: &str, lines: &str) -> String {
    let backend = site.backend_address(1);
    format!(
        "[[service]]\nname = \"web\"\naddress = \"{vip}\"\nport = 80\n{lines}\nbackend = [{{ address = \"{backend}\" }}]\n"
    )
}

fn apply(site: &Site, service: &str, flags: &[&str]) -> Output {
    let file = site.directory.path().join("services.toml");
    std::fs::write(&file, service).expect("write");
    site.phalanx(1, &[&["apply", file.to_str().expect("a path")], flags].concat())
}

#[track_caller]
fn assert_outcome(output: &Output, status: i32, words: &[&str]) {
    assert_eq!(output.status.code(), Some(status), "{output:?}");
    assert!(words.iter().all(|word| text(&output.stderr).contains(word)), "{words:?}: {output:?}");
}

fn mac(host: &Host) -> Mac {
    host.netns.netlink().expect("netlink").link(INTERFACE).expect("an interface").mac.expect("a MAC address")
}

fn add_address(host: &Host, address: &str) {
    ip(&host.netns, &format!("address add {address} dev {INTERFACE}"));
}

/// Returns each source address with the member that answers for it, according to member `id`.
fn source_holders(site: &Site, id: u32) -> Vec<Option<u64>> {
    let status = site.ask(id, "/v1/status");
    let sources =
        status["vips"].as_array().into_iter().flatten().filter(|vip| vip["source_prefix"].is_string());
    sources.map(|vip| vip["answered_by"].as_u64()).collect()
}

#[test]
fn address_of_another_host_is_refused() {
    for ipv6 in [false, true] {
        let site = start(ipv6);
        let owner = mac(site.host(3)).to_string();
        let l2 = |vip: IpAddr| service(&site, &vip.to_string(), "method = \"l2\"");
        let taken = l2(site.host(3).address(ipv6));
        assert_outcome(&apply(&site, &taken, &[]), 1, &[&owner, "--take-addresses"]);
        assert_outcome(&apply(&site, &taken, &["--dry-run"]), 0, &["would be refused", &owner]);
        assert_eq!(site.ask(2, "/v1/services")["services"], serde_json::json!([]));

        // Negative control: the address is spare.
        let spare = apply(&site, &l2(site.file.service), &[]);
        assert_eq!((spare.status.code(), text(&spare.stderr)), (Some(0), String::new()));
        assert_outcome(&apply(&site, &taken, &["--take-addresses"]), 0, &["warning", &owner]);
    }
}

#[test]
fn solicitation_of_a_vip_teaches_all_members_the_clients_new_mac_address() {
    let site = start(true);
    let vip = site.file.service;
    assert_outcome(&apply(&site, &service(&site, &vip.to_string(), "method = \"l2\""), &[]), 0, &[]);
    site.agreed_holder(Duration::ZERO);
    let client = site.host(3).address(true);
    let previous_mac = "02:00:00:00:01:50";
    let entry_of = |id| ip(&site.host(id).netns, &format!("neighbour show {client}"));
    for id in [1, 2] {
        let entry = format!("{client} dev {INTERFACE} lladdr {previous_mac} nud stale");
        ip(&site.host(id).netns, &format!("neighbour replace {entry}"));
        assert!(entry_of(id).contains(previous_mac));
    }

    ip(&site.host(3).netns, &format!("neighbour flush {vip}"));
    // The kernel solicits from the source address of the packet that waits.
    let socket = site.host(3).netns.enter(|| UdpSocket::bind((client, 0))).expect("enter").expect("a socket");
    socket.send_to(b"hello", (vip, 9)).expect("send");
    let new_mac = mac(site.host(3)).to_string();
    until("both members have the new MAC address", || {
        [1, 2].iter().all(|id| entry_of(*id).contains(&new_mac))
    });
}

#[test]
fn router_and_host_in_a_source_prefix_are_refused_and_a_file_only_warns() {
    let site = start(false);
    let owner = mac(site.host(3)).to_string();
    // This router is down, so it answers no probe.
    ip(&site.host(1).netns, "route add 203.0.113.0/24 via 10.0.1.254");
    assert_outcome(&apply(&site, &service(&site, "10.0.1.254", "method = \"l2\""), &[]), 1, &["of a router"]);

    add_address(site.host(3), "10.0.1.227");
    let snat = service(&site, VIP, SOURCE_NAT);
    let words = ["source prefix 10.0.1.224/29", "10.0.1.227", &owner];
    assert_outcome(&apply(&site, &snat, &[]), 1, &words);
    assert!(!text(&apply(&site, &snat, &["--force", "--dry-run"]).stderr).contains("refused"));
    site.configure(1, &snat);
    assert_outcome(&site.phalanx(1, &["reload"]), 0, &words);
}

#[test]
fn members_backends_and_the_previous_load_balancer_may_have_the_vip() {
    let site = start(false);
    let accepts = |lines: &str| {
        let output = apply(&site, &service(&site, "10.0.1.201", lines), &["--dry-run"]);
        assert!(output.status.success(), "{output:?}");
        !text(&output.stderr).contains("would be refused")
    };
    for (member, vip) in [(1, "10.0.1.202"), (2, "10.0.1.201")] {
        add_address(site.host(member), &format!("{vip}/32"));
        let output = apply(&site, &service(&site, vip, SOURCE_NAT), &["--dry-run"]);
        assert_outcome(&output, 0, &["stop keepalived"]);
    }
    assert!(accepts(SOURCE_NAT), "a member");
    add_address(&site.world.backends[0], "10.0.1.201");
    assert!(accepts("method = \"l2\"") && !accepts(SOURCE_NAT), "only a DSR backend");
    add_address(site.host(3), "10.0.1.201");
    assert!(!accepts("method = \"l2\""));
    assert!(accepts(&format!("method = \"l2\"\nprevious = \"{}\"", site.host(3).v4)));
}

#[test]
fn no_flag_overrides_the_allowed_vips() {
    let site = start(false);
    let allow = |prefixes: &str| {
        site.configure_with(1, "", |text| {
            text.replace("[admin]\n", &format!("[admin]\nallowed_vips = [{prefixes}]\n"))
        });
        site.run_ok(1, &["reload"]);
    };
    let snat = service(&site, VIP, SOURCE_NAT);
    allow("\"10.0.1.200\"");
    assert_outcome(&apply(&site, &snat, &["--force"]), 1, &["10.0.1.224/29", "admin.allowed_vips"]);
    allow("\"10.0.1.192/26\"");
    assert_outcome(&apply(&site, &snat, &[]), 0, &[]);
}

/// Returns the most ARP packets that host 3 receives from member 1 in a second, during an `apply` and a failover.
fn arp_peak(member_lines: &str) -> usize {
    let mut site = Site::builder(2).backends(1).on_link().build();
    site.file.member_lines = format!("answer_arp = true\n{member_lines}");
    site.start("");
    let sender = mac(site.host(1));
    let capture = site.host(3).netns.spawn_thread(move || {
        let socket = PacketSocket::listen(Framing::WholeFrame, 0x0806).expect("a packet socket");
        let end = Instant::now() + Duration::from_secs(16);
        let mut times = Vec::new();
        while Instant::now() < end {
            match socket.receive(&mut [0; 128]) {
                Ok((_, frame)) if frame[6..12] == sender.0 => times.push(Instant::now()),
                Ok(_) => {}
                Err(_) => sleep(Duration::from_millis(2)),
            }
        }
        times
    });
    assert_outcome(&apply(&site, &service(&site, VIP, SOURCE_NAT), &[]), 0, &[]);
    sleep(Duration::from_secs(3));
    site.kill(2);
    let times = capture.expect("a thread").join().expect("the capture").expect("a namespace");
    assert_eq!(source_holders(&site, 1), [Some(1); 8]);

    let events = site.run_ok(1, &["events", "--kind", "vip"]);
    assert!(events.contains("source prefix 10.0.1.224/29") && !events.contains("VIP 10.0.1.22"), "{events}");
    let in_second = |start: &Instant| {
        times.iter().filter(|at| (*start..*start + Duration::from_secs(1)).contains(*at)).count()
    };
    times.iter().map(in_second).max().expect("a packet")
}

#[test]
fn apply_and_failover_stay_within_the_arp_limit() {
    let [limited, unlimited] = ["", "arp_rate_limit = 0"].map(arp_peak);
    assert!(limited <= 15 && unlimited > 15, "{limited} and {unlimited} packets");
}

#[test]
fn one_member_holds_all_addresses_while_a_firewall_splits_the_pair() {
    let rules =
        "table inet split { chain input { type filter hook input priority 0; meta l4proto udp drop; }; }";
    assert_one_member_holds_all_addresses(&[2], rules);
}

/// Gossip still passes, so the members suspect each other, and never confirm it. The forwarder answers hand-off echoes
/// before the hook `input`.
#[test]
fn one_member_holds_all_addresses_while_a_firewall_drops_hand_offs() {
    let chain = format!("type filter hook egress device {INTERFACE} priority 0; udp dport 6081 drop;");
    assert_one_member_holds_all_addresses(
        &[1, 2],
        &format!("table netdev split {{ chain out {{ {chain} }}; }}"),
    );
}

/// Loads `rules` into nftables on the members `ids`, and later removes them.
fn assert_one_member_holds_all_addresses(ids: &[u32], rules: &str) {
    let site = start(false);
    assert_outcome(&apply(&site, &service(&site, VIP, SOURCE_NAT), &[]), 0, &[]);
    let is_shared = || [1, 2].map(Some).iter().all(|id| source_holders(&site, 2).contains(id));
    until("the members share the addresses", is_shared);
    let nft = |rules: &str| {
        for id in ids {
            nft(&site.host(*id).netns, rules);
        }
    };
    nft(rules);
    until("member 1 holds them all", || site.ids().all(|id| source_holders(&site, id) == [Some(1); 8]));
    until("both members report the partition", || {
        [(1, 2), (2, 1)].into_iter().all(|(id, peer)| {
            let list = site.ask(id, "/v1/problems");
            let mut problems = list["problems"].as_array().into_iter().flatten();
            problems.any(|problem| {
                problem["code"] == "split_brain"
                    && problem["peer"] == peer
                    && problem["severity"] == "warning"
            })
        })
    });
    nft("flush ruleset");
    site.until_settled();
    until("the members share the addresses again", is_shared);
}
