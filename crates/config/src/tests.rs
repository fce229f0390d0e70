//! Tests the meaning of valid files, and the message for each kind of error.

use std::path::Path;
use std::time::Duration;

use phalanx_flow::FlowSeed;
use phalanx_membership::{Digest, SharedSettings};

use crate::fixtures::{FakeHost, SMALL, good, parse};
use crate::*;

mod bgp;
mod combinations;
mod counting_allocator;
mod definitions;
mod forwarder;
mod health_checks;
mod kubernetes;
mod large_input;
mod mistakes;
mod on_members;
mod one_writer;
mod pinned;
mod service_options;
mod shared_file;
mod sites;

pub(super) const EXAMPLE: &str = include_str!("../../../docs/reference/phalanx.toml");

/// Replaces `from` with `to` in the minimal file, and returns the message of the single resulting error.
fn single_error(from: &str, to: &str) -> String {
    assert!(SMALL.contains(from), "{from} is not in the small file");
    let errors = parse(&SMALL.replacen(from, to, 1)).expect_err("an invalid file was accepted");
    assert_eq!(errors.len(), 1, "{errors:#?}");
    errors[0].to_string()
}

#[track_caller]
fn assert_error(message: &str, line: usize, words: &[&str]) {
    let head = format!("/etc/phalanx/phalanx.toml:{line}: ");
    assert!(message.starts_with(&head), "{message} does not name line {line}");
    for word in words {
        assert!(message.contains(word), "{message} does not contain {word}");
    }
    assert!(message.ends_with('.') && !message.contains('\n'), "{message} is not one sentence");
}

#[test]
fn minimal_file_gets_documented_defaults() {
    let config = good(SMALL);
    assert_eq!(config.member.weight, 100);
    assert_eq!(config.member.cache, CacheMode::Learned);
    assert_eq!(config.gossip_address(), "10.0.1.11:7946".parse().unwrap());
    assert_eq!(config.transfer_address(), "10.0.1.11:7947".parse().unwrap());
    assert_eq!(config.cluster.hash_seed, FlowSeed([0x0011_2233_4455_6677, 0x8899_aabb_ccdd_eeff]));
    assert_eq!(config.cluster.keys, [ClusterKey([7; 32])]);
    assert!(config.cluster.replication && config.cluster.flush_on_leave);
    assert_eq!(config.cluster.bootstrap_wait, Duration::from_secs(2));
    assert_eq!(config.admin.listen, "127.0.0.1:7980".parse().unwrap());
    let service = &config.services[0];
    assert_eq!(service.idle_timeout, Duration::from_secs(900));
    assert_eq!(service.linger, Duration::from_secs(60));
    assert_eq!(service.health, None);
    assert_eq!(service.backends[0].effective_weight(), 100);
}

#[test]
fn example_covers_every_field() {
    let path = Path::new("/etc/phalanx/phalanx.toml");
    let (config, found) = from_toml::build_with_known(path, EXAMPLE, &FakeHost, Purpose::Start);
    assert_eq!(found.errors, []);
    assert_eq!(config.services[1].idle_timeout, Duration::from_secs(60), "the default of UDP");
    assert_eq!(config.member.seeds[2].id, Some(MemberId(3)));
    assert_eq!(config.member.seeds[2].address, "10.0.1.13:7946".parse().unwrap());
    for field in found.known {
        let name = field.rsplit('.').next().unwrap();
        let shown = [format!("\n{name} = "), format!("\n#{name} = "), format!("{name}]")];
        let shown = shown.iter().any(|form| EXAMPLE.contains(form));
        assert!(shown, "the example lacks {field}");
    }
}

#[test]
fn example_shows_the_real_defaults() {
    let (example, small) = (good(EXAMPLE), good(SMALL));
    // The example spells out `handoff_fragment`, whose default is an absent value.
    let ours = ClusterConfig { name: small.cluster.name.clone(), handoff_fragment: None, ..example.cluster };
    assert_eq!(ours, small.cluster);
    let ours = ForwarderConfig { bpf_object: None, pin_dir: PinDir::Usual, ..example.forwarder };
    assert_eq!(ours, small.forwarder);
    assert_eq!(example.admin, small.admin);
    assert_eq!(example.log, small.log);
}

