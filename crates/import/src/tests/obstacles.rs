//! A virtual server or an address of keepalived's is left out, unless everything that chooses its servers is converted.

use super::*;

/// A virtual server with these lines, and two real servers that each have `checks`.
fn pool(lines: &str, checks: &str) -> String {
    let real = |host, weight| format!("real_server 10.0.1.{host} 80 {{\nweight {weight}\n{checks}\n}}");
    server(&format!("{lines}\n{}\n{}", real(21, 2), real(22, 1))).replace(';', "\n")
}

/// An instance with two addresses and these lines, beside an instance that can be imported.
fn floating(blocks: &str, lines: &str) -> String {
    format!(
        "{blocks};vrrp_instance a {{;virtual_ipaddress {{;10.0.1.100;10.0.1.101;}};{lines};}};\
         vrrp_instance b {{;virtual_ipaddress {{;10.0.1.102;}};}};"
    )
    .replace(';', "\n")
}

#[test]
fn check_that_may_tell_a_role_is_never_weakened() {
    for (checks, reason) in [
        ("MISC_CHECK {;misc_path \"/bin/is-primary --password=hunter2\";}", "password"),
        ("MISC_CHECK {;misc_path \"/bin/is-primary 'a\";};TCP_CHECK", "unclosed quote"),
        ("MISC_CHECK {;misc_path /bin/a;};MISC_CHECK {;misc_path /bin/b;}", "only one check"),
        ("MISC_CHECK {;misc_path /bin/a;};HTTP_GET {;url {;path /primary;};}", "only one check"),
        ("HTTP_GET {;url {;path /up;};};TCP_CHECK {;connect_port 9200;}", "only one check"),
        ("HTTP_GET {;url {;path /primary?token=hunter2;};}", "password"),
        ("HTTP_GET {;url {;path /up;};url {;path /primary;};}", "only one URL"),
        ("HTTP_GET {;connect_port 8008;url {;path /health;};url {;path /;};}", "only one URL"),
        (
            "HTTP_GET {;url {;path /up;};url {;path /role;digest 9b3a0c85a887a256d6939da88aabd8cd;};}",
            "only one URL",
        ),
        ("HTTP_GET {;url {;path /;regex master|primary;};}", "plain text"),
        ("HTTP_GET {;url {;path /;regex replica;regex_no_match;};}", "plain text"),
        ("HTTP_GET {;url {;path /;regex master;regex_options caseless;};}", "plain text"),
        ("HTTP_GET {;url {;path /;regex master;regex_max_offset 9;};}", "the whole body"),
        ("HTTP_GET {;url {;path \"/primary HTTP/1.1\";};}", "is invalid"),
        ("UDP_CHECK {;require_reply 01;min_reply_length 256;}", "max_reply_length"),
        ("TCP_CHECK {;connect_ip 10.9.9.9;}", "another address"),
        ("TCP_CHECK {;connect_ip 127.0.0.1;}", "another address"),
        ("TCP_CHECK;FILE_CHECK {;track_file role;}", "FILE_CHECK"),
        ("track_file role", "a file chooses"),
        ("MYSQL_CHECK {;}", "MYSQL_CHECK"),
        ("include check.conf", "missing file"),
    ] {
        assert_left_out(&pool("", checks), reason);
    }
}

#[test]
fn check_that_only_shows_life_gives_way_to_the_one_that_may_tell_a_role() {
    for (checks, kept) in [
        ("TCP_CHECK;PING_CHECK;BFD_CHECK {;name b;};HTTP_GET {;url {;path /role;};}", "path = \"/role\""),
        ("HTTP_GET {;url {;path /;};};TCP_CHECK {;connect_port 9200;}", "port = 9200"),
        ("HTTP_GET {;connect_port 81;url {;path /role;};};TCP_CHECK {;connect_port 81;}", "path = \"/role\""),
        ("HTTP_GET {;url {;path /;status_code 200;};url {;path /role;};}", "path = \"/role\""),
        ("SMTP_CHECK {;connect_ip 10.9.9.9;}", "expect = \"220 \""),
    ] {
        accepted(pool("", checks)).has(kept);
    }
    accepted(pool("", "PING_CHECK")).lacks("kind");
    let pages =
        "HTTP_GET {\nurl {\npath /a\n}\nurl {\npath /b\ndigest 9b3a0c85a887a256d6939da88aabd8cd\n}\n}";
    accepted(real_server(pages)).has("path = \"/a\"").notes(9, "only one URL");
}

