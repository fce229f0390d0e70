//! keepalived's checkers.

use super::*;

#[test]
fn http_checks_keep_their_expectations() {
    accepted(NAT)
        .has(
            "kind = \"https\"\npath = \"/health\"\nhost = \"www.example.org\"\nexpect_status = [204, \"300-302\"]\n\
             expect_body = \"all is well.\"\ninterval = \"2s 500ms\"\ntimeout = \"5s\"\nrise = 1\nfall = 5",
        )
        .has("expect_status = \"200-299\"\nexpect_md5 = \"9b3a0c85a887a256d6939da88aabd8cd\"\nport = 8080")
        // The sorry server has no check, so it must not inherit one.
        .lacks("[service.health]")
        .notes(25, "only the first URL")
        .notes(32, "only one check");
}

#[test]
fn only_plain_text_expressions_are_kept() {
    for regex in
        ["regex ok|ready", "regex a{2,}", "regex down\nregex_no_match", "regex ok\nregex_options caseless"]
    {
        accepted(real_server(&format!("HTTP_GET {{ url {{\n{regex}\n}} }}")))
            .lacks("expect_body")
            .notes(6, "plain text");
    }
}

#[test]
fn destination_follows_connect_ip_and_port() {
    let with = |lines: &str| accepted(real_server(&format!("TCP_CHECK {{\n{lines}\n}}")));
    with("connect_port 81").has("target = \"backend\"\nport = 81");
    with("connect_ip 192.0.2.1").lacks("target");
    with("connect_ip 10.9.9.9").has("target = \"backend\"").notes(5, "instead of 10.9.9.9");
    accepted(real_server("SMTP_CHECK {\nhost {\nconnect_port 25\n}\nhelo_name lb\n}"))
        .has("kind = \"tcp\"\ntarget = \"backend\"\nport = 25")
        .notes(9, "helo_name");
    accepted(server("protocol UDP\nreal_server 10.0.1.21 80 {\nTCP_CHECK\n}"))
        .has("port = 80\ninterval = \"1m\"");
    let all_ports = real_server("TCP_CHECK").replace(" 80 ", " 0 ");
    accepted(all_ports).lacks("kind").notes(5, "left out: the health check");
}

#[test]
fn timers_are_inherited_and_limited() {
    accepted(real_server(
        "retry 1000\nconnect_timeout 2\nTCP_CHECK {\ndelay_loop 3600\ndelay_before_retry 1\n}",
    ))
    .has("interval = \"10m\"\ntimeout = \"2s\"\nrise = 1\nfall = 100")
    .notes(3, "left out: delay_loop")
    .notes(5, "100 failures")
    .notes(8, "10m, the limit")
    .notes(9, "left out: delay_before_retry");
}

#[test]
fn dns_check_keeps_its_query() {
    accepted(real_server("DNS_CHECK {\ntype mx\nname example.org\n}"))
        .has("kind = \"dns\"\nquery_name = \"example.org\"\nquery_type = \"MX\"")
        .has("fall = 4");
}

#[test]
fn scripts_keep_their_arguments() {
    let with = |lines: &str| accepted(real_server(&format!("MISC_CHECK {{\n{lines}\n}}")));
    with("misc_path \"/bin/check -p 80 'two words'\"\nmisc_timeout 4").has(
        "command = [\"/bin/check\", \"-p\", \"80\", \"two words\"]\ninterval = \"5s\"\ntimeout = \"4s\"",
    );
    with("misc_path exit 0").has("command = [\"/bin/sh\", \"-c\", \"exit 0\"]");
    with("misc_path \"/bin/a | /bin/b\"").has("command = [\"/bin/sh\", \"-c\", \"/bin/a | /bin/b\"]");
}

#[test]
fn dynamic_script_fails_only_with_status_1() {
    for (status, passes) in [(0, true), (1, false), (10, true)] {
        let lines = format!("MISC_CHECK {{\nmisc_path \"/bin/sh -c 'exit {status}'\"\nmisc_dynamic\n}}");
        let health = accepted(real_server(&lines)).config.services[0].health.clone().unwrap();
        let phalanx_config::HealthKind::Script { command } = health.kind else { panic!("{health:?}") };
        let result = std::process::Command::new(&command[0]).args(&command[1..]).status().unwrap();
        assert_eq!(result.success(), passes, "{status}");
    }
}

#[test]
fn checkers_without_a_counterpart_are_noted() {
    for checker in ["UDP_CHECK", "PING_CHECK", "BFD_CHECK", "FILE_CHECK"] {
        accepted(real_server(&format!("{checker} {{\n}}")))
            .lacks("kind")
            .notes(5, &format!("left out: {checker}"));
    }
}