#[test]
fn negative_weight_is_rejected() {
    assert_error(
        &single_error("id = 1", "id = 1\nweight = -1"),
        3,
        &["member.weight", "-1 is below 0", "from 0 to 65535"],
    );
    assert_error(
        &single_error("\"10.0.2.21\"", "\"10.0.2.21\"\nweight = -5"),
        17,
        &["service.backend.weight", "-5 is below 0"],
    );
    good(&SMALL.replace("id = 1", "id = 1\nweight = 0"));
}

#[test]
fn unknown_field_gets_a_suggestion() {
    assert_error(
        &single_error("id = 1", "id = 1\nwieght = 1"),
        3,
        &["member.wieght", "unknown field", "write weight if you meant that"],
    );
    assert_error(
        &single_error("port = 80", "port = 80\nzzz = 1"),
        14,
        &["service.zzz", "unknown field", "the fields of [[service]] in the configuration reference"],
    );
    assert_error(&single_error("id = 1", "id = 1\nzzz = 1"), 3, &["member.zzz", "use one of", "weight"]);
    assert_error(
        &single_error("[member]", "[membre]\nx = 1\n[member]"),
        1,
        &["membre", "write member if you meant that"],
    );
}

#[test]
fn missing_backends_or_services_give_a_warning() {
    let backend = &SMALL[SMALL.find("[[service.backend]]").unwrap()..];
    let service = &SMALL[SMALL.find("[[service]]").unwrap()..];
    for (from, to, words) in [
        (backend, "", ":10: service.backend: service web has no backends"),
        (backend, "backend = []", "service web has no backends"),
        (service, "", "service: no service is defined"),
    ] {
        let warnings = warnings_for(from, to);
        assert!(warnings.len() == 1 && warnings[0].contains(words), "{warnings:?}");
    }
    let digest = |removed| good(&SMALL.replace(removed, "")).cluster_digests().backends;
    assert_ne!(digest(backend), digest(service), "peers must see a service that has no backends");
}

#[test]
fn tokens_need_tls_and_allow_a_remote_listener() {
    const TLS: &str = "tls_cert = \"admin.crt\"\ntls_key = \"/keys/admin.key\"";
    const REMOTE: &str = "listen = \"0.0.0.0:7980\"";
    let admin = |lines: &str| format!("[admin]\n{lines}\n[forwarder]");
    let tls = |lines: &str| good(&SMALL.replace("[forwarder]", &admin(lines))).admin.tls;
    let read_only =
        AdminTls { cert: "/etc/phalanx/admin.crt".into(), key: "/keys/admin.key".into(), token_file: None };
    assert_eq!(tls(TLS), Some(read_only.clone()));
    assert_eq!(
        tls(&format!("{TLS}\n{REMOTE}\ntoken_file = \"tokens\"")),
        Some(AdminTls { token_file: Some("/etc/phalanx/tokens".into()), ..read_only })
    );
    for (lines, words) in [
        ("token_file = \"tokens\"", "admin.token_file: tokens are never accepted without TLS"),
        ("tls_cert = \"a\"", "also set tls_key"),
        ("tls_key = \"a\"\ntoken_file = \"b\"", "also set tls_cert"),
        (&format!("token_file = \"\"\n{TLS}\n{REMOTE}"), "admin.token_file: the path is empty"),
        (&format!("{REMOTE}\n{TLS}"), "allow_remote"),
    ] {
        assert_error(&single_error("[forwarder]", &admin(lines)), 9, &[words]);
    }
}

#[test]
fn member_id_may_be_an_ipv4_address() {
    let config = good(&SMALL.replace("id = 1", "id = \"10.0.1.11\""));
    assert_eq!(config.member.id, MemberId(u32::from_be_bytes([10, 0, 1, 11])));
    assert_ne!(config.member.id, good(SMALL).member.id, "an index and an address are different names");
    single_error("id = 1", "id = \"10.0.1\"");
}

#[test]
fn duplicate_member_ids_are_rejected() {
    let twice = single_error("id = 1", "id = 1\nseeds = [\"1@10.0.1.12\"]");
    assert_error(&twice, 3, &["member.seeds", "ID 1 is used for both 10.0.1.11 and 10.0.1.12", "unique"]);
    let others = single_error("id = 1", "id = 1\nseeds = [\"2@10.0.1.12\",\n\"2@10.0.1.13\"]");
    assert_error(&others, 4, &["ID 2 is used for both 10.0.1.12 and 10.0.1.13"]);
    good(&SMALL.replace("id = 1", "id = 1\nseeds = [\"1@10.0.1.11\", \"2@10.0.1.12\"]"));
}

