//! Behaviour that no line of the input mentions. The expected values are those in keepalived 2.2.7's `--dump-conf`.

use super::*;

const ONE: &str = "real_server 10.0.1.21 80";

#[test]
fn missing_protocol_is_udp_with_a_note() {
    let with = |line: &str| accepted(format!("virtual_server 192.0.2.1 53 {{\n{line}\n{ONE}\n}}"));
    with("").has("protocol = \"udp\"").notes(1, "there is no protocol");
    with("protocol TPC").has("protocol = \"udp\"").notes(1, "there is no protocol");
    with("protocol tcp").lacks("udp").is_silent_on("no protocol");
}

#[test]
fn granularity_and_port_0_imply_persistence() {
    let with = |lines: &str| accepted(server(&format!("{lines}\n{ONE}")));
    with("").lacks("affinity");
    with("persistence_timeout 0").lacks("affinity");
    for timeout in ["", "persistence_timeout 0"] {
        with(&format!("persistence_granularity 255.255.255.0\n{timeout}"))
            .has("affinity = \"client\"\naffinity_prefix = 24\naffinity_timeout = \"6m\"");
    }
    for mask in ["24", "255.0.255.0"] {
        with(&format!("persistence_granularity {mask}"))
            .has("affinity = \"client\"")
            .lacks("affinity_prefix")
            .notes(3, "not a netmask");
    }
    accepted(server(ONE).replace(" 80", " 0")).has("affinity = \"client\"\naffinity_timeout = \"6m\"");
    let ipv6 = server("persistence_granularity 64\nreal_server 2001:db8:1::21 80");
    accepted(ipv6.replace("192.0.2.1", "2001:db8::1")).has("affinity_prefix = 64");
    let group = "virtual_server_group g {\n192.0.2.1 80\n192.0.2.2\n}\n".to_owned();
    let imported = accepted(group + &server("real_server 10.0.1.21").replace("192.0.2.1 80", "group g"));
    assert_eq!(imported.toml.matches("affinity = \"client\"").count(), 2);
}

#[test]
fn missing_or_unknown_scheduler_counts_connections() {
    let with = |lines: &str| accepted(server(&format!("{lines}\n{ONE}\nreal_server 10.0.1.22 80")));
    with("").has("balance = \"least_connections\"").notes(1, "scheduler wlc becomes least connections");
    with("lb_algo loadbalance").notes(1, "scheduler wlc").notes(3, "expected a scheduler");
    with("lb_algo wrr").lacks("balance =");
}

#[test]
fn port_flag_counts_only_below_its_own_scheduler() {
    let with = |lines: &str| accepted(server(&format!("{lines}\n{ONE}")));
    with("lb_algo sh\nsh-port").lacks("affinity");
    with("flag-2\nlb_algo sh").lacks("affinity");
    with("sh-port\nlb_algo sh").has("affinity = \"client\"");
    with("lb_algo mh\nsh-port").has("affinity = \"client\"");
}

#[test]
fn real_servers_inherit_what_they_lack_or_have_invalid() {
    let imported = accepted(server(
        "real_server 10.0.1.21 80 {\nTCP_CHECK\n}\n\
         real_server 10.0.1.22 80 {\nweight 3\nweight -1\nretry 0\ndelay_loop 4\ninhibit_on_failure off\nlb_kind NAT\n\
         TCP_CHECK {\nconnect_timeout 0\nnb_get_retry 9\n}\n}\n\
         real_server 10.0.1.23 80 {\nweight 5x\n}\n\
         weight 7\nretry 4\ndelay_loop 9\nconnect_timeout 2\ndelay_before_retry 6\ninhibit_on_failure",
    ));
    let weights: Vec<u32> = imported.config.services[0].backends.iter().map(|one| one.weight).collect();
    assert_eq!(weights, [7, 3, 5]);
    let rest = "retry_interval = \"6s\"\ntimeout = \"2s\"\nrise = 1\nfall = 5\n";
    imported
        .has(&format!("interval = \"9s\"\n{rest}"))
        .has(&format!("interval = \"4s\"\n{rest}on_failure = \"reset\""))
        .notes(12, "a real_server takes lvs_method");
}

#[test]
fn each_checker_has_its_own_retries() {
    for (checker, timing) in [
        ("TCP_CHECK", "retry_interval = \"1s\"\ntimeout = \"5s\"\nrise = 1\nfall = 2"),
        ("SMTP_CHECK", "retry_interval = \"1s\"\ntimeout = \"5s\"\nrise = 1\nfall = 2"),
        ("HTTP_GET { url { path / } }", "retry_interval = \"3s\"\ntimeout = \"5s\"\nrise = 1\nfall = 2"),
        ("DNS_CHECK", "timeout = \"5s\"\nrise = 1\nfall = 4"),
        ("MISC_CHECK { misc_path /bin/true }", "timeout = \"1m\"\nrise = 1\nfall = 1"),
    ] {
        accepted(server(&format!("{ONE} {{\n{checker}\n}}"))).has(&format!("interval = \"1m\"\n{timing}"));
    }
}

#[test]
fn script_timeout_is_the_virtual_servers_delay_loop() {
    accepted(real_server("MISC_CHECK {\nmisc_path /bin/true\ndelay_loop 20\nmisc_timeout 0\n}"))
        .has("interval = \"20s\"\ntimeout = \"5s\"");
}

#[test]
fn failed_backend_loses_its_connections_unless_inhibited() {
    accepted(real_server("TCP_CHECK")).has("on_failure = \"reset\"").notes(5, "connections reset");
    accepted(real_server("TCP_CHECK\ninhibit_on_failure")).lacks("on_failure").is_silent_on("reset");
    let udp = |lines: &str| accepted(real_server(lines).replace("protocol TCP", "protocol UDP"));
    udp("DNS_CHECK").lacks("on_failure").is_silent_on("UDP flows leave");
    udp("DNS_CHECK\ninhibit_on_failure").notes(5, "UDP flows leave");
}

#[test]
fn service_refuses_while_all_checks_fail() {
    for lines in ["TCP_CHECK", "TCP_CHECK\ninhibit_on_failure"] {
        accepted(real_server(lines)).has("all_down = \"refuse\"");
    }
    // Without a check, the setting would only cause a warning.
    accepted(real_server("")).lacks("all_down");
    accepted(real_server("TCP_CHECK").replace(" 80 ", " 0 ")).lacks("all_down");
}

#[test]
fn quorum_matters_only_with_a_sorry_server() {
    let with = |lines: &str| accepted(server(&format!("{lines}\n{ONE}")));
    with("quorum 2").notes(3, "harmless: quorum");
    with("quorum 1\nsorry_server 10.0.1.99 80").notes(3, "harmless: quorum");
    assert_left_out(&server(&format!("quorum 2\nsorry_server 10.0.1.99 80\n{ONE}")), "quorum");
}

#[test]
fn sorry_server_keeps_its_connections_only_beside_several_real_servers() {
    let with = |lines: &str| accepted(server(&format!("sorry_server 10.0.1.99 80\n{ONE}\n{lines}")));
    with("").notes(1, "resets the connections of the others").is_silent_on("keeps its connections");
    with("real_server 10.0.1.22 80").notes(3, "keeps its connections").is_silent_on("resets");
}

#[test]
fn server_name_without_enable_sni_is_noted() {
    let with = |line: &str| accepted(real_server(&format!("SSL_GET {{\n{line}\nurl {{ path / }}\n}}")));
    with("virtualhost example.org").notes(5, "TLS server name");
    with("virtualhost example.org\nenable_sni").is_silent_on("TLS server name");
    with("").is_silent_on("TLS server name");
}
