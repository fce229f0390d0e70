//! Tests the advice for plausible mistakes. Each row edits the minimal file.

use super::{single_error, warnings_for};
use crate::fixtures::{SMALL, good, parse};

const BACKEND: &str = "[[service.backend]]";
const LAST_LINE: &str = "address = \"10.0.2.21\"";

#[track_caller]
fn assert_advice(from: &str, to: &str, words: &str) {
    let reported = single_error(from, to);
    assert!(reported.contains(words), "{to}: {reported}");
}

#[track_caller]
fn assert_warning(from: &str, to: &str, words: &str) {
    let reported = warnings_for(from, to);
    assert!(reported.len() == 1 && reported[0].contains(words), "{to}: {reported:?}");
}

/// Returns the replacement for [`BACKEND`] that adds a health check.
fn health(kind: &str, lines: &str) -> String {
    format!("[service.health]\nkind = \"{kind}\"\n{lines}\n{BACKEND}")
}

fn admin(line: &str) -> String {
    format!("[admin]\n{line}\n[forwarder]")
}

#[test]
fn url_is_taken_apart() {
    let url = "host = \"https://example.org/up\"";
    assert_warning(BACKEND, &health("http", url), "write \"example.org\", and path = \"/up\"");
    assert_advice(
        BACKEND,
        &health("https", &format!("port = 443\n{url}")),
        "write \"example.org\", and path",
    );
    assert_warning(BACKEND, &health("http", "host = \"[2001:db8::1]:80/\""), "write \"[2001:db8::1]:80\".");
    assert_advice(
        BACKEND,
        &health("http", "path = \"http://a.org/up\""),
        "write \"/up\", and host = \"a.org\"",
    );
    assert_advice(BACKEND, &health("http", "path = \"up\""), "write \"/up\"");
    assert_advice("10.0.2.21", "http://10.0.2.21/", "write \"10.0.2.21\" (not a URL)");
    assert_advice("192.0.2.1", "https://[2001:db8::1]", "write \"2001:db8::1\"");
    assert_advice("[forwarder]", &admin("listen = \"http://localhost:80/\""), "write \"127.0.0.1:80\"");
    assert_advice("id = 1", "id = 1\nseeds = [\"http://10.0.1.12:8946\"]", "write \"10.0.1.12:8946\"");
    let plain = "host = \"example.org:8080\"\npath = \"/up?from=http://a\"";
    assert_eq!(warnings_for(BACKEND, &health("http", plain)), [""; 0]);
}

#[test]
fn check_that_cannot_pass_is_a_warning() {
    assert_warning(
        BACKEND,
        &health("http", "expect_status = 199"),
        "expect_status: 199 is an interim status",
    );
    assert_warning(BACKEND, &health("http", "path = \"/up#top\""), "remove it");
    assert_warning(BACKEND, &health("http", "port = 443"), "write \"https\"");
    assert_warning(BACKEND, &health("https", ""), "write \"http\"");
    for (kind, lines) in [("http", "expect_status = 200"), ("https", "port = 443"), ("tcp", "port = 443")] {
        assert_eq!(warnings_for(BACKEND, &health(kind, lines)), [""; 0]);
    }
}

#[test]
fn stray_space_is_named() {
    for (from, to) in [
        (BACKEND, &*health("http", "path = \"/up \"")),
        (BACKEND, &health("http", "host = \" example.org\"")),
        ("\"web\"", "\"web \""),
        ("ipip", "ipip "),
        ("eth0", "eth0 "),
        ("cluster.key", "cluster.key "),
        ("eeff", "eeff "),
        ("id = 1", "id = 1\nseeds = [\" 10.0.1.12\"]"),
    ] {
        assert_advice(from, to, "a leading or trailing space");
    }
    assert_advice(BACKEND, &health("http", "path = \"/a b\""), "write \"/a%20b\"");
    assert_warning("[forwarder]", &admin("socket = \"/run/a \""), "write \"/run/a\"");
    assert_warning("[forwarder]", "[forwarder]\npin_dir = \"/sys/fs/bpf/a \"", "trailing space");
}