#[test]
fn duplicate_services_backends_and_names_are_rejected() {
    let again = &SMALL[SMALL.find("[[service]]").unwrap()..];
    let errors = parse(&format!("{SMALL}{again}")).unwrap_err();
    assert_eq!(errors.len(), 2, "{errors:#?}");
    assert_error(&errors[0].to_string(), 17, &["two services are named web", "line 10"]);
    assert_error(
        &errors[1].to_string(),
        17,
        &["192.0.2.1 port 80 over tcp is already service web (line 10)"],
    );
    good(&format!("{SMALL}{}", again.replace("\"web\"", "\"tls\"").replace("80", "443")));
    good(
        &format!(
            "{SMALL}{}protocol = \"tcp\"\n",
            again.replace("\"web\"", "\"udp\"").replace("80", "80\nprotocol = \"udp\"")
        )
        .replace("protocol = \"tcp\"\n", ""),
    );

    let twice = single_error(
        "address = \"10.0.2.21\"\n",
        "address = \"10.0.2.21\"\n[[service.backend]]\naddress = \"10.0.2.21\"\n",
    );
    assert_error(&twice, 18, &["service.backend.address", "backend 10.0.2.21 twice", "line 16"]);
}

#[test]
fn mismatched_address_families_are_rejected() {
    let text = SMALL.replace("10.0.2.21", "2001:db8:2::21");
    good(&text);
    good(&text.replace("ipip", "gue"));
    let errors = parse(&text.replace("ipip", "l2")).unwrap_err();
    assert_error(&errors[0].to_string(), 16, &["service.backend.address", "same family", "\"ipip\""]);
    let seed = single_error("id = 1", "id = 1\nseeds = [\"2001:db8::1\"]");
    assert_error(&seed, 3, &["member.seeds", "different address families"]);
}

#[test]
fn missing_host_resources_are_reported() {
    assert_error(&single_error("eth0", "eth7"), 9, &["forwarder.interfaces", "no interface eth7", "ip link"]);
    assert_error(
        &single_error("cluster.key", "other.key"),
        6,
        &["cluster.key_file", "/etc/phalanx/other.key", "phalanx keygen"],
    );
    assert_error(&single_error("cluster.key", "open.key"), 6, &["cluster.key_file", "mode 644", "chmod 600"]);
    assert_error(
        &single_error("interfaces", "kind = \"dpdk\"\ninterfaces"),
        9,
        &["forwarder.kind", "\"tc\" or \"xdp\"", "dpdk"],
    );
}

#[test]
fn invalid_value_error_names_the_expected_form() {
    assert_error(
        &single_error("id = 1", "id = \"one\""),
        2,
        &["member.id", "IPv4 address in quotes", "\"one\""],
    );
    assert_error(&single_error("10.0.1.11", "10.0.1.300"), 3, &["member.address", "IP address like"]);
    assert_error(&single_error("10.0.1.11", "224.0.0.1"), 3, &["member.address", "unicast"]);
    assert_error(&single_error("00112233", "xx112233"), 7, &["cluster.hash_seed", "32 hexadecimal digits"]);
    assert_error(&single_error("port = 80", "port = 0"), 13, &["service.port", "0 is below 1"]);
    assert_error(&single_error("port = 80", "port = \"80\""), 13, &["service.port", "without quotes"]);
    assert_error(
        &single_error("\"ipip\"", "\"proxy\""),
        14,
        &["service.method", "\"l2\" or \"ipip\" or \"gue\""],
    );
    assert_error(
        &single_error("port = 80", "port = 80\nlinger = 60"),
        14,
        &["service.linger", "with its unit"],
    );
    assert_error(
        &single_error("port = 80", "port = 80\nlinger = \"2h\""),
        14,
        &["service.linger", "above 1h"],
    );
    assert_error(
        &single_error("port = 80", "port = 80\ngue_port = 1"),
        14,
        &["service.gue_port", "only with method"],
    );
    assert_error(&single_error("name = \"lab\"", "name = \"l b\""), 5, &["cluster.name", "letters, digits"]);
    assert_error(
        &single_error("[forwarder]", "transfer_port = 7946\n[forwarder]"),
        8,
        &["cluster.transfer_port", "cluster.gossip_port"],
    );
    assert_error(
        &single_error("[forwarder]", "[admin]\nlisten = \"0.0.0.0:7980\"\n[forwarder]"),
        9,
        &["admin.listen", "allow_remote"],
    );
    for (port, words) in [(7980, "choose another port"), (0, "set a fixed port")] {
        let admin = format!("[admin]\nhealth_listen = \"0.0.0.0:{port}\"\n[forwarder]");
        assert_error(&single_error("[forwarder]", &admin), 9, &["admin.health_listen", words]);
    }
    assert_error(
        &single_error("[forwarder]", "[log]\nlevel = \"a=b=c\"\n[forwarder]"),
        9,
        &["log.level", "\"info\""],
    );
    assert_error(&single_error("10.0.2.21", "192.0.2.1"), 16, &["the VIP of service web"]);
    good(
        &SMALL.replace("[forwarder]", "[admin]\nlisten = \"0.0.0.0:7980\"\nallow_remote = true\n[forwarder]"),
    );
    assert_eq!(good(&SMALL.replace("id = 1", "id = \"10.0.0.9\"")).member.id, MemberId(0x0a00_0009));
}

