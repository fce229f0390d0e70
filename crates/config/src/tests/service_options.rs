//! Tests port ranges, NAT, affinity, allowed sources and takeover.

use phalanx_flow::{BackendId, Method};

use crate::fixtures::{SMALL, good, parse};
use crate::{CheckTarget, Config, ServiceDefinitions, ServiceSpec};

const NAT: &str = "method = \"nat\"";

/// Returns a file of a member with seed 10.0.1.12, and a service for each item. An item has the lines that follow the
/// service's name. The VIP defaults to 192.0.2.1, the port to 80, and the method to l2.
fn file(services: &[&str]) -> String {
    let head = &SMALL[..SMALL.find("[[service]]").unwrap()];
    let mut text = head.replace("id = 1", "id = 1\nseeds = [\"10.0.1.12\"]");
    for (index, lines) in services.iter().enumerate() {
        text += &format!("[[service]]\nname = \"s{index}\"\n");
        for default in ["address = \"192.0.2.1\"", "port = 80", "method = \"l2\""] {
            let key = &default[..=default.find(' ').unwrap()];
            if !lines.lines().any(|line| line.starts_with(key)) {
                text += &format!("{default}\n");
            }
        }
        text += &format!("{lines}\n");
    }
    text
}

fn service(lines: &str) -> ServiceSpec {
    good(&file(&[lines])).services.remove(0)
}

/// Returns the lines of a NAT service with these backends, each given by the fields of an inline table.
fn nat(lines: &str, backends: &[&str]) -> String {
    let backends: Vec<String> = backends.iter().map(|fields| format!("{{ {fields} }}")).collect();
    format!("{NAT}\n{lines}\nbackend = [{}]", backends.join(", "))
}

/// Asserts that the services give one error, which is about `field`.
#[track_caller]
fn assert_refused(services: &[&str], field: &str, words: &str) {
    let errors = parse(&file(services)).expect_err(words);
    let [error] = &errors[..] else { panic!("{services:?}: {errors:#?}") };
    assert!(
        error.field == format!("service.{field}") && error.message.contains(words),
        "{services:?}: {error}"
    );
}

#[test]
fn port_is_a_number_a_range_or_all() {
    for (written, ports, text) in [
        ("80", 80..=80, "80"),
        ("\"80-80\"", 80..=80, "80"),
        ("\"20000-20100\"", 20_000..=20_100, "20000-20100"),
        ("\"1-65535\"", 1..=65_535, "1-65535"),
        ("\"all\"", 0..=65_535, "all"),
    ] {
        let service = service(&format!("port = {written}"));
        assert_eq!(service.key().port, *ports.start());
        assert_eq!((service.ports(), service.socket_text()), (ports, format!("192.0.2.1:{text}")));
    }
    for (written, words) in [
        ("0", "write \"all\""),
        ("\"*\"", "write \"all\""),
        ("\"0-65535\"", "write \"all\""),
        ("\"0-100\"", "write \"1-100\""),
        ("\"90-80\"", "write \"80-90\""),
        ("\"80:90\"", "write \"80-90\""),
        ("\"80 - 90\"", "write \"80-90\""),
        ("\"80\"", "write 80"),
        ("\"80-65536\"", "a range like"),
        ("\"http\"", "a range like"),
        ("65536", "above 65535"),
    ] {
        assert_refused(&[&format!("port = {written}")], "port", words);
    }
}

#[test]
fn ports_of_one_vip_and_protocol_must_not_overlap() {
    let range = "port = \"100-200\"";
    for other in
        ["100", "150", "200", "\"50-100\"", "\"200-300\"", "\"120-130\"", "\"100-300\"", "\"1-65535\""]
    {
        let other = format!("port = {other}");
        assert_refused(&[range, &other], "port", "overlaps port 100-200 of service s0 (line 11)");
        assert_refused(&["port = 65535\nprotocol = \"udp\"", &other, range], "port", "of service s1");
        for elsewhere in ["protocol = \"udp\"", "address = \"192.0.2.2\""] {
            good(&file(&[range, &format!("{other}\n{elsewhere}")]));
        }
    }
    let all = "port = \"all\"";
    good(&file(&[range, all, "port = 99", "port = 201", "port = \"1-98\""]));
    assert_refused(&[all, range, all], "address", "port all over tcp is already service s0");
}

