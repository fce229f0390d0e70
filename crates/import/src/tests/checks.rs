//! keepalived's checkers.

use super::*;

#[test]
fn http_checks_keep_their_expectations() {
    accepted(NAT)
        .has(
            "kind = \"https\"\npath = \"/health\"\nhost = \"www.example.org\"\nexpect_status = [204, \"300-302\"]\n\
             expect_body = \"all is well.\"\ninterval = \"2s 500ms\"\nretry_interval = \"3s\"\ntimeout = \"5s\"\nrise = 1\nfall = 5",
        )
        .has("expect_status = \"200-299\"\nexpect_md5 = \"9b3a0c85a887a256d6939da88aabd8cd\"\nport = 8080")
        // The sorry server has no check, so it must not inherit one.
        .lacks("[service.health]")
        .notes(25, "only one URL")
        .notes(32, "only one check");
}

#[test]
fn only_plain_text_expressions_are_kept() {
    let with =
        |regex: &str| accepted(real_server(&format!("HTTP_GET {{ url {{\nregex {regex}\npath /\n}} }}")));
    with(r#""one\\.two\x21""#).has("expect_body = \"one.two!\"").is_silent_on("a dot");
    with(r#""one\.two""#).has("expect_body = \"one.two\"").notes(6, "a dot");
    for regex in ["a{2,}", r#""a\|b""#] {
        assert_left_out(
            &real_server(&format!("HTTP_GET {{ url {{\nregex {regex}\npath /\n}} }}")),
            "plain text",
        );
    }
    with("two words").lacks("expect_body").notes(6, "keepalived ignores it too");
}

#[test]
fn destination_follows_connect_ip_and_port() {
    let with = |lines: &str| accepted(real_server(&format!("TCP_CHECK {{\n{lines}\n}}")));
    with("connect_port 81").has("target = \"backend\"\nport = 81");
    with("connect_ip 192.0.2.1").lacks("target");
    accepted(real_server("SMTP_CHECK {\nconnect_ip 10.9.9.9\n}")).notes(5, "instead of 10.9.9.9");
    accepted(real_server("SMTP_CHECK {\nhost {\nconnect_port 25\n}\nhelo_name lb\n}"))
        .has("kind = \"tcp\"\nexpect = \"220 \"\ntarget = \"backend\"\nport = 25")
        .notes(9, "helo_name");
    accepted(server("protocol UDP\nreal_server 10.0.1.21 80 {\nTCP_CHECK\n}"))
        .has("port = 80\ninterval = \"1m\"");
    let all_ports = real_server("TCP_CHECK").replace(" 80 ", " 0 ");
    accepted(all_ports).lacks("kind").notes(5, "left out: the health check");
}

#[test]
fn timers_are_inherited_and_limited() {
    accepted(real_server(
        "retry 1000\nconnect_timeout 2\nTCP_CHECK {\ndelay_loop 3600\ndelay_before_retry 0\n}",
    ))
    .has("interval = \"10m\"\nretry_interval = \"100ms\"\ntimeout = \"2s\"\nrise = 1\nfall = 100")
    .notes(3, "harmless: delay_loop")
    .notes(5, "100 failures")
    .notes(8, "10m, the limit")
    .notes(9, "100ms, the limit");
}

#[test]
fn dns_check_keeps_its_query() {
    accepted(real_server("DNS_CHECK {\ntype mx\nname example.org\n}"))
        .has("kind = \"dns\"\nquery_name = \"example.org\"\nquery_type = \"MX\"")
        .has("fall = 4");
}

#[test]
fn udp_check_keeps_its_request_and_reply() {
    let with = |lines: &str| accepted(real_server(&format!("UDP_CHECK {{\n{lines}\n}}")));
    // The service is TCP, so the port has no default.
    with("")
        .has("kind = \"udp\"\nsend = \"health check\"\ntarget = \"backend\"\nport = 80")
        .notes(5, "filler")
        .notes(5, "silence");
    with("payload E3 0 102\nrequire_reply\nmax_reply_length 9")
        .has("send_hex = \"e3 00 10 02\"\nexpect_reply = true\ntarget = \"backend\"")
        .notes(8, "keepalived ignores it too")
        .is_silent_on("silence");
    with("payload 00\nrequire_reply X4 0x1f\nmin_reply_length 3")
        .has("expect_hex = \"x4 0x 1f\"\nexpect_length = \"3-255\"")
        .is_silent_on("shorter");
    with("require_reply 0102\nmax_reply_length 600").has("expect_length = \"0-600\"").notes(6, "shorter");
    with("payload 0x10\nrequire_reply zz")
        .has("expect_reply = true")
        .notes(6, "left out: payload")
        .notes(7, "any reply");
    with(&format!("payload {}", "00".repeat(1025))).lacks("kind").notes(5, "left out: the health check");
}

#[test]
fn url_without_a_path_is_no_check() {
    for checker in ["HTTP_GET {\npath /\n}", "HTTP_GET {\nurl {\nstatus_code 200\n}\n}"] {
        accepted(real_server(checker)).lacks("kind").notes(5, "keepalived ignores it too");
        accepted(real_server(&format!("{checker}\nTCP_CHECK"))).has("kind = \"tcp\"");
    }
}

#[test]
fn checkers_without_a_counterpart_are_noted() {
    for checker in ["PING_CHECK", "BFD_CHECK"] {
        accepted(real_server(&format!("{checker} {{\n}}")))
            .lacks("kind")
            .notes(5, &format!("left out: {checker}"));
    }
}

#[test]
fn path_with_special_characters_is_encoded() {
    let with = |path: &str| accepted(real_server(&format!("HTTP_GET {{ url {{\npath \"{path}\"\n}} }}")));
    for (path, encoded) in
        [("/health check?a=1#x", "/health%20check?a=1#x"), ("/é%41", "/%C3%A9%41"), (" /health ", "/health")]
    {
        with(path).has(&format!("path = \"{encoded}\"")).notes(6, "percent-encoded");
    }
    with("/a%20b").has("path = \"/a%20b\"").is_silent_on("percent-encoded");
}
