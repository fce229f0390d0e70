//! Virtual servers, real servers and their settings.

use super::*;
use crate::{Importance, PreviousKind};

const TWO: &str = "real_server 10.0.1.21 80 {\nweight 5\n}\nreal_server 10.0.1.22 80 {\nweight 2\n}";

#[test]
fn direct_routing_pair_becomes_a_dry_start() {
    let imported = accepted(DIRECT_ROUTING);
    imported
        .has("seeds = [\"10.0.1.11\", \"10.0.1.12\"]\nanswer_arp = true")
        .has("advertise = false")
        .has("interfaces = [\"eth0\"]")
        .has("port = 443\nmethod = \"l2\"\naffinity = \"client\"\naffinity_prefix = 24")
        .has("affinity_timeout = \"50s\"\nidle_timeout = \"30m\"")
        .has("[service.health]\nkind = \"tcp\"\ntarget = \"backend\"\ninterval = \"6s\"\nretry_interval = \"1s\"\ntimeout = \"3s\"\nrise = 1\nfall = 2")
        .has("address = \"10.0.1.21\"\nweight = 3")
        .has("address = \"10.0.1.22\"\nweight = 1")
        .lacks("[service.backend.health]")
        .notes(20, "left out: address 10.0.1.101")
        .notes(25, "wrr becomes weighted hashing")
        .notes(27, "persistence becomes client affinity with a timeout")
        .notes(37, "left out: notify_down");
}

#[test]
fn nat_is_the_default_and_gets_the_floating_gateway() {
    accepted(NAT)
        .has("interfaces = [\"eth0\", \"eth1\"]")
        .has("method = \"nat\"\ngateway = \"10.0.2.1\"")
        .has("address = \"10.0.2.21\"\nport = 8443")
        .has("address = \"10.0.2.21\"\nport = 9443")
        .has("address = \"10.0.2.99\"\nport = 8443\nweight = 1\nspare = true")
        .notes(10, "10.0.2.1 on eth1 becomes the gateway");
}

#[test]
fn second_vrrp_address_is_the_gateway_unless_it_is_beside_the_vip() {
    let with = |addresses: &str| accepted(NAT.replace("        10.0.2.1\n", addresses));
    with("10.0.3.1\n").has("gateway = \"10.0.3.1\"").notes(10, "is taken for the gateway");
    with("10.0.3.1/16\n").has("gateway = \"10.0.3.1\"").is_silent_on("is taken for");
    with("172.16.0.1\n2001:db8::1\n10.0.3.1\n").has("gateway = \"10.0.3.1\"");
    with("169.254.0.1\n").lacks("gateway").is_silent_on("is taken for");
    with("192.0.2.81\n").lacks("gateway").notes(13, "no floating gateway");
}

#[test]
fn ambiguous_gateway_names_all_candidates() {
    let with = |addresses: &str| accepted(NAT.replace("        10.0.2.1\n", addresses));
    let imported = with("10.0.2.250/24\n10.0.2.1/24\n10.0.2.2\n172.16.0.1\n");
    imported
        .has("gateway = \"10.0.2.250\"")
        .notes(10, "10.0.2.250 is taken for the gateway of the NAT backends, but it could also be 10.0.2.1 or 10.0.2.2:")
        .notes(11, "left out: address 10.0.2.1:")
        .notes(13, "left out: address 172.16.0.1:")
        .is_silent_on("keep their route");
    let note = imported.notes.iter().find(|note| note.message.contains("is taken for")).unwrap();
    assert_eq!(note.importance, Importance::Traffic);
    with("172.16.0.1\n10.0.3.1\n").notes(11, "could also be 172.16.0.1:").is_silent_on("keep their route");
    with("10.0.2.1\n10.0.2.1\n172.16.0.1\n").notes(10, "keep their route").is_silent_on("is taken for");
}

#[test]
fn ftp_data_connections_are_noted() {
    let with =
        |service: &str, method: &str| accepted(format!("-A {service}\n-a {service} -r 10.0.2.21 {method}"));
    with("-t 192.0.2.1:21", "-m").notes(1, "FTP's data connections are not translated");
    with("-t 192.0.2.1:21", "-g").notes(1, "FTP's passive ports").is_silent_on("translated");
    with("-t 192.0.2.1:22", "-m").is_silent_on("FTP");
    with("-u 192.0.2.1:21", "-m").is_silent_on("FTP");
}

#[test]
fn failover_becomes_spares_in_the_order_of_their_weights() {
    let with = |weight: u32| {
        let third = format!("real_server 10.0.1.23 80 {{\nweight {weight}\n}}");
        accepted(server(&format!("lb_algo fo\nsorry_server 10.0.1.99 80\n{TWO}\n{third}")))
    };
    for (weight, order) in
        [(1, [21, 22, 23, 99]), (3, [21, 23, 22, 99]), (5, [23, 21, 22, 99]), (9, [23, 21, 22, 99])]
    {
        let imported = with(weight);
        assert_eq!(imported.has("spares = \"first\"").backends(), order.map(|host| format!("10.0.1.{host}")));
        let spares: Vec<bool> =
            imported.config.services[0].backends.iter().map(|backend| backend.spare).collect();
        assert_eq!(spares, [false, true, true, true]);
        assert_eq!(imported.is_noted(3, "the one that was added last"), weight == 5);
    }
}

