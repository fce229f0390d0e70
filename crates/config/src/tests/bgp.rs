//! Tests of `[bgp]`, and of the route attributes of services.

use std::net::Ipv4Addr;
use std::path::Path;

use crate::fixtures::{SMALL, good};
use crate::{Community, Config, DocumentFormat, Labels, RouteAttributes, Validator};

const PEER: &str = "\n[bgp]\nasn = 65001\n[[bgp.peer]]\naddress = \"10.0.1.1\"\nasn = 65000\n";

/// Returns the errors of the small file with `text` appended.
fn errors(text: &str) -> String {
    let text = format!("{SMALL}{text}");
    let (_, findings) = crate::read::from_toml::build_with_known(
        Path::new("phalanx.toml"),
        &text,
        &crate::host::environment::EmptyEnvironment,
        crate::read::purpose::Purpose::Start,
    );
    let errors =
        findings.errors.iter().filter(|error| error.field.contains("bgp") || error.field.contains("pool"));
    errors.map(|error| format!("{error}\n")).collect()
}

#[test]
fn mistakes_are_named() {
    assert_eq!(errors(PEER), "");
    for (text, words) in [
        (PEER.replace("asn = 65000", ""), "bgp.peer.asn"),
        (PEER.replace("65001", "23456"), "four-byte"),
        (PEER.replace("10.0.1.1", "default"), "\"gateway\""),
        (PEER.replace("10.0.1.1", "fe80::1"), "link-local"),
        (PEER.replace("65000", "\"internal\""), "\"external\""),
        (format!("{PEER}interface = \"up1\""), "remove one"),
        (PEER.replace("65000", "65001") + "role = \"customer\"", "only to eBGP"),
        (format!("{PEER}source = \"fd00::1\""), "address family"),
        (format!("{PEER}communities = [\"70000:1\"]"), "65535"),
        (format!("{PEER}hold_time = \"1s\""), "3s"),
        (format!("{PEER}node_selector = [\"rack=a\"]"), "[kubernetes]"),
        (format!("{PEER}password_file = \"/no/such/file\""), "/no/such/file"),
        (format!("{PEER}[[bgp.peer]]\naddress = \"10.0.1.1\"\nasn = 1"), "twice"),
    ] {
        assert!(errors(&text).contains(words), "{text}: {}", errors(&text));
    }
}

#[test]
fn password_appears_in_no_output() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("password");
    let peer = format!("{PEER}password_file = {path:?}\n");
    std::fs::write(&path, "sesame\n").unwrap();
    let config = good(&format!("{SMALL}{peer}"));
    assert_eq!(config.bgp_peers(&Labels::new())[0].password.as_ref().unwrap().0, b"sesame");
    let output = format!("{config:?}{}{}", config.to_toml().unwrap(), config.to_json().unwrap());
    assert!(!output.contains("sesame") && !output.contains("115, 101"), "{output}");
    std::fs::write(&path, "sesame".repeat(20)).unwrap();
    assert!(errors(&peer).contains("80 bytes") && !errors(&peer).contains("sesame"));
    for line in ["password=sesame", "password sesame", "password = \"sesame\";", "password = \"sesame\""] {
        assert!(!errors(&format!("{PEER}{line}\n")).contains("sesame"), "{line}");
    }
}

#[test]
fn peers_are_chosen_by_site_and_label() {
    let other_site = "sites = [\"far\"]\npassword_file = \"only-there\"\n";
    let mut config =
        good(&format!("{SMALL}{PEER}{other_site}[[bgp.peer]]\naddress = \"gateway\"\nasn = 2\n"));
    let chosen = |config: &Config, labels: &[(&str, &str)]| -> Vec<u32> {
        let labels = labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
        config.bgp_peers(&labels).iter().filter_map(|peer| peer.asn.number()).collect()
    };
    assert_eq!(chosen(&config, &[]), [2]);
    config.member.site = "far".to_owned();
    config.bgp.as_mut().unwrap().peers[1].node_selector =
        vec![crate::read::kubernetes::label_requirement("rack=a").unwrap()];
    assert_eq!(chosen(&config, &[("rack", "a")]), [65_000, 2]);
    assert_eq!(chosen(&config, &[("rack", "b")]), [65_000]);
}

#[test]
fn member_without_ipv4_has_a_unicast_router_id() {
    let mut config = good(&format!("{SMALL}{PEER}"));
    assert_eq!(config.router_id(), config.member.address);
    config.member.address = "fd00::1".parse().unwrap();
    for (id, expected) in [(7, [64, 0, 0, 7]), (0xf000_0001, [176, 0, 0, 1]), (0x0a00_0001, [10, 0, 0, 1])] {
        config.member.id.0 = id;
        assert_eq!(config.router_id(), Ipv4Addr::from(expected));
    }
}

#[test]
fn reload_applies_the_section() {
    let (old, new) = (good(SMALL), good(&format!("{SMALL}{PEER}")));
    assert_eq!(old.needs_restart(&new), [""; 0]);
    assert_eq!(old.reloaded(new.clone()).bgp, new.bgp);
}