#[test]
fn check_of_several_ports_needs_a_port_unless_it_is_a_script() {
    for ports in ["port = \"all\"", "port = \"100-200\""] {
        let with = |check: &str| format!("{ports}\nhealth = {{ {check} }}");
        for kind in ["tcp", "http", "dns"] {
            assert_refused(&[&with(&format!("kind = \"{kind}\""))], "health.port", "several ports");
        }
        assert_eq!(service(&with("kind = \"tcp\", port = 21")).health.unwrap().port, 21);
        let script = service(&with("kind = \"script\", command = [\"/bin/true\"]"));
        let shown = ServiceDefinitions { service: vec![script.effective_definition(&[])] }.to_toml();
        assert_eq!(good(&(file(&[]) + &shown)).services, [script]);
    }
}

#[test]
fn nat_backends_are_identified_and_checked_by_address_and_port() {
    let backends = ["address = \"10.0.2.21\"", "address = \"10.0.2.21\", port = 8080"];
    let checked = |check: &str| {
        let service = service(&nat(&format!("health = {{ {check} }}"), &backends));
        let keys = service.backends.iter().map(|backend| service.check_key(backend).unwrap());
        keys.map(|key| (key.socket.to_string(), key.target)).collect::<Vec<_>>()
    };
    let on_backend = |sockets: [&str; 2]| sockets.map(|socket| (socket.to_owned(), CheckTarget::Backend));
    assert_eq!(checked("kind = \"tcp\""), on_backend(["10.0.2.21:80", "10.0.2.21:8080"]));
    assert_eq!(checked("kind = \"tcp\", port = 80"), on_backend(["10.0.2.21:80"; 2]));

    let web = service(&nat("", &backends));
    assert_eq!(web.backend_id(&web.backends[1]), BackendId::new([10, 0, 2, 21].into(), Method::Nat, 8080));
    assert_eq!(service("backend = [{ address = \"10.0.2.21\" }]").backends[0].port, None);
}

#[test]
fn nat_service_is_checked_against_its_backends() {
    let one = "address = \"10.0.2.21\"";
    for (lines, backends, field, words) in [
        ("port = \"80-90\"", &[one][..], "port", "needs a single port"),
        ("port = \"all\"", &[one], "port", "needs a single port"),
        ("", &[one, "address = \"10.0.2.21\", port = 80"], "backend.address", "backend 10.0.2.21:80 twice"),
        ("", &["address = \"10.0.2.21\", port = 0", one], "backend.port", "below 1"),
        ("", &["address = \"10.0.2.21:8080\""], "backend.address", "(without the port), and port = 8080"),
        ("", &["address = \"app1:8080\""], "backend.address", "write address = \"app1\" and port = 8080"),
        ("", &["address = \"fd00::21\""], "backend.address", "method \"nat\" needs"),
        ("", &["address = \"10.0.1.11\""], "backend.address", "a member's address"),
        ("", &["address = \"10.0.1.12\""], "backend.address", "a member's address"),
        ("health = { kind = \"tcp\", target = \"vip\" }", &[one], "health.target", "does not have the VIP"),
        ("gateway = \"10.0.2.21\"", &[one], "backend.address", "the gateway of service s0"),
    ] {
        assert_refused(&[&nat(lines, backends)], field, words);
    }
}