#[test]
fn health_check_fields_are_validated() {
    let with = |health: &str, protocol: &str| {
        parse(&SMALL.replace(
            "[[service.backend]]",
            &format!("protocol = \"{protocol}\"\n[service.health]\n{health}\n[[service.backend]]"),
        ))
    };
    let health = with("kind = \"http\"\npath = \"/up\"\ninterval = \"500ms\"", "tcp").unwrap().services[0]
        .health
        .clone();
    let health = health.unwrap();
    assert_eq!(health.timeout, Duration::from_millis(500), "the interval bounds the default");
    assert_eq!(
        health.kind,
        HealthKind::Http {
            tls: false,
            method: HttpMethod::Get,
            path: "/up".into(),
            host: None,
            expect: ExpectedResponse::default()
        }
    );
    assert_error(
        &with("kind = \"tcp\"\npath = \"/up\"", "tcp").unwrap_err()[0].to_string(),
        18,
        &["service.health.path", "only with kind"],
    );
    assert_error(
        &with("kind = \"tcp\"", "udp").unwrap_err()[0].to_string(),
        17,
        &["service.health.kind", "UDP", "port = 53"],
    );
    let dns = with("kind = \"tcp\"\nport = 53", "udp").unwrap().services[0].health.clone();
    assert_eq!((dns.unwrap().port, health.port), (53, 80), "the default is the service's port");
    let https =
        with("kind = \"https\"\nhost = \"www.example.org\"", "tcp").unwrap().services[0].health.clone();
    assert!(matches!(https.unwrap().kind, HealthKind::Http { tls: true, .. }));
    assert_error(
        &with("kind = \"https\"\nhost = \"a..b\"", "tcp").unwrap_err()[0].to_string(),
        18,
        &["service.health.host", "www.example.org"],
    );
    assert_eq!(health.on_failure, OnFailure::Keep);
    let reset = with("kind = \"tcp\"\non_failure = \"reset\"", "tcp").unwrap().services[0].health.clone();
    assert_eq!(reset.unwrap().on_failure, OnFailure::Reset);
    assert_error(
        &with("kind = \"tcp\"\non_failure = \"drop\"", "tcp").unwrap_err()[0].to_string(),
        18,
        &["service.health.on_failure", "keep", "reset"],
    );
    assert_error(&with("rise = 0", "tcp").unwrap_err()[0].to_string(), 16, &["service.health.kind", "lacks"]);
}

#[test]
fn answer_arp_is_opt_in_and_not_in_digests() {
    let responder = good(&SMALL.replace("id = 1", "id = 1\nanswer_arp = true"));
    assert!(responder.member.answer_arp && !good(SMALL).member.answer_arp);
    assert_eq!(
        responder.cluster_digests(),
        good(SMALL).cluster_digests(),
        "members without this setting must stay compatible"
    );
}