#[test]
fn several_values_in_one_are_split() {
    for (seeds, words) in [
        ("\"10.0.1.11, 10.0.1.12\"", "write [\"10.0.1.11\", \"10.0.1.12\"]"),
        ("\"fd00::1 fd00::2\"", "write [\"fd00::1\", \"fd00::2\"]"),
        ("\"10.0.1.12\"", "write [\"10.0.1.12\"]"),
        ("[\"10.0.1.11;10.0.1.12\"]", "write \"10.0.1.11\", \"10.0.1.12\""),
    ] {
        assert_advice("id = 1", &format!("id = 1\nseeds = {seeds}"), words);
    }
    assert_advice("[\"eth0\"]", "\"eth0,eth1\"", "write [\"eth0\", \"eth1\"]");
    assert_advice("eth0", "eth0, eth1", "write \"eth0\", \"eth1\"");
    for ports in ["[80, 443]", "\"80,443\""] {
        assert_advice("port = 80", &format!("port = {ports}"), "write a [[service]] for each");
    }
    assert_advice("192.0.2.1", "192.0.2.1, 2001:db8::1", "write a [[service]] for each");
    assert_advice("192.0.2.1", "192,1,2,1", "with dots");
    assert_advice("10.0.2.21", "10.0.2.21 10.0.2.22", "write a [[service.backend]] for each");
}

#[test]
fn backend_port_is_explained_by_dsr() {
    assert_advice(LAST_LINE, &format!("{LAST_LINE}\nport = 8443"), "(DSR)");
    assert_advice(LAST_LINE, &format!("{LAST_LINE}\ntargetPort = 8443"), "method = \"nat\"");
    for address in ["10.0.2.21:8443", "[2001:db8::21]:8443", "10.0.2.21 8443"] {
        assert_advice("10.0.2.21", address, "(without the port); with direct server return (DSR)");
    }
    assert!(!single_error("10.0.2.21", "10.0.2.21/24").contains("DSR"));
}

#[test]
fn terms_of_keepalived_and_ipvs_are_translated() {
    for (from, to, words) in [
        ("ipip", "DR", "write \"l2\"."),
        ("ipip", "gatewaying", "write \"l2\"."),
        ("ipip", "NAT", "write \"nat\""),
        ("ipip", "masq", "write \"nat\"."),
        ("ipip", "FULLNAT", "write \"snat\"."),
        ("port = 80", "port = 80\npersistence_timeout = 50", "\"client\" and affinity_timeout"),
        ("port = 80", "port = 80\nbalance = \"leastconn\"", "least_connections"),
        ("port = 80", "port = 80\naffinity = \"ClientIP\"", "write \"client\"."),
        ("port = 80", "port = 80\npersistence_granularity = 24", "write affinity_prefix"),
        ("ipip", "TUN", "write \"ipip\"."),
        (BACKEND, &*health("HTTP_GET", ""), "write \"http\"."),
        (BACKEND, &health("SSL_GET", ""), "write \"https\"."),
        (BACKEND, &health("tcp", "delay_loop = 6"), "write interval"),
        (BACKEND, &health("tcp", "on_marked_down = 1"), "write on_failure"),
        (BACKEND, &health("tcp", "password = \"x\""), "no check logs in"),
        (BACKEND, &health("pgsql", ""), "write \"postgres\""),
        ("port = 80", "port = 80\nredispatch = true", "retries"),
        ("port = 80", "port = 80\nlb_algo = \"wrr\"", "consistent hash"),
        ("id = 1", "id = 1\nvirtual_router_id = 1", "answer_arp"),
        ("id = 1", "id = 1\nadvert_int = 1", "takeover_delay"),
        ("id = 1", "id = 1\npriority = 100", "backends = \"members\""),
    ] {
        assert_advice(from, to, words);
    }
    // A term is translated only for the field that has its counterpart.
    assert!(!single_error("port = 80", "port = 80\nprotocol = \"DR\"").contains("l2"));
    for (text, words) in [
        ("virtual_server 192.0.2.1 80 {\n}", "keepalived"),
        ("-A -t 192.0.2.1:80", "ipvsadm"),
        ("global\n  maxconn 100", "phalanx import"),
    ] {
        let errors = parse(text).unwrap_err();
        assert!(errors[0].message.contains(words), "{errors:?}");
    }
}