#[test]
fn nat_backend_belongs_to_one_service() {
    let at = |port: u16| format!("address = \"10.0.2.21\", port = {port}");
    let first = nat("", &[&at(8080)]);
    for other in ["port = 81", "address = \"192.0.2.2\""] {
        let words = "NAT services s0 (line 11) and s1 both have backend 10.0.2.21:8080 over tcp";
        assert_refused(&[&first, &nat(other, &[&at(8080)])], "backend", words);
        good(&file(&[&first, &nat(other, &[&at(8081)])]));
    }
    good(&file(&[&first, &nat("protocol = \"udp\"", &[&at(8080)])]));
    good(&file(&[&first, "port = 8080\nbackend = [{ address = \"10.0.2.21\" }]"]));
}

#[test]
fn gateway_needs_nat_and_an_address_of_its_own() {
    let gateway = |address: &str| format!("{NAT}\ngateway = \"{address}\"");
    let valid = gateway("10.0.2.1");
    let shared = good(&file(&[&valid, &format!("{valid}\nport = 81")])).services;
    assert_eq!([shared[0].gateway, shared[1].gateway], [Some([10, 0, 2, 1].into()); 2]);
    assert_refused(&["gateway = \"10.0.2.1\""], "gateway", "only with method = \"nat\"");
    for (address, words) in [
        ("fd00::1", "address family"),
        ("127.0.0.1", "loopback"),
        ("192.0.2.1", "the service's VIP"),
        ("10.0.1.11", "a member's address"),
        ("10.0.1.12", "a member's address"),
        ("10.0.2.1/24", "without the prefix length"),
    ] {
        assert_refused(&[&gateway(address)], "gateway", words);
    }
    assert_refused(&[&format!("address = \"2001:db8::1\"\n{}", gateway("fe80::1"))], "gateway", "link-local");
    assert_refused(&[&valid, "address = \"10.0.2.1\""], "gateway", "also the VIP of service s1");
    let other = "port = 81\nbackend = [{ address = \"10.0.2.1\" }]";
    assert_refused(&[other, &valid], "gateway", "also a backend of service s0");
}

#[test]
fn affinity_prefix_defaults_to_the_whole_address() {
    let (client, v6) = ("affinity = \"client\"", "address = \"2001:db8::1\"");
    for (lines, prefix) in [
        ("affinity = \"none\"", None),
        (client, Some(32)),
        (&format!("{client}\n{v6}"), Some(128)),
        (&format!("{client}\n{v6}\naffinity_prefix = 64"), Some(64)),
    ] {
        assert_eq!(service(lines).affinity, prefix, "{lines}");
    }
    for (prefix, words) in
        [("33", "above 32"), ("0", "below 1"), ("\"/24\"", "write 24"), ("\"255.255.254.0\"", "write 23")]
    {
        assert_refused(&[&format!("{client}\naffinity_prefix = {prefix}")], "affinity_prefix", words);
    }
    assert_refused(&["affinity_prefix = 24"], "affinity_prefix", "only with affinity = \"client\"");
    assert_refused(&["affinity = true\naffinity_prefix = 24"], "affinity", "\"none\" or \"client\"");
}

#[test]
fn denied_sources_may_be_empty_but_not_everybody() {
    assert_eq!(service("denied_sources = [\"10.0.0.0/8\"]").denied_sources, ["10.0.0.0/8".parse().unwrap()]);
    assert_eq!(service("denied_sources = []"), service(""));
    for (source, words) in
        [("0.0.0.0/0", "every client"), ("10.1.2.3/8", "host bits"), ("fd00::/8", "address family")]
    {
        assert_refused(&[&format!("denied_sources = [\"{source}\"]")], "denied_sources", words);
    }
    assert_eq!(crate::parse_source("::ffff:10.0.0.0/104"), Ok("10.0.0.0/8".parse().unwrap()));
}