#[test]
fn route_table_must_not_be_reserved() {
    let with = |table: &str| format!("id = 1\nroute_table = {table}");
    for (table, words) in [
        ("255", "table 255 is reserved by the kernel"),
        ("0", "0 is below 1"),
        ("\"main\"", "a whole number"),
    ] {
        assert_error(&single_error("id = 1", &with(table)), 3, &["member.route_table", words]);
    }
    let config = good(&SMALL.replace("id = 1", &with("100")));
    assert_eq!((config.member.route_table, good(SMALL).member.route_table), (Some(100), None));
    // `all_down` is not in the digests, so versions that lack it stay compatible.
    let all_down = good(&SMALL.replace("port = 80", "port = 80\nall_down = \"withdraw\""));
    assert_eq!(all_down.cluster_digests(), good(SMALL).cluster_digests());
    assert_eq!(all_down.services[0].all_down, AllDown::Withdraw);
    assert!(all_down.warnings.iter().any(|warning| warning.to_string().contains("add [service.health]")));
}

#[test]
fn all_errors_are_reported_in_line_order() {
    let text = SMALL
        .replace("id = 1", "id = -1")
        .replace("eth0", "eth7")
        .replace("port = 80", "prot = 80")
        .replace("address = \"10.0.2.21\"", "weight = 70000");
    let errors = parse(&text).unwrap_err();
    let fields: Vec<(usize, &str)> = errors.iter().map(|error| (error.line, error.field.as_str())).collect();
    assert!(errors[2].message.contains("this [[service]] lacks"), "{}", errors[2]);
    assert_eq!(
        fields,
        [
            (2, "member.id"),
            (9, "forwarder.interfaces"),
            (10, "service.port"),
            (13, "service.prot"),
            (15, "service.backend.address"),
            (16, "service.backend.weight"),
        ]
    );
}

#[test]
fn syntax_error_has_a_line_and_no_follow_on_errors() {
    let errors = parse(&SMALL.replace("port = 80", "port = = 80")).unwrap_err();
    assert_eq!(errors.len(), 1, "{errors:#?}");
    assert_error(&errors[0].to_string(), 13, &["invalid TOML"]);
    // Two broken lines give two errors, and other errors are still found.
    let text =
        SMALL.replace("port = 80", "port = = 80").replace("id = 1", "id = = 1").replace("eth0", "eth7");
    let lines: Vec<usize> = parse(&text).unwrap_err().iter().map(|error| error.line).collect();
    assert_eq!(lines, [2, 9, 13]);
}

#[test]
fn each_missing_section_is_reported_once() {
    let errors = parse("").unwrap_err();
    let fields: Vec<&str> = errors.iter().map(|error| error.field.as_str()).collect();
    assert_eq!(fields, ["member", "cluster"]);
}

#[test]
fn missing_file_gives_one_error() {
    let errors = Config::load(Path::new("/nonexistent/phalanx.toml")).unwrap_err();
    assert_eq!(errors.len(), 1);
    assert!(errors[0].to_string().contains("check the path"), "{}", errors[0]);
}

#[test]
fn entry_owner_site_requires_a_site_list_with_own_site() {
    let with = |site: &str, lines: &str| {
        let text = SMALL.replacen(
            "[cluster]",
            &format!("site = \"{site}\"\n[cluster]\nowner_site = \"entry\"\n{lines}"),
            1,
        );
        parse(&text).map(|config| config.cluster.sites)
    };
    assert_eq!(with("a", "sites = [\"a\", \"b\"]").unwrap(), ["a", "b"]);
    for (site, lines, words) in [
        ("a", "", "needs the names of all sites"),
        ("c", "sites = [\"a\", \"b\"]", "c is not in cluster.sites"),
        ("a", "sites = [\"a\", \"a\"]", "site a is listed twice"),
        ("a", "sites = [\"a\", \"b c\"]", "expected names of 1 to 64 letters"),
        ("a", "sites = [\"a\"]\nscoring = \"crc8-highest\"", "needs scoring"),
    ] {
        let errors = with(site, lines).unwrap_err();
        assert!(errors.len() == 1 && errors[0].to_string().contains(words), "{lines}: {errors:#?}");
    }
    let line = with("c", "sites = [\"a\"]").unwrap_err()[0].line;
    assert_eq!(
        line,
        SMALL.lines().take_while(|line| *line != "[cluster]").count() + 1,
        "the line of member.site"
    );
    // A member with no site list, or with the sites in another order, is incompatible.
    let digest = |text: &str| good(text).cluster_digests().shared().backup_site;
    let entry = |sites: &str| {
        let lines = format!("site = \"a\"\n[cluster]\nowner_site = \"entry\"\nsites = [{sites}]");
        digest(&SMALL.replacen("[cluster]", &lines, 1))
    };
    assert_ne!(entry("\"a\", \"b\""), entry("\"b\", \"a\""));
    assert_ne!(entry("\"a\""), digest(SMALL));
}