#[test]
fn wrong_brackets_are_corrected() {
    let two = |first: &str, second: &str| {
        let text = SMALL.replace(BACKEND, &format!("{first}\naddress = \"10.0.2.22\"\n{second}"));
        let errors = parse(&text).unwrap_err();
        errors.iter().map(|error| error.message.clone()).collect::<Vec<_>>().join("\n")
    };
    let single = "[service.backend]";
    for (reported, words) in [
        (two(single, single), "write [[service.backend]] for each"),
        (two(BACKEND, single), "write [[service.backend]] for each"),
        (two(single, BACKEND), "write [[service.backend]] on line 15 too"),
    ] {
        assert!(
            reported.contains(words) && reported.lines().all(|line| line.contains("double brackets")),
            "{reported}"
        );
    }
    assert_advice(BACKEND, single, "write [[service.backend]]");
    assert_advice("[[service]]", "[service]", "write [[service]]");
    assert_advice("[cluster]", "[[cluster]]", "cannot be repeated: write [cluster]");
}

#[test]
fn lines_left_under_a_commented_out_header_are_reported() {
    let append = |lines: &str| format!("{LAST_LINE}\n{lines}");
    let backend = "[[service.backend]]\naddress = \"10.0.2.22\"";
    for (lines, words) in [
        (
            &*format!("#[[service]]\n#name = \"b\"\n\n{backend}"),
            "the [[service]] on line 17 is commented out",
        ),
        (
            &format!("# [[service]] # old\n# [service.health]\n{backend}"),
            "line 19 is part of the service above",
        ),
        ("#[[service]]\n[service.health]\nkind = \"tcp\"", ":18: service.health: the [[service]] on line 17"),
        ("#[[service.backend]]\n#address = \"10.0.2.22\"\nweight = 5", ":19: service.backend.weight"),
    ] {
        assert_warning(LAST_LINE, &append(lines), words);
    }
    let duplicate = append("#[[service.backend]]\naddress = \"10.0.2.22\"");
    assert_advice(LAST_LINE, &duplicate, "the [[service.backend]] on line 17 is commented out");
    let service = SMALL[SMALL.find("[[service]]").unwrap()..].replace("web", "b").replace("80", "81");
    for harmless in [
        format!("#[[service.backend]]\n#address = \"10.0.2.23\"\n{backend}"),
        format!("#[[service]]\n#name = \"old\"\n{service}"),
        format!("# [[service]] is followed by its backends\n{backend}"),
        "#[service.health]\n#kind = \"tcp\"\nweight = 5".to_owned(),
    ] {
        assert_eq!(warnings_for(LAST_LINE, &append(&harmless)), [""; 0], "{harmless}");
    }
}

#[test]
fn allowed_hosts_are_plain_names() {
    let text = SMALL.replace("[forwarder]", &admin("allowed_hosts = [\"lb1.example.org.\", \"lb_1\"]"));
    assert_eq!(good(&text).admin.allowed_hosts, ["lb1.example.org.", "lb_1"]);
    for (host, words) in [
        ("https://lb1.example.org/", "write \"lb1.example.org\""),
        ("lb1:7980", "write \"lb1\""),
        ("lb1, lb2", "write \"lb1\", \"lb2\""),
        ("*.example.org", "wildcards are not supported"),
        ("", "expected a host name"),
    ] {
        assert_advice("[forwarder]", &admin(&format!("allowed_hosts = [\"{host}\"]")), words);
    }
}

#[test]
fn allowed_vips_are_prefixes_and_an_empty_list_is_not_the_default() {
    let allowed = |line: &str| good(&SMALL.replace("[forwarder]", &admin(line))).admin.allowed_vips;
    assert_eq!((allowed(""), allowed("allowed_vips = []")), (None, Some(Vec::new())));
    assert_eq!(allowed("allowed_vips = [\"10.0.1.100\"]"), Some(vec!["10.0.1.100/32".parse().unwrap()]));
    assert_advice("[forwarder]", &admin("allowed_vips = [\"10.0.1.100/24\"]"), "write \"10.0.1.0/24\"");
}

#[test]
fn arp_rate_limit_leaves_room_for_announcements() {
    let line = |limit: u32| format!("id = 1\narp_rate_limit = {limit}");
    for limit in [0, 8] {
        assert_eq!(good(&SMALL.replace("id = 1", &line(limit))).member.arp_rate_limit, Some(limit));
    }
    assert_advice("id = 1", &line(7), "0 for no limit");
}