#[test]
fn allowed_sources_are_exact_prefixes_of_the_vips_family() {
    let sources =
        service("allowed_sources = [\"10.0.0.0/8\", \"::ffff:192.0.2.7\", \"0.0.0.0/0\"]").allowed_sources;
    assert_eq!(sources, ["10.0.0.0/8", "192.0.2.7/32", "0.0.0.0/0"].map(|text| text.parse().unwrap()));
    for (list, words) in [
        ("[]", "the list is empty"),
        ("\"10.0.0.0/8\"", "write [\"10.0.0.0/8\"]"),
        ("[\"10.0.0.0/8, 10.1.0.0/16\"]", "write \"10.0.0.0/8\", \"10.1.0.0/16\""),
        ("[\"10.1.2.3/8\"]", "write \"10.0.0.0/8\" for the network, or \"10.1.2.3\" for the host"),
        ("[\"10.0.0.0/255.0.0.0\"]", "write \"10.0.0.0/8\""),
        ("[\"10.0.0.0/33\"]", "expected an address or a prefix"),
        ("[\"fd00::/8\"]", "address family"),
    ] {
        assert_refused(&[&format!("allowed_sources = {list}")], "allowed_sources", words);
    }
}

#[test]
fn direct_clients_are_prefixes_of_a_nat_service() {
    let lines = |list: &str| format!("{NAT}\ndirect_clients = {list}");
    let clients = service(&lines("[\"10.0.9.9\", \"10.8.0.0/16\"]")).direct_clients;
    assert_eq!(clients, ["10.0.9.9/32".parse().unwrap(), "10.8.0.0/16".parse().unwrap()]);
    assert_eq!(service(&lines("[]")), service(NAT));
    for (list, words) in [
        ("[\"10.0.0.1/8\"]", "host bits"),
        ("[\"fd00::/8\"]", "address family"),
        ("[\"0.0.0.0/0\"]", "every client"),
    ] {
        assert_refused(&[&lines(list)], "direct_clients", words);
    }
    assert_refused(&["direct_clients = [\"10.0.9.9\"]"], "direct_clients", "only with method = \"nat\"");
}

#[test]
fn previous_is_another_machine_of_a_tcp_service() {
    let previous = |address: &str| format!("previous = \"{address}\"");
    let valid = previous("10.0.1.5");
    let id = |method, port| Some(BackendId::new([10, 0, 1, 5].into(), method, port));
    assert_eq!(service(&valid).previous_id(), id(Method::L2, 0));
    assert_eq!(
        service(&format!("{valid}\nprevious_method = \"gue\"\ngue_port = 7")).previous_id(),
        id(Method::Gue, 7)
    );
    service(&format!("{}\nprevious_method = \"ipip\"", previous("fd00::5")));
    for (address, words) in [
        ("192.0.2.1", "the service's VIP"),
        ("127.0.0.1", "loopback"),
        ("10.0.1.11", "a member's address"),
        ("10.0.1.12", "a member's address"),
        ("fd00::5", "in the same family"),
    ] {
        assert_refused(&[&previous(address)], "previous", words);
    }
    let gateway = format!("{NAT}\ngateway = \"10.0.1.5\"");
    for (lines, field, words) in [
        ("protocol = \"udp\"", "previous", "a takeover needs TCP"),
        (&gateway, "previous", "the service's gateway"),
        ("previous_method = \"nat\"", "previous_method", "\"l2\" or \"ipip\" or \"gue\", not"),
        ("gue_port = 7", "gue_port", "only with method"),
        ("backend = [{ address = \"10.0.1.5\" }]", "backend.address", "until the takeover has ended"),
    ] {
        assert_refused(&[&format!("{valid}\n{lines}")], field, words);
    }
    assert_refused(&["previous_method = \"ipip\""], "previous_method", "only with previous");
    assert_refused(&[&valid, "address = \"10.0.1.5\""], "previous", "also the VIP of service s1");
    assert_refused(&[&valid, &format!("{gateway}\nport = 81")], "previous", "also the gateway of service s1");
}