#[test]
fn digests_identify_the_differing_field() {
    let ours = good(EXAMPLE).cluster_digests();
    let other = |from: &str, to: &str| {
        assert!(EXAMPLE.contains(from));
        good(&EXAMPLE.replacen(from, to, 1)).cluster_digests()
    };
    let differences = |theirs: &ClusterDigests| -> Vec<&str> {
        let differing = ours.must_match.iter().filter(|field| !theirs.must_match.contains(field));
        differing.map(|field| field.name).collect()
    };
    assert_eq!(differences(&other("00112233", "10112233")), ["cluster.hash_seed"]);
    assert_eq!(differences(&other("\"rendezvous\"", "\"crc8-highest\"")), ["cluster.scoring", "rows"]);
    assert_eq!(differences(&other("backups = 1", "backups = 2")), ["cluster.backups"]);
    assert_eq!(differences(&other("port = 80", "port = 81")), [""; 0]);
    let (shared, sites) = (ours.shared(), other("backup_site = \"any\"", "backup_site = \"other\"").shared());
    assert_ne!(shared.backup_site, sites.backup_site);
    assert_eq!(SharedSettings { backup_site: shared.backup_site, ..sites }, shared);
    assert_ne!(ours.backends, other("port = 80", "port = 81").backends);
    assert!(
        ![shared.hash_seed, shared.scoring, shared.rows, shared.handoff_port].contains(&Digest::default())
    );
    // These settings may differ between members.
    for (from, to) in [("id = 1 ", "id = 2 "), ("eth0", "eth0"), ("15m", "16m"), ("7947", "7948")] {
        assert_eq!(ours, other(from, to), "{from}");
    }
    let backends = other("10.0.2.21", "10.0.2.29");
    assert_eq!(differences(&backends), [""; 0]);
    assert_ne!(ours.backends, backends.backends);
    assert_ne!(ours.backends, other("drain = false", "drain = true").backends);
}

#[test]
fn digests_ignore_service_order() {
    let service = |name: &str, port: u16| {
        SMALL[SMALL.find("[[service]]").unwrap()..].replace("web", name).replace("80", &port.to_string())
    };
    let head = &SMALL[..SMALL.find("[[service]]").unwrap()];
    let one = good(&format!("{head}{}{}", service("a", 80), service("b", 81))).cluster_digests();
    let two = good(&format!("{head}{}{}", service("b", 81), service("a", 80))).cluster_digests();
    assert_eq!(one, two);
}

#[test]
fn reload_changes_only_services_weight_and_advertisement() {
    let old = good(SMALL);
    let new = |from: &str, to: &str| good(&SMALL.replacen(from, to, 1));
    assert_eq!(old.needs_restart(&new("10.0.2.21", "10.0.2.22")), [""; 0]);
    assert_eq!(old.needs_restart(&new("id = 1", "id = 1\nweight = 50")), [""; 0]);
    let dry_start = new("id = 1", "id = 1\nadvertise = false");
    assert!(old.member.advertise && !dry_start.member.advertise);
    assert_eq!((old.needs_restart(&dry_start), old.cluster_digests()), (vec![], dry_start.cluster_digests()));
    assert_eq!(old.needs_restart(&new("id = 1", "id = 2")), ["[member]"]);
    assert_eq!(old.needs_restart(&new("[forwarder]", "[forwarder]\nthreads = 2")), ["[forwarder]"]);
}