#[test]
fn order_of_the_servers_is_converted_whole_or_not_at_all() {
    for (lines, checks, reason) in [
        ("lb_algo fo", "PING_CHECK", "PING_CHECK"),
        ("sorry_server 10.0.1.99 80", "BFD_CHECK", "BFD_CHECK"),
        ("lb_algo fo", "MISC_CHECK {;misc_path /bin/a;misc_dynamic;}", "weights choose"),
        ("lb_algo fo;real_server db 80 {;weight 9;}", "", "take the place"),
        ("lb_algo fo;real_server 192.0.2.1 80 {;weight 9;}", "", "take the place"),
        ("lb_algo dh", "", "one server"),
        ("lb_algo lblc", "", "one server"),
        ("lb_algo ovf", "", "one server after another"),
        ("persistence_granularity 0.0.0.0", "", "all clients on one server"),
        ("quorum 2;sorry_server 10.0.1.99 80", "", "quorum"),
        ("whtlst_group_name office", "", "restricts the clients"),
    ] {
        assert_left_out(&pool(lines, checks), reason);
    }
    assert_left_out(
        &server("real_server 192.0.2.1 80\nsorry_server 10.0.1.99 80"),
        "none of its real servers",
    );
    assert_left_out(
        "-A -t 192.0.2.1:80 -s fo\n-a -t 192.0.2.1:80 -r db -w 9\n-a -t 192.0.2.1:80 -r 10.0.1.21",
        "the place",
    );
    assert_left_out(&format!("net_namespace inside\n{}", pool("", "")), "that network");
    // Negative controls: there is no choice, or the last server is the one that is missing.
    accepted(server("lb_algo dh\nreal_server 10.0.1.21 80"));
    accepted(pool("lb_algo fo;sorry_server 127.0.0.1 80", ""));
    accepted(server("quorum 2\nsorry_server 10.0.1.99 80\nreal_server 10.0.1.21 80 {\nweight 100\n}"));
}

#[test]
fn service_for_all_ports_does_not_take_a_port_that_is_left_out() {
    let all = server("real_server 10.0.1.21").replace(" 80 ", " 0 ");
    assert_left_out(&(pool("", "FILE_CHECK") + &all), "would get the clients of port 80");
    assert_eq!(accepted(pool("", "") + &all).names().len(), 2);
    assert_eq!(accepted(pool("protocol UDP", "FILE_CHECK") + &all).names(), ["tcp-192.0.2.1-all"]);
}

#[test]
fn check_of_a_role_is_recognised() {
    let patroni = "HTTP_GET {;connect_port 8008;url {;path /primary;};}";
    accepted(pool("", patroni)).has("primary_only = true");
    accepted(pool("", &patroni.replace("/primary", "/"))).has("primary_only = true");
    accepted(pool("", &patroni.replace("/primary", "/")).replace(" 80 ", " 8008 ")).lacks("primary_only");
    accepted(pool("", patroni).replacen("/primary", "/health", 1)).lacks("primary_only");
    accepted(pool("", patroni).replacen("/primary", "/leader", 1)).has("primary_only = true");
    let script = "MISC_CHECK {;misc_path \"/usr/bin/curl -sf http://10.0.1.21:8008/leader\";}";
    accepted(pool("", script)).has("primary_only = true");
    accepted(pool("", &script.replace("/leader", "/health"))).lacks("primary_only");
}

#[test]
fn floating_address_with_a_check_of_the_primary_gets_the_role() {
    let script = "vrrp_script s {;script \"/usr/bin/curl -sf http://127.0.0.1:8008/primary\";}";
    let server = "virtual_server 10.0.1.101 5432 {;protocol TCP;real_server 127.0.0.1 5432 {;\
                  HTTP_GET {;connect_port 8008;url {;path /primary;};};};}";
    for (blocks, lines) in [(script, "track_script { s }"), (server, "")] {
        accepted(floating(blocks, lines)).has("primary_only = true");
        accepted(floating(&blocks.replace("/primary", "/health"), lines)).lacks("primary_only");
    }
}

#[test]
fn addresses_are_left_out_unless_everything_that_chooses_their_machine_is_converted() {
    let secret = "vrrp_script s {;script \"/bin/check --password=hunter2\";}";
    let users = "vrrp_script s {;script /bin/a;};vrrp_script t {;script /bin/b;user nobody;}";
    let pair = |check: &str| {
        format!("virtual_server 10.0.1.101 3306 {{;protocol TCP;real_server 127.0.0.1 3306 {{;{check};}};}}")
    };
    for (blocks, lines, reason) in [
        (secret, "track_script { s }", "password"),
        (secret, "track_script { s weight 20 }", "password"),
        (users, "track_script {;s;t;}", "the same user"),
        ("include scripts.conf", "track_script { s }", "file that is missing"),
        ("", "track_file { role }", "track_file"),
        ("", "track_bfd { b }", "track_bfd"),
        ("vrrp_sync_group g {;group {;a;};track_file { role };}", "", "track_file"),
        ("", "notify_master \"/bin/promote --password=hunter2\"", "password"),
        ("", "no_accept", "drops all packets"),
        ("", "strict_mode", "drops all packets"),
        ("", "vrf inside", "that network"),
        (&pair("FILE_CHECK"), "", "FILE_CHECK"),
        (&pair("PING_CHECK"), "", "PING_CHECK"),
        (&pair("HTTP_GET {;url {;path \"/ HTTP/1.1\";};}"), "", "its virtual server"),
    ] {
        let imported = accepted(floating(blocks, lines));
        assert_eq!(
            imported.lacks("hunter2").names(),
            ["tcp-10.0.1.102-all", "udp-10.0.1.102-all"],
            "{blocks} {lines}"
        );
        let is_reason = |note: &Note| {
            note.message.starts_with("left out: address 10.0.1.100") && note.message.contains(reason)
        };
        assert!(imported.notes.iter().any(is_reason), "{reason}: {:#?}", imported.notes);
    }
    assert_eq!(accepted(floating(secret, "")).names().len(), 6);
}