#[test]
fn single_primary_implies_primary_only() {
    let roles = |lines: &str| {
        let service = service(&format!("{lines}\nhealth = {{ kind = \"tcp\" }}"));
        (service.single_primary, service.is_primary_only())
    };
    assert_eq!(roles("single_primary = true"), (true, true));
    assert_eq!(roles("single_primary = true\nprimary_only = true\nreplicas_only = false"), (true, true));
    assert_eq!(roles("single_primary = false\nprimary_only = true"), (false, true));
    assert_eq!(roles("single_primary = false"), (false, false));
}

#[test]
fn single_primary_warns_of_failing_open_and_of_a_check_without_roles() {
    for (all_down, kind, expected) in [
        ("refuse", "http", None),
        ("use", "http", Some("remove all_down")),
        ("refuse", "tcp", Some("cannot tell a primary")),
        ("refuse", "postgres", Some("cannot tell a primary")),
    ] {
        let lines =
            format!("single_primary = true\nall_down = \"{all_down}\"\nhealth = {{ kind = \"{kind}\" }}");
        let warnings = good(&file(&[&lines])).warnings;
        let found: Vec<String> = warnings
            .iter()
            .map(ToString::to_string)
            .filter(|warning| warning.contains("single_primary"))
            .collect();
        assert_eq!(found.len(), usize::from(expected.is_some()), "{lines}: {found:?}");
        assert!(found.iter().zip(expected).all(|(warning, words)| warning.contains(words)), "{found:?}");
    }
}

#[test]
fn single_primary_is_refused_where_it_cannot_work() {
    const CHECK: &str = "health = { kind = \"tcp\", port = 80 }";
    let own_check = format!("backend = [{{ address = \"10.0.2.21\", {CHECK} }}]");
    for (line, check, field, words) in [
        ("primary_only = false", CHECK, "primary_only", "remove this or single_primary"),
        ("replicas_only = true", CHECK, "replicas_only", "remove this or single_primary"),
        ("protocol = \"udp\"", CHECK, "single_primary", "only with protocol = \"tcp\""),
        ("backends = \"members\"", CHECK, "single_primary", "active = \"one\" instead"),
        ("primary_only = true", "", "single_primary", "add [service.health]"),
        (&own_check, "", "single_primary", "add [service.health]"),
    ] {
        assert_refused(&[&format!("single_primary = true\n{line}\n{check}")], field, words);
    }
}

#[test]
fn role_that_may_be_empty_needs_a_check_and_excludes_the_others() {
    assert_refused(&["may_be_empty = true"], "may_be_empty", "add [service.health]");
    for other in ["primary_only", "single_primary", "replicas_only"] {
        let lines = format!("may_be_empty = true\n{other} = true\nhealth = {{ kind = \"http\" }}");
        assert_refused(&[&lines], "may_be_empty", "one role");
    }
}

#[test]
fn members_must_agree_on_single_primary() {
    let digest = |line: &str| {
        let config = good(&file(&[&format!("{line}\nhealth = {{ kind = \"tcp\" }}")]));
        config.cluster_digests().backends
    };
    assert_ne!(digest("single_primary = false\nprimary_only = true"), digest("primary_only = true"));
    assert_eq!(digest("single_primary = true"), digest("primary_only = true"));
    assert_eq!(digest("single_primary = false"), digest(""));
}