#[test]
fn ipv4_mapped_addresses_are_canonicalised() {
    let config =
        good(&SMALL.replace("192.0.2.1", "::ffff:192.0.2.1").replace("10.0.2.21", "::ffff:10.0.2.21"));
    assert_eq!((config.services[0].address, config.services[0].backends[0].address), {
        let plain = good(SMALL);
        (plain.services[0].address, plain.services[0].backends[0].address)
    });
    // The two spellings of one address count as a duplicate service.
    let again = SMALL[SMALL.find("[[service]]").unwrap()..]
        .replace("192.0.2.1", "::ffff:192.0.2.1")
        .replace("web", "b");
    assert!(parse(&format!("{SMALL}{again}")).unwrap_err()[0].to_string().contains("already service web"));
}

#[test]
fn file_contents_cannot_forge_output() {
    for name in ["w\\u001b[31meb\\nOK: all is well", "a\\u202eb"] {
        let reported = single_error("\"web\"", &format!("\"{name}\""));
        assert!(!reported.contains(['\u{1b}', '\n', '\u{202e}']) && reported.contains("\\u{"), "{reported}");
    }
    let reported = single_error("port = 80", "port = 80\n\"\\u001b[31m\\nOK\" = 1");
    assert!(!reported.contains(['\u{1b}', '\n']) && reported.contains("unknown field"), "{reported}");
    let long = single_error("\"web\"", &format!("\"{}\"", "x".repeat(100_000)));
    assert!(long.len() < 300 && long.contains('…'), "{} bytes", long.len());
    let long = single_error("port = 80", &format!("port = 80\n{} = 1", "x".repeat(100_000)));
    assert!(long.len() < 600, "{} bytes", long.len());
}

#[test]
fn reserved_member_ids_are_rejected_in_id_and_seeds() {
    for id in ["0", "4294967295", "\"0.0.0.0\"", "\"255.255.255.255\""] {
        assert!(single_error("id = 1", &format!("id = {id}")).contains("member.id"), "{id}");
    }
    for id in ["0", "0.0.0.0", "4294967295", "255.255.255.255"] {
        let reported = single_error("id = 1", &format!("id = 1\nseeds = [\"{id}@10.0.1.12\"]"));
        assert!(reported.contains("member.seeds") && reported.contains("reserved"), "{reported}");
    }
}

/// Replaces `from` with `to` in the minimal file, which is given a random-looking hash seed, and returns the warnings.
fn warnings_for(from: &str, to: &str) -> Vec<String> {
    let text = SMALL.replace("00112233445566778899aabbccddeeff", "371d25bb72b81d4686db68c7e93c1128");
    assert!(text.contains(from), "{from} is not in the file");
    good(&text.replacen(from, to, 1)).warnings.iter().map(ToString::to_string).collect()
}

#[test]
fn seed_with_own_address_and_other_id_is_a_warning() {
    let seeds = |seeds: &str| warnings_for("id = 1", &format!("id = 1\nseeds = [{seeds}]"));
    let reported = seeds("\"2@10.0.1.11\", \"3@10.0.1.12\"");
    assert!(
        reported.len() == 1 && reported[0].contains("2@10.0.1.11") && reported[0].contains("member.id is 1"),
        "{reported:?}"
    );
    assert_eq!(seeds("\"1@10.0.1.11\", \"10.0.1.11\", \"3@10.0.1.12\""), [""; 0]);
    // A seed may be another member on the same machine.
    assert_eq!(seeds("\"2@10.0.1.11:8946\""), [""; 0]);
}

#[test]
fn invalid_hash_seed_is_not_echoed() {
    let reported = single_error("00112233445566778899aabbccddeeff", "00112233-4455-6677-8899-aabbccddeeff");
    assert_error(&reported, 7, &["cluster.hash_seed", "32 digits and 4 other characters"]);
    assert!(!reported.contains("2233"), "{reported}");
}

#[test]
fn guessable_hash_seed_is_a_warning() {
    let own = "371d25bb72b81d4686db68c7e93c1128";
    for seed in [
        "00112233445566778899aabbccddeeff",
        "00000000000000000000000000000000",
        "000102030405060708090a0b0c0d0e0f",
        "0123456789abcdef0123456789abcdef",
        "deadbeefdeadbeefdeadbeefdeadbeef",
        "ffeeddccbbaa99887766554433221100",
    ] {
        let reported = warnings_for(own, seed);
        assert!(reported.len() == 1 && reported[0].contains("cluster.hash_seed"), "{seed}: {reported:?}");
    }
    assert_eq!(warnings_for(own, own), [""; 0]);
}