#[test]
fn service_attributes_survive_an_export_and_refine_the_members() {
    let text = "address = \"192.0.2.1\"\nport = 80\nmethod = \"l2\"\n\
        bgp = { communities = [\"no-export\", \"1:2:3\"], med = 5, prepend = 1 }";
    let read = |text: &str, format| Validator::default().service("web", text, format).unwrap().value;
    let service = read(text, DocumentFormat::Toml);
    assert_eq!(read(&serde_json::to_string(&service.definition()).unwrap(), DocumentFormat::Json), service);
    let member = RouteAttributes {
        communities: vec![Community::Standard(1, 1)],
        local_pref: Some(7),
        med: Some(9),
        prepend: Some(2),
    };
    let communities =
        vec![Community::Standard(1, 1), Community::Standard(65_535, 65_281), Community::Large([1, 2, 3])];
    let expected = RouteAttributes { communities, local_pref: Some(7), med: Some(5), prepend: Some(3) };
    assert_eq!(member.refined_by(&service.bgp), expected);
}

#[test]
fn attribute_that_no_peer_gets_is_a_warning() {
    let internal = PEER.replace("65000", "65001");
    let both = format!("{internal}[[bgp.peer]]\ninterface = \"up1\"\nasn = \"external\"\n");
    let for_all = |text: &str, line: &str| text.replacen("[[bgp.peer]]", &format!("{line}\n[[bgp.peer]]"), 1);
    for (text, unused) in [
        (format!("{internal}prepend = 2"), Some("bgp.peer.prepend")),
        (format!("{PEER}local_pref = 50"), Some("bgp.peer.local_pref")),
        (format!("{both}local_pref = 50"), Some("bgp.peer.local_pref")),
        (for_all(&internal, "prepend = 2"), Some("bgp.prepend")),
        (format!("[service.bgp]\nlocal_pref = 50\n{PEER}"), Some("service.bgp.local_pref")),
        (for_all(&both, "prepend = 2\nlocal_pref = 50"), None),
        (format!("{internal}local_pref = 50"), None),
        (format!("{PEER}prepend = 2"), None),
    ] {
        let warnings = good(&format!("{SMALL}{text}")).warnings;
        let found = warnings.iter().find(|warning| warning.field.contains("bgp"));
        assert_eq!(found.map(|warning| warning.field.as_str()), unused, "{text}");
    }
}

#[test]
fn peer_by_interface_is_printed_as_it_was_written() {
    let peer =
        "[bgp]\nasn = 65001\n[[bgp.peer]]\ninterface = \"up1\"\nasn = \"external\"\nrole = \"rs_client\"\n";
    let config = good(&format!("{SMALL}{peer}ttl_security = 1"));
    let printed = config.to_toml().unwrap();
    let section = printed.split_once("[bgp]").unwrap().1.split("[[service]]").next().unwrap();
    assert_eq!(good(&format!("{SMALL}[bgp]{section}")).bgp.unwrap().peers, config.bgp.unwrap().peers);
}

#[test]
fn node_keeps_its_sessions_until_a_restart_but_takes_new_attributes() {
    let with = |node: Option<&str>, text: &str| {
        let kubernetes = crate::KubernetesConfig { node: node.map(str::to_owned), ..Default::default() };
        Config { kubernetes: Some(kubernetes), ..good(&format!("{SMALL}{text}")) }
    };
    for (node, before, after, is_applied) in [
        (Some("node1"), PEER, format!("{PEER}med = 5"), true),
        (Some("node1"), "", PEER.to_owned(), true),
        (Some("node1"), PEER, format!("{PEER}hold_time = \"9s\""), false),
        (Some("node1"), PEER, String::new(), false),
        (None, PEER, format!("{PEER}hold_time = \"9s\""), true),
    ] {
        let old = with(node, before);
        let new = with(node, &after);
        assert_eq!(old.settings_that_need_restart(&new).is_empty(), is_applied, "{after}");
        assert_eq!(old.reloaded(new.clone()).bgp == new.bgp, is_applied, "{after}");
    }
}

#[test]
fn pool_must_ask_for_what_the_members_have() {
    for (lines, bgp, words) in [
        ("advertise = \"arp\"", PEER, "answer_arp"),
        ("advertise = \"bgp\"", "", "[bgp]"),
        ("peers = [\"10.0.1.2\"]", PEER, "10.0.1.2"),
    ] {
        let pool = "[kubernetes]\n[[kubernetes.pool]]\nname = \"a\"\naddresses = [\"203.0.113.0/28\"]";
        assert!(errors(&format!("{pool}\n{lines}\n{bgp}")).contains(words), "{lines}");
    }
}

#[test]
fn pool_waits_for_the_restart_that_it_depends_on() {
    let with = |answer_arp: bool, peer: &str, restriction: &str| {
        let pool = "[kubernetes]\n[[kubernetes.pool]]\nname = \"a\"\naddresses = [\"203.0.113.0/28\"]";
        let mut config = good(&format!("{SMALL}{pool}\n{}", PEER.replace("10.0.1.1", peer)));
        config.member.answer_arp = answer_arp;
        let kubernetes = config.kubernetes.as_mut().unwrap();
        kubernetes.node = Some("node1".to_owned());
        match restriction {
            "arp" => kubernetes.pools[0].advertise = crate::PoolAdvertising::Arp,
            "peers" => kubernetes.pools[0].peers = vec![peer.to_owned()],
            _ => {}
        }
        config
    };
    for (old, new, is_applied) in [
        (with(true, "10.0.1.1", ""), with(true, "10.0.1.1", "arp"), true),
        (with(false, "10.0.1.1", ""), with(true, "10.0.1.1", "arp"), false),
        (with(false, "10.0.1.1", ""), with(false, "10.0.1.1", "peers"), true),
        (with(false, "10.0.1.1", "peers"), with(false, "10.0.1.2", "peers"), false),
    ] {
        assert_eq!(old.needs_restart(&new).is_empty(), is_applied);
        assert_eq!(old.reloaded(new.clone()).kubernetes == new.kubernetes, is_applied);
    }
}