#[test]
fn each_setting_on_which_members_must_agree_changes_the_digest() {
    let config = |lines: &str| {
        let backend = if lines.contains("backend") { "" } else { "backend = [{ address = \"10.0.2.21\" }]" };
        good(&file(&[&format!("{lines}\n{backend}")]))
    };
    let digests = |config: &Config| config.cluster_digests().backends;
    let mut seen = Vec::new();
    for lines in [
        "affinity = \"none\"",
        "port = \"all\"",
        "port = \"80-90\"",
        "port = \"80-91\"",
        NAT,
        "method = \"nat\"\ngateway = \"10.0.2.1\"",
        "affinity = \"client\"",
        "affinity = \"client\"\naffinity_prefix = 24",
        "allowed_sources = [\"10.0.0.0/8\"]",
        "allowed_sources = [\"10.0.0.0/9\"]",
        "previous = \"10.0.1.5\"",
        "previous = \"10.0.1.5\"\nprevious_method = \"ipip\"",
        "backend = [{ address = \"10.0.2.21\", spare = true }]",
        "eject_for = \"30s\"",
        "all_down = \"refuse\"",
        "health = { kind = \"tcp\", on_recovery = \"manual\" }",
    ] {
        let config = config(lines);
        assert!(!seen.contains(&digests(&config)), "{lines}");
        seen.push(digests(&config));
    }
    let other_port = config(&nat("", &["address = \"10.0.2.21\", port = 81"]));
    assert_ne!(digests(&other_port), digests(&config(NAT)));
    assert_ne!(digests(&config(&format!("{NAT}\ndirect_clients = [\"10.0.9.9\"]"))), digests(&config(NAT)));
    let sources = |list: &str| digests(&config(&format!("allowed_sources = [{list}]")));
    assert_eq!(sources("\"10.0.0.1\", \"10.0.0.2\""), sources("\"10.0.0.2/32\", \"10.0.0.1\""));
}

/// The values are those of the previous release, whose members compare them by gossip.
#[test]
fn digests_without_new_settings_are_those_of_the_last_release() {
    let digests = |text: &str| {
        let config = good(text);
        config.cluster_digests().backends
    };
    assert_eq!(digests(SMALL), 0x255f_98f8_1370_850b);
    // No release has had the role or a check's timeout in its digests.
    let role = "primary_only = true\nhealth = { kind = \"http\", timeout = \"5s\" }\n[[service.backend]]";
    let with_role = good(&SMALL.replace("[[service.backend]]", role)).services[0].as_in_previous_release();
    assert_eq!(crate::backends_digest(with_role.as_slice()), digests(SMALL));
    assert_eq!(
        digests(&SMALL.replace("192.0.2.1", "2001:db8::1").replace("ipip", "gue")),
        0x1abf_cafb_015e_9b3a
    );
}

#[test]
fn eject_for_needs_tcp_and_a_sensible_time() {
    assert_refused(&["eject_for = \"30s\"\nprotocol = \"udp\""], "eject_for", "UDP has no handshake");
    assert_refused(&["eject_for = \"1s\""], "eject_for", "5s");
}

#[test]
fn only_udp_can_be_stateless() {
    let stateless = service("protocol = \"udp\"\nstateless = true");
    assert!(stateless.is_stateless && !service("protocol = \"udp\"").is_stateless);
    assert!(!service("stateless = false").is_stateless);
    assert_refused(&["stateless = true"], "stateless", "applies only with protocol = \"udp\"");
}

#[test]
fn settings_that_spread_load_are_refused_where_they_cannot_work() {
    const LEAST: &str = "balance = \"least_connections\"";
    const CLIENT: &str = "affinity = \"client\"";
    const STATELESS: &str = "protocol = \"udp\"\nstateless = true";
    const RAMP: &str = "slow_start = \"30s\"";
    const TIMEOUT: &str = "affinity_timeout = \"3h\"";
    assert_eq!(service(&format!("{LEAST}\n{RAMP}")).balance, crate::Balance::LeastConnections);
    assert!(service(&format!("{CLIENT}\n{TIMEOUT}\n{RAMP}")).affinity_timeout.is_some());
    for (lines, field, words) in [
        (&[LEAST, "protocol = \"udp\""][..], "balance", "needs protocol"),
        (&[LEAST, CLIENT], "balance", "affinity"),
        (&[LEAST, "previous = \"10.0.1.5\""], "balance", "takeover"),
        (&[RAMP, STATELESS], "slow_start", "stateless"),
        (&[RAMP, CLIENT], "slow_start", "add affinity_timeout"),
        (&[TIMEOUT], "affinity_timeout", "applies only with affinity"),
        (&[TIMEOUT, CLIENT, STATELESS], "affinity_timeout", "stateless"),
    ] {
        assert_refused(&[&lines.join("\n")], field, words);
    }
}