#[test]
fn ipvsadm_rules_are_detected() {
    let imported = accepted(IPVSADM);
    assert_eq!(imported.names(), ["tcp-192.0.2.21-all", "tcp-2001_db8__80-80", "udp-192.0.2.53-53"]);
    imported
        .has("port = \"all\"\nmethod = \"l2\"\naffinity = \"client\"\naffinity_prefix = 16")
        .has("address = \"10.0.1.22\"\nweight = 0")
        .has("method = \"gue\"\ngue_port = 5555\n")
        .has("protocol = \"udp\"\nmethod = \"nat\"\naffinity = \"client\"")
        .notes(2, "left out: --u-threshold")
        .notes(8, "ipvsadm-save -n")
        .notes(9, "only TCP and UDP");
    imported.notes(0, "no health checks");
    assert!(
        refusal("ipvsadm -C\nipvsadm -A -t $VIP:80").starts_with("k.conf:2: error: this line has a template")
    );
}

#[test]
fn unknown_settings_get_a_note_in_every_block() {
    for text in [DIRECT_ROUTING, NAT] {
        let lines: Vec<&str> = text.lines().collect();
        for index in 0..=lines.len() {
            let imported =
                accepted([&lines[..index], &["novel_option 1"], &lines[index..]].concat().join("\n"));
            // A block that is left out has one note for all of its lines.
            let opening = lines[..index].iter().rposition(|line| line.ends_with('{')).unwrap_or_default();
            let is_noted = |line: usize| {
                imported.is_noted(line, "left out") || imported.is_noted(line, "harmless: auth")
            };
            assert!(
                is_noted(index + 1) || is_noted(opening + 1),
                "line {}: {:#?}",
                index + 1,
                imported.notes
            );
        }
    }
    accepted(real_server("weight 1\nweight 2 heavy\nweight x"))
        .has("weight = 2")
        .notes(5, "another line overrides it")
        .notes(7, "expected a number");
    accepted(real_server("weight 2 heavy")).has("weight = 2").notes(5, "the last words of weight");
}

#[test]
fn schedulers_become_weights_spares_or_affinity() {
    let with = |lines: &str| accepted(server(&format!("{lines}\n{TWO}")));
    with("lb_algo wrr").has("weight = 2").lacks("affinity");
    with("lb_algo rr").lacks("weight = 2").notes(3, "equal weights");
    with("lb_algo fo").has("weight = 5\n").has("weight = 2\nspare = true");
    with("lb_algo sh").has("affinity = \"client\"");
    with("lb_algo mh\nmh-port").lacks("affinity");
    with("persistence_timeout").has("affinity = \"client\"\naffinity_timeout = \"6m\"");
    with("persistence_timeout 100000").notes(3, "shortened to one day");
    accepted("-A -t 192.0.2.1:80 -M 255.0.0.0").lacks("affinity").notes(1, "persistence is off");
}

#[test]
fn counting_schedulers_become_least_connections_where_it_can_apply() {
    let file = |lines: &str| server(&format!("{lines}\n{TWO}"));
    let setting = "balance = \"least_connections\"";
    accepted(file("lb_algo wlc")).has(setting).has("weight = 2");
    accepted(file("lb_algo lc")).has(setting).lacks("weight = 2");
    accepted(file("lb_algo wlc\nprotocol UDP")).lacks(setting).notes(3, "needs TCP");
    accepted(file("lb_algo wlc\npersistence_timeout 50")).lacks(setting).notes(3, "with persistence");
    let previous = Some(PreviousKind { address: "10.0.1.5".parse().unwrap(), method: None });
    let imported = accepted_with(file("lb_algo wlc"), &Options { previous, ..options() });
    imported.lacks(&format!("\n{setting}")).notes(3, "during a takeover");
}

#[test]
fn one_packet_scheduling_becomes_a_stateless_service() {
    let with = |lines: &str| accepted(server(&format!("{lines}\n{TWO}")));
    with("ops\nprotocol UDP").has("stateless = true").notes(3, "from one client port reach the same backend");
    with("ops\nprotocol TCP").lacks("stateless = true").notes(3, "only to UDP");
    with("protocol UDP").lacks("stateless");
    accepted("-A -u 192.0.2.1:53 -s sh -o")
        .has("stateless = true")
        .is_silent_on("one-packet")
        .is_silent_on("expire");
    let options = Options { marks: vec!["1=192.0.2.1:53".parse().unwrap()], ..options() };
    accepted_with("-A -f 1 -s rr -o\n-a -f 1 -r 10.0.1.21:0 -g", &options)
        .has("stateless = true")
        .has("address = \"10.0.1.21\"");
}