#[test]
fn admin_socket_is_an_absolute_path_or_empty() {
    assert_eq!(good(SMALL).admin.socket.as_deref(), Some(Path::new(ADMIN_SOCKET)));
    let with = |socket: &str| format!("[admin]\nsocket = \"{socket}\"\n[forwarder]");
    assert_eq!(good(&SMALL.replace("[forwarder]", &with(""))).admin.socket, None);
    let message = single_error("[forwarder]", &with("admin.sock"));
    assert!(message.contains("admin.socket") && message.contains("does not begin with /"), "{message}");
    let message = single_error("[forwarder]", &with(&format!("/{}", "a".repeat(107))));
    assert!(message.contains("at most 107"), "{message}");
}

#[test]
fn partly_effective_settings_are_warnings() {
    let reported = warnings_for("[forwarder]", "[admin]\nlisten = \"127.0.0.1:0\"\n[forwarder]");
    assert!(reported.len() == 1 && reported[0].contains("admin.listen: port 0"), "{reported:?}");
    let reported = warnings_for("[forwarder]", "[log]\nlevel = \"info,phalnax=debug\"\n[forwarder]");
    assert!(reported.len() == 1 && reported[0].contains("log.level"), "{reported:?}");
    let reported = warnings_for("cluster.key", "three.key");
    assert!(reported.len() == 1 && reported[0].contains("cluster.key_file: contains 3 keys"), "{reported:?}");
}

#[test]
fn log_level_that_matches_nothing_is_rejected() {
    for level in ["verbose", "inof", ""] {
        let reported = single_error("[forwarder]", &format!("[log]\nlevel = \"{level}\"\n[forwarder]"));
        assert_error(&reported, 9, &["log.level", "\"info\""]);
    }
    let level = |level: &str| {
        good(&SMALL.replace("[forwarder]", &format!("[log]\nlevel = \"{level}\"\n[forwarder]"))).log.level
    };
    assert_eq!((level("warning"), level(" info")), ("warn".to_owned(), "info".to_owned()));
    assert_eq!(
        level("phalanx::health=debug"),
        "info,phalanx::health=debug",
        "an unknown target is only a warning"
    );
}

#[test]
fn errors_are_truncated_after_twenty() {
    let services = |count: usize| -> String {
        let one = &SMALL[SMALL.find("[[service]]").unwrap()..];
        let service = |number: usize| {
            one.replace("web", &format!("s{number}")).replace("80", &format!("{number}\nx = 1"))
        };
        SMALL[..SMALL.find("[[service]]").unwrap()].to_owned() + &(1..=count).map(service).collect::<String>()
    };
    assert_eq!(parse(&services(20)).unwrap_err().len(), 20);
    let errors = parse(&services(57)).unwrap_err();
    assert_eq!((errors.len(), errors[20].kind), (21, ConfigErrorKind::More));
    assert!(errors[20].to_string().contains("37 more errors"), "{}", errors[20]);
}

/// The CPU time that this thread has used.
fn cpu_time() -> Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec.unsigned_abs(), u32::try_from(time.tv_nsec).unwrap_or(0))
}

#[test]
fn parse_time_is_linear_in_service_count() {
    let one = &SMALL[SMALL.find("[[service]]").unwrap()..];
    let head = &SMALL[..SMALL.find("[[service]]").unwrap()];
    let time = |count: usize| {
        let service =
            |number: usize| one.replace("web", &format!("s{number}")).replace("80", &number.to_string());
        let text = head.to_owned() + &(1..=count).map(service).collect::<String>();
        // The fastest of several runs has the least noise.
        let run = |_| {
            let start = cpu_time();
            assert_eq!(good(&text).services.len(), count);
            cpu_time() - start
        };
        (0..3).map(run).min().unwrap()
    };
    let (few, many) = (time(500), time(5000));
    // A quadratic reader takes a hundred times as long.
    assert!(many < few * 40, "{few:?} for 500 services, {many:?} for 5,000");
}

#[test]
fn unclosed_list_gives_one_error() {
    let reported = single_error("id = 1", "id = 1\nseeds = [\"10.0.1.12\", # the other\n  \"10.0.1.13\"");
    assert_error(&reported, 3, &["no closing ]"]);
}