const SNAT: &str = "method = \"snat\"\nsource = \"10.0.2.224/28\"\nbackend = [{ address = \"10.0.2.21\" }]";

#[test]
fn retries_need_source_nat_and_are_off_with_affinity() {
    for (lines, retries) in [
        ("", 2),
        ("retries = 0\n", 0),
        ("affinity = \"client\"\n", 0),
        ("affinity = \"client\"\nretries = 1\n", 1),
    ] {
        assert_eq!(service(&format!("{lines}{SNAT}")).retries_in_force(), retries, "{lines}");
    }
    assert_eq!(service(&format!("retries = 2\n{SNAT}")), service(SNAT));
}

#[test]
fn source_nat_services_may_share_their_prefix_and_their_backends() {
    let services = good(&file(&[SNAT, &format!("address = \"192.0.2.2\"\n{SNAT}")])).services;
    assert_eq!(
        services[1].backend_id(&services[1].backends[0]),
        BackendId::new([10, 0, 2, 21].into(), Method::Snat, 80)
    );
    assert_eq!(services[0].source_addresses().count(), 16);
    let capacity = services[0].describe_source_capacity().unwrap();
    assert!(capacity.ends_with("about 310000 open connections, or 51600 new ones per second"), "{capacity}");
    // The prefix keeps the open connections after a change of method.
    assert_eq!(service(&SNAT.replace("snat", "l2")).describe_source_capacity(), None);
}

#[test]
fn unusable_source_prefix_is_refused() {
    for (from, to, words) in [
        ("source = \"10.0.2.224/28\"", "", "10.0.2.224/28"),
        ("/28", "/27", "8 or 16 addresses"),
        ("/28", "", "8 or 16 addresses"),
        ("224/28", "230/28", "write \"10.0.2.224/28\""),
        ("10.0.2.224/28", "127.0.0.16/28", "cannot reply"),
        ("10.0.2.224/28", "2001:db8::/124", "address family"),
        ("10.0.2.224/28", "10.0.1.8/29", "a member's address"),
        ("10.0.2.224/28", "10.0.2.16/29", "10.0.2.21, which is a backend"),
        ("10.0.2.224/28", "192.0.2.0/29", "the VIP of service s0"),
        ("backend =", "protocol = \"udp\"\nbackend =", "needs TCP"),
        ("backend =", "protocol = \"udp\"\nbackend =", "docs/set-up/dns.md"),
        // The refusal depends on `source`, whatever the method.
        ("\"snat\"", "\"nat\"\nprotocol = \"udp\"", "remove source"),
        ("backend =", "previous = \"10.0.1.9\"\nbackend =", "previous"),
        ("\"snat\"", "\"nat\"\nprevious = \"10.0.1.9\"", "remove source"),
    ] {
        assert_refused(&[&SNAT.replace(from, to)], "source", words);
    }
    let udp = SNAT.replace("source = \"10.0.2.224/28\"", "protocol = \"udp\"");
    assert_refused(&[&udp], "method", "docs/set-up/dns.md");
    assert_refused(
        &[SNAT, &format!("port = 81\n{}", SNAT.replace("224/28", "232/29"))],
        "source",
        "overlaps",
    );
    for (lines, words) in [
        ("scoring = \"crc8-highest\"", "256 rows"),
        ("owner_site = \"entry\"\nsites = [\"default\"]", "where its connection entered"),
    ] {
        let errors =
            parse(&file(&[SNAT]).replace("[cluster]", &format!("[cluster]\n{lines}"))).expect_err(words);
        let explains = |message: &str| message.contains(words) && message.contains("remove source");
        assert!(errors.iter().any(|error| explains(&error.message)), "{errors:?}");
    }
}