#[test]
fn weights_fit_the_configuration() {
    accepted(real_server("weight 0")).has("weight = 0\ndrain = true");
    accepted(server(&TWO.replace('5', "1000000")))
        .has("weight = 65535")
        .has("weight = 1")
        .notes(1, "scaled down");
}

#[test]
fn groups_expand_to_a_service_per_address() {
    let group = "virtual_server_group g {\n192.0.2.1-2 80\n192.0.2.255-192.0.3.0 81\n192.0.2.8/31\n2001:db8::9-a 80\n\
                 fwmark 7\n10.0.0.0/8 80\n}\nvirtual_server group g {\nprotocol TCP\nlb_kind TUN\nreal_server 10.0.1.21 {\n}\n}";
    let imported = accepted(group);
    let expected = "192.0.2.1-80 192.0.2.2-80 192.0.2.255-81 192.0.3.0-81 192.0.2.8-all 192.0.2.9-all \
                    2001_db8__9-80 2001_db8__a-80";
    assert_eq!(imported.names().join(" ").replace("tcp-", ""), expected);
    imported.notes(6, "--fwmark 7=VIP:PORT").notes(7, "4096 addresses");
}

#[test]
fn firewall_marks_need_their_addresses() {
    let text = "virtual_server fwmark 16 {\nlb_kind DR\nreal_server 10.0.1.21 0 {\n}\n}";
    assert!(refusal(text).contains("no virtual server can be imported"));
    let marks = ["0x10=192.0.2.1:21", "16=192.0.2.1:20000-20100", "16=192.0.2.2", "17=[2001:db8::1]:80"];
    let imported =
        accepted_with(text, &Options { marks: marks.map(|mark| mark.parse().unwrap()).into(), ..options() });
    assert_eq!(imported.names(), ["tcp-192.0.2.1-21", "tcp-192.0.2.1-20000-20100", "tcp-192.0.2.2-all"]);
}

#[test]
fn what_cannot_be_expressed_is_left_out_with_its_reason() {
    let with = |other: &str| accepted(format!("{other}\n{}", real_server("")));
    for (other, reason) in [
        ("virtual_server 192.0.2.2 80 {\nlb_kind FNAT\n}", "full NAT needs a prefix"),
        ("virtual_server 192.0.2.2 80 {\nprotocol SCTP\n}", "only TCP and UDP"),
        ("virtual_server 192.0.2.2 0 {\nreal_server 10.0.2.1 0\n}", "NAT needs a single port"),
        ("virtual_server 127.0.0.1 80 {\nreal_server 10.0.2.1 80\n}", "loopback"),
        ("virtual_server www 80 {\n}", "expected an IP address"),
        ("virtual_server group missing {\n}", "not defined"),
    ] {
        assert_eq!(with(other).notes(1, reason).names(), ["tcp-192.0.2.1-80"]);
    }
    with(&real_server("")).notes(9, "k.conf:1 already defines it");
    let odd = "real_server 10.0.1.21 8080\nreal_server 10.0.1.21 80\nreal_server 10.0.1.23 80 {\nlvs_method NAT\n}\n\
               sorry_server 192.0.2.1 80";
    let imported = accepted(server(odd));
    imported.notes(3, "used only for health checks").notes(4, "already has it").notes(5, "method differs");
    assert_eq!(imported.notes(8, "left out: backend 192.0.2.1").backends(), ["10.0.1.21"]);
}

#[test]
fn nat_backend_stays_with_its_first_service() {
    let service = |vip: &str, own: &str| {
        format!("virtual_server {vip} 80 {{\nreal_server 10.0.2.21 80\nreal_server {own} 80\n}}\n")
    };
    let imported = accepted(service("192.0.2.1", "10.0.2.22") + &service("192.0.2.2", "10.0.2.23"));
    assert_eq!(imported.notes(6, "only one service").config.services[1].backends.len(), 1);
}

#[test]
fn takeover_applies_to_tcp_services() {
    let from = |address: &str| Options {
        previous: Some(PreviousKind { address: address.parse().unwrap(), method: None }),
        ..options()
    };
    let imported = accepted_with(IPVSADM.replace("2001:db8::80", "192.0.2.80"), &from("10.0.1.5"));
    let has_previous: Vec<bool> = imported.config.services.iter().map(|one| one.previous.is_some()).collect();
    assert_eq!(has_previous, [true, true, false]);
    imported.notes(6, "UDP has no takeover");
    accepted_with(DIRECT_ROUTING, &from("10.0.1.11"))
        .has("seeds = [\"10.0.1.12\"]")
        .notes(10, "is no member");
    let refused = outcome(DIRECT_ROUTING.as_bytes(), &from("10.0.1.21")).result.unwrap_err();
    assert!(refused.message.contains("--previous does not fit"), "{refused}");
}

#[test]
fn services_only_has_no_other_section() {
    let toml = outcome(NAT.as_bytes(), &Options { services_only: true, ..options() }).result.unwrap().toml;
    assert!(toml.starts_with("# From k.conf:13\n[[service]]\n") && !toml.contains("hash_seed"), "{toml}");
}
