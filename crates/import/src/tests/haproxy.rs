//! Tests the import of HAProxy's files.

use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;

use proptest::prelude::*;
use proptest::sample::{Index, select};

use super::*;

const API_SERVERS: &str = include_str!("fixtures/api-servers.cfg");
const PARTLY_REFUSED: &str = include_str!("fixtures/partly-refused.cfg");
const PATRONI: &str = include_str!("fixtures/patroni.cfg");
const REDIS: &str = include_str!("fixtures/redis.cfg");

/// A host with a `keepalived.conf`, a list of clients and some host names.
struct Site;

impl Files for Site {
    fn find(&self, _: &str) -> Vec<PathBuf> {
        Vec::new()
    }

    fn read(&self, path: &Path) -> std::io::Result<Vec<u8>> {
        match path.to_str() {
            Some("clients") => Ok(b"# office\n10.7.0.0/16\n".to_vec()),
            Some("k.conf") => Ok(b"vrrp_instance v {\ninterface eth0\nunicast_peer {\n10.0.1.12\n}\n\
                virtual_ipaddress {\n10.0.1.100\n10.0.1.101\n}\n}\n"
                .to_vec()),
            _ => NoFiles.read(path),
        }
    }

    fn resolve(&self, name: &str) -> std::io::Result<Vec<IpAddr>> {
        match name {
            "db" => Ok(vec![[10, 0, 1, 29].into()]),
            "own" => Ok(vec![[127, 0, 1, 1].into(), [10, 0, 1, 28].into()]),
            "unlisted" => Ok(vec![[127, 0, 1, 1].into()]),
            _ => NoFiles.resolve(name),
        }
    }
}

pub(super) fn usual() -> Options {
    let variables = [("VIP", "10.0.1.100"), ("REDIS_PASSWORD", "hunter2")];
    Options {
        sources: vec!["10.0.1.224/29".parse().unwrap()],
        vips: vec![[10, 0, 1, 100].into()],
        variables: variables.map(|(name, value)| (name.to_owned(), value.to_owned())).into(),
        ..options()
    }
}

pub(super) fn run(text: &str, options: &Options) -> ImportResult {
    import(ImportSource { path: Path::new("h.cfg"), bytes: text.as_bytes() }, options, &Site, &FakeHost)
}

fn converted(text: &str) -> Accepted {
    Accepted::on(run(text, &usual()), &FakeHost)
}

fn warnings(text: &str, options: &Options) -> Vec<String> {
    run(text, options).result.unwrap().warnings
}

/// A section with these lines, which `;` separates. Those before a `|` are in `defaults`.
pub(super) fn listen(lines: &str) -> String {
    let (defaults, own) = lines.split_once(" | ").unwrap_or(("", lines));
    format!("defaults\n{defaults}\nlisten a\nbind :80\n{own}\nserver s 10.0.1.21:81 check\n")
        .replace(';', "\n")
}

#[test]
fn patroni_becomes_a_service_for_writes_and_one_for_reads() {
    let imported = converted(PATRONI);
    assert_eq!(imported.names(), ["writes", "reads"]);
    imported
        .has("retries = 1\nall_down = \"refuse\"\nprimary_only = true")
        .has("method = \"OPTIONS\"\npath = \"/primary\"\nexpect_status = 200\nport = 8008\ninterval = \"2s 500ms\"")
        .has("retry_interval = \"800ms\"\ntimeout = \"4s 540ms\"\nconnect_timeout = \"3s 40ms\"\nrise = 4\nfall = 3\non_failure = \"reset\"")
        .has("balance = \"least_connections\"\nretries = 1\nall_down = \"refuse\"\nspares = \"first\"")
        .has("path = \"/read-only\"")
        .has("name = \"pg-a\"\naddress = \"10.0.1.21\"\nport = 6432\nweight = 1\nspare = true")
        .notes(16, "maxconn");
}

#[test]
fn role_is_taken_only_from_a_check_that_tells_it() {
    for (lines, setting) in [
        ("option httpchk /primary", Some("primary_only")),
        ("option httpchk /replica", Some("replicas_only")),
        ("option httpchk /healthz", None),
        ("option httpchk /read-only-sync", None),
        ("option httpchk /read-only-quorum", None),
        ("option httpchk /primary;http-check expect string running", None),
        ("option httpchk;default-server port 8008", Some("primary_only")),
        (
            r"option tcp-check;tcp-check send GET\ /primary\ HTTP/1.0\r\n\r\n;tcp-check expect string 200",
            Some("primary_only"),
        ),
    ] {
        let toml = converted(&listen(lines)).toml;
        let found =
            ["primary_only", "replicas_only", "may_be_empty"].into_iter().find(|name| toml.contains(name));
        assert_eq!(found, setting, "{lines}");
    }
    let web = listen("option httpchk;default-server port 8008");
    converted(&web.replace(":81", ":8008")).lacks("primary_only");
    let services = converted(&web.replace(":81", "").replace("bind :80", "bind :80,:8008")).config.services;
    assert_eq!(Vec::from_iter(services.iter().map(|service| service.is_primary_only())), [true, false]);
}

#[test]
fn silent_server_loses_its_connections_no_sooner_than_in_haproxy() {
    let resets = "on-marked-down shutdown-sessions";
    // The times in which HAProxy gives up on a server that does not reply, and on one that does not accept.
    for (lines, seconds) in [
        (format!("option httpchk;timeout check 5s;default-server inter 3s {resets}"), [21, 15]),
        (format!("option httpchk;timeout check 1s;default-server inter 9s {resets}"), [21, 21]),
        (format!("default-server inter 3s fall 1 {resets}"), [3, 3]),
        ("option httpchk /primary;default-server inter 4s fastinter 1s fall 2".to_owned(), [9, 9]),
        ("server t 10.0.1.22 backup check fall 4;default-server fall 4".to_owned(), [14, 14]),
    ] {
        let check = converted(&listen(&lines)).config.services.remove(0).health.unwrap();
        let until_down = |limit: std::time::Duration| {
            (limit.max(check.retry_interval) * (check.fall - 1) + limit).as_secs()
        };
        assert_eq!([check.timeout, check.connect_timeout].map(until_down), seconds, "{lines}");
    }
    // Among equal servers, a slow one must fail as it does in HAProxy.
    converted(&listen("option httpchk;timeout check 5s")).has("timeout = \"5s\"");
}

#[test]
fn mss_applies_to_the_services_of_its_bind_line() {
    let imported = converted(&listen("bind :81 mss 1360 backlog 9;bind :82 mss -100;bind :83 mss 100"));
    let found: Vec<_> = imported.config.services.iter().map(|service| service.mss).collect();
    assert_eq!(found, [None, Some(1360), Some(1360), Some(536)]);
}

#[test]
fn plain_http_request_of_a_tcp_check_is_an_http_check() {
    let check = |header: &str, expected: &str| {
        converted(&listen(&format!(
            r#"option tcp-check;tcp-check send "GET /up HTTP/1.1\r\n";tcp-check send "{header}\r\n\r\n";tcp-check expect string "{expected}""#
        )))
    };
    check("Host: db", "HTTP/1.1 200 OK")
        .has("kind = \"http\"\npath = \"/up\"\nhost = \"db\"\nexpect_status = 200");
    // This text may be in a header or in the body.
    check("Host: db", "synced").has(r#"send = "GET /up HTTP/1.1\r\nHost: db\r\n\r\n""#);
    check("Authorization: hunter2", "200 OK").has("send_file = \"a.request\"").lacks("hunter2");
}

#[test]
fn settings_that_choose_no_server_here_are_no_obstacle() {
    for lines in [
        "option forwardfor",
        "default-server verify required ca-file /ca.pem",
        "option httpchk;default-server check-ssl verify none ca-file /ca.pem",
        "server t db resolvers dns",
        "default-server resolvers dns;server t 10.0.1.22 backup",
        "server t gone.invalid backup",
        "option persist;stick-table type ip size 1k;stick on src",
    ] {
        converted(&listen(lines));
    }
    converted(&with_global(
        "ssl-server-verify none",
        "option httpchk;default-server check-ssl ca-file /ca.pem",
    ));
}

#[test]
fn init_addr_is_followed_in_its_order() {
    for (options, address) in [
        ("init-addr 10.0.1.30,libc", "10.0.1.30"),
        ("init-addr last,libc,10.0.1.30", "10.0.1.29"),
        ("init-addr 10.0.1.30 resolvers dns", "10.0.1.29"),
        ("init-addr none", "10.0.1.21"),
    ] {
        assert_eq!(converted(&listen(&format!("server t db {options}"))).backends()[0], address, "{options}");
    }
}

#[test]
fn check_connects_within_the_lesser_of_inter_and_timeout_connect() {
    for (lines, timeout, connect_timeout) in [
        ("option httpchk;timeout check 10s;timeout connect 10s", "10s", Some("2s")),
        ("option httpchk;timeout check 10s;timeout connect 1s", "10s", Some("1s")),
        ("option httpchk;timeout check 10s", "10s", Some("2s")),
        ("option httpchk;timeout check 10s;timeout connect 0", "10s", Some("2s")),
        ("option httpchk;timeout check 2s;timeout connect 10s", "2s", None),
        // Without `timeout check`, HAProxy does not apply `timeout connect` to checks.
        ("option httpchk;timeout connect 1s", "2s", None),
        // A check that only connects.
        ("timeout check 10s;timeout connect 1s", "1s", None),
        // The limits of `connect_timeout`.
        ("option httpchk;timeout check 1s;timeout connect 10s", "1s", None),
        ("option httpchk;timeout check 5m;default-server inter 2m", "1m", None),
        ("option httpchk;timeout check 10s;timeout connect 1ms", "10s", Some("10ms")),
    ] {
        let connect =
            connect_timeout.map(|time| format!("connect_timeout = \"{time}\"\n")).unwrap_or_default();
        converted(&listen(lines)).has(&format!("timeout = \"{timeout}\"\n{connect}rise = 2"));
    }
}

#[test]
fn frontends_find_their_backends() {
    let imported = converted(API_SERVERS);
    assert_eq!(imported.names(), ["join", "api", "web-80", "web-8080"]);
    imported
        .has("kind = \"https\"\npath = \"/readyz\"\nexpect_status = \"200-399\"\ninterval = \"1s 500ms\"\ntimeout = \"1s 500ms\"")
        .has("port = 6443\nweight = 1\ndrain = true")
        .has("port = 30080\nweight = 3")
        .has("affinity = \"client\"")
        .lacks("idle_timeout");
    assert_eq!(warnings(API_SERVERS, &usual()), [""; 0]);
}

#[test]
fn redis_password_is_only_in_the_request_file() {
    converted(REDIS)
        .has("send_file = \"cache-primary.request\"\nexpect = \"role:master\"")
        .notes(26, "server kv-c");
    let outcome = run(REDIS, &usual());
    assert!(!format!("{outcome:?}").contains("hunter2"));
    let file = outcome.result.unwrap().secret_files.remove(0);
    assert_eq!(file.content.0, b"AUTH hunter2\r\nINFO replication\r\nQUIT\r\n");
    assert!(file.accepts(b"AUTH hunter2\r\nINFO replication\r\n") && !file.accepts(b"AUTH hunter2\r\n"));
    let mut options = usual();
    options.variables.remove("REDIS_PASSWORD");
    Accepted::on(run(REDIS, &options), &FakeHost)
        .has(r#"send = "INFO replication\r\nQUIT\r\n""#)
        .notes(15, "REDIS_PASSWORD is not set");
}

#[test]
fn each_section_that_is_left_out_has_its_reason() {
    let imported = converted(PARTLY_REFUSED);
    assert_eq!(imported.names(), ["broker", "directory"]);
    let notes = format!("{:?}", imported.notes);
    for reason in [
        "ldap-check becomes a TCP check",
        "listen mail: it uses the PROXY protocol",
        "frontend by-name: it needs the payload",
        "backend vault: no imported frontend",
        "listen plain: its mode is not tcp",
        "listen media: source NAT needs single ports",
        "listen media: an agent",
    ] {
        assert!(notes.contains(reason), "{reason}: {notes}");
    }
    let with_wildcard = PARTLY_REFUSED.replace("10.0.1.100:25", "*:25");
    let imported = run(&with_wildcard, &Options { vips: Vec::new(), ..usual() }).result.unwrap();
    let advice = imported.advice.concat();
    assert!(advice.contains("port 25, 10.0.1.100 port 443"), "{advice}");
    let service = &advice[advice.find("[[service]]").unwrap()..advice.rfind('\n').unwrap()];
    check_draft(Path::new("p.toml"), &format!("{}{service}", imported.toml), &FakeHost).unwrap();
}

#[test]
fn settings_have_their_counterparts() {
    for (lines, expected) in [
        ("", "kind = \"tcp\"\ninterval = \"2s\"\ntimeout = \"2s\"\nrise = 2\nfall = 3"),
        ("option httpchk GET /healthz;option ssl-hello-chk", "kind = \"tcp\""),
        ("option httpchk GET /d;http-check expect status 404 | ", "path = \"/d\"\nexpect_status = 404"),
        (
            "option httpchk GET /d;http-check expect status 404 | option httpchk /a",
            "path = \"/a\"\nexpect_status = \"200-399\"",
        ),
        ("http-check send uri /send;option httpchk HEAD /own", "method = \"HEAD\"\npath = \"/own\""),
        (r"option httpchk GET / HTTP/1.1\r\nHOST:\ www", "host = \"www\""),
        ("option httpchk;http-check expect string up", "expect_status = \"200-599\"\nexpect_body = \"up\""),
        ("option httpchk;http-check expect ! rstatus ^5", "expect_status = \"200-499\""),
        ("option httpchk;http-check expect rstatus (2|3)[0-9]{2}|401", "expect_status = [\"200-399\", 401]"),
        ("option httpchk;http-check connect port 9;default-server check-ssl", "kind = \"http\""),
        ("option httpchk;http-check connect default;default-server check-ssl", "kind = \"https\""),
        (
            "option tcp-check;tcp-check send PING;tcp-check expect string d | option tcp-check",
            "send = \"PING\"",
        ),
        (
            "option tcp-check;tcp-check send PING | tcp-check send INFO;tcp-check expect string o",
            "send = \"INFO\"",
        ),
        ("tcp-check send INFO;tcp-check expect string o", "kind = \"tcp\"\ninterval = \"2s\""),
        ("option mysql-check user probe", "kind = \"mysql\"\nuser = \"probe\""),
        ("option pgsql-check user app", "user = \"app\"\ndatabase = \"\""),
        (
            "server early 10.0.1.22;default-server check weight 7",
            "port = 80\nweight = 1\n\n[[service.backend]]",
        ),
        ("server named DB:+2", "address = \"10.0.1.29\"\nport = 82"),
        (
            "stick-table type ip size 1k expire 30m;stick on src",
            "affinity = \"client\"\naffinity_timeout = \"30m\"",
        ),
        ("balance first;server t 10.0.1.22 check", "port = 81\nweight = 1\nspare = true"),
        (
            ".if streq(\"$VIP\",x) || !(1 && 1);retries 1;.elif defined(VIP);retries 2;.else;retries 4;.endif",
            "retries = 2",
        ),
        (
            "tcp-request connection reject if !{ src 10.1.0.9/255.255.0.0 ::1 }",
            "allowed_sources = [\"10.1.0.0/16\"]",
        ),
        (
            "acl bad src 10.9.9.9;acl bad src -f clients;tcp-request content reject if bad",
            "denied_sources = [\"10.7.0.0/16\", \"10.9.9.9/32\"]",
        ),
        (
            "tcp-request session accept if { src 10.0.0.0/8 };tcp-request session reject",
            "allowed_sources = [\"10.0.0.0/8\"]",
        ),
        (
            "tcp-request connection accept if TRUE;tcp-request content reject unless { src 10.0.0.0/8 }",
            "allowed_sources = [\"10.0.0.0/8\"]",
        ),
        (
            "tcp-request content reject if { dst_port 81 } OR { src 10.0.0.1 } { dst_port 80 }",
            "denied_sources = [\"10.0.0.1/32\"]",
        ),
    ] {
        converted(&listen(lines)).has(expected);
    }
    converted(&listen("option allbackups;server t 10.0.1.22 backup;server u 10.0.1.23")).lacks("spares");
    converted("frontend f\nbind :80\nuse_backend b if { src 10.0.0.0/8 }\nbackend b\nserver s 10.0.1.21")
        .has("allowed_sources = [\"10.0.0.0/8\"]");
    converted(&format!(
        "defaults\nmode http\n{}listen b\nbind :90\nserver t 10.0.1.21 track a/s",
        listen("")
    ))
    .has("kind = \"tcp\"\nport = 81");
}

#[test]
fn section_is_left_out_if_it_would_serve_other_clients_or_servers() {
    for (lines, reason) in [
        ("bind :443 ssl crt /x.pem", "TLS"),
        ("bind :443 accept-proxy", "PROXY"),
        ("bind :81 interface eth1", "one interface"),
        ("option novel", "does not know"),
        ("default-server ssl", "TLS"),
        ("option httpchk;default-server check-ssl verify required", "verifies"),
        ("option httpchk;http-check connect ssl;default-server ca-file /ca.pem", "verifies"),
        ("default-server check-ssl verify required", "verifies"),
        ("server t gone.invalid;default-server backup", "take the place"),
        ("balance first;server t gone.invalid", "take the place"),
        ("server t gone.invalid backup;server u 10.0.1.23 backup", "take the place"),
        ("server t db resolvers dns;default-server backup", "DNS chooses"),
        ("stick-table type ip size 1;stick on dst;ignore-persist if TRUE", "follows the stick table"),
        (
            "stick-table type ip size 1;stick on dst;server t 10.0.1.22;server u 10.0.1.23 backup non-stick",
            "non-stick",
        ),
        (
            r"option tcp-check;tcp-check send WRITE\n;tcp-check expect string OK;tcp-check send PING\n;tcp-check expect string PONG",
            "several replies",
        ),
        (
            r"option tcp-check;tcp-check send AUTH\ a\n;tcp-check expect string OK;tcp-check send SET\n;tcp-check expect string OK",
            "several replies",
        ),
        ("mode http | ", "mode is not tcp"),
        ("tcp-request connection reject if { src_conn_cur ge 3 }", "more than src"),
        ("tcp-request content reject if { src -f absent }", "cannot read"),
        ("tcp-request content lua.hunter2", "no counterpart"),
        ("tcp-request content reject", "no client"),
        ("hunter2", "does not know"),
        ("stick on dst table other", "another section's table"),
        ("stick on src;stick on dst", "more than the client's address"),
        ("server own 127.0.0.1:81", "loopback"),
        ("option httpchk GET /?token=hunter2", "password"),
        ("option httpchk GET \"/${REDIS_PASSWORD}\"", "password"),
        ("option httpchk;http-check send hdr Authorization hunter2", "password"),
        ("option httpchk;http-check expect ! string down", "script check"),
        (
            "option tcp-check;tcp-check expect string role:slave;tcp-check expect string link:up",
            "several replies",
        ),
    ] {
        let outcome = run(&listen(lines), &usual());
        let shown = format!("{outcome:?}");
        assert!(
            outcome.result.is_err() && shown.contains(reason) && !shown.contains("hunter2"),
            "{lines}: {shown}"
        );
    }
}

#[test]
fn wildcard_stands_for_the_vips_that_no_other_section_binds() {
    let options = Options { vips: Vec::new(), keepalived: Some("k.conf".into()), ..usual() };
    let imported = Accepted::on(run(&listen(""), &options), &FakeHost);
    assert_eq!(imported.names(), ["a-10.0.1.100-80", "a-10.0.1.101-80"]);
    imported.has("seeds = [\"10.0.1.12\"]\nanswer_arp = true").has("interfaces = [\"eth0\"]");
    let text = listen("") + "listen b\nmode http\nbind 10.0.1.100:80";
    Accepted::on(run(&text, &options), &FakeHost).has("name = \"a\"\naddress = \"10.0.1.101\"");
}

#[test]
fn wildcard_for_several_of_keepaliveds_addresses_is_noted() {
    let all = Options { vips: Vec::new(), keepalived: Some("k.conf".into()), ..usual() };
    let note = "takes 2 of keepalived's addresses";
    Accepted::on(run(&listen(""), &all), &FakeHost).notes(4, note);
    let named = Options { vips: usual().vips, ..all.clone() };
    Accepted::on(run(&listen(""), &named), &FakeHost).is_silent_on(note);
    let bound = listen("").replace("bind :80", "bind 10.0.1.100:80,10.0.1.101:80");
    Accepted::on(run(&bound, &all), &FakeHost).is_silent_on(note);
}

#[test]
fn other_server_on_a_vip_is_a_warning() {
    use phalanx_config::Protocol::{Tcp, Udp};
    let text = listen("") + "listen left-out\nbind :8000-8009\nserver s 10.0.1.21\n";
    for (socket, protocol, warns) in [
        ("10.0.1.100:53", Udp, true),
        ("10.0.1.100:53", Tcp, true),
        ("10.0.1.100:80", Udp, true),
        ("10.0.1.100:80", Tcp, false),
        ("10.0.1.100:8005", Tcp, false),
        ("10.0.1.53:53", Udp, false),
        ("0.0.0.0:22", Tcp, false),
    ] {
        let options = Options { listeners: [(socket.parse().unwrap(), protocol)].into(), ..usual() };
        let expected = format!("also listens on {} {socket}", protocol.as_str());
        let warnings = warnings(&text, &options);
        assert_eq!(
            warnings.iter().any(|warning| warning.contains(&expected)),
            warns,
            "{socket}: {warnings:?}"
        );
    }
}

#[test]
fn refusal_says_what_to_do() {
    for (text, options, advice) in [
        (listen(""), Options { vips: Vec::new(), ..usual() }, "h.cfg:4: error: this line has no VIP"),
        (listen(""), Options { sources: Vec::new(), ..usual() }, "such as 10.0.1.224/29"),
        (
            listen(""),
            Options { sources: vec!["10.0.1.0/24".parse().unwrap()], ..usual() },
            "--source does not fit",
        ),
        (listen("bind {{ vip }}:81"), usual(), "h.cfg:5: error: this is a template: render it"),
        (listen("bind ${OTHER}:81"), usual(), "OTHER is not set"),
        (listen(".if 1"), usual(), "no .endif"),
        (listen(&"x".repeat(9000)), usual(), "8192 bytes in a line"),
        (
            format!("defaults\n{}{}", "log a\n".repeat(2000), "frontend f\n".repeat(600)),
            usual(),
            "2000000 words",
        ),
        (DIRECT_ROUTING.to_owned(), usual(), "no section of HAProxy"),
    ] {
        let refusal = run(&text, &options).result.unwrap_err().to_string();
        assert!(refusal.contains(advice), "{refusal}");
    }
}

#[test]
fn line_ends_tabs_and_a_byte_order_mark_change_nothing() {
    for text in [API_SERVERS, PARTLY_REFUSED, PATRONI, REDIS] {
        let plain = converted(text);
        let other = converted(&format!("\u{feff}{}", text.replace("    ", "\t").replace('\n', " \r\n")));
        assert_eq!((plain.toml, plain.notes), (other.toml, other.notes));
    }
}

fn with_global(global: &str, lines: &str) -> String {
    format!("global\n{}\n{}", global.replace(';', "\n"), listen(lines))
}

#[track_caller]
fn assert_refused(text: &str, reason: &str) {
    let outcome = run(text, &usual());
    let shown = format!("{outcome:?}");
    assert!(
        outcome.result.is_err() && shown.contains(reason) && !shown.contains("hunter2"),
        "{text}: {shown}"
    );
}

#[test]
fn global_section_changes_the_environment() {
    for (global, address) in [
        ("setenv VIP 10.1.0.1", "10.1.0.1"),
        ("presetenv VIP 10.1.0.1", "10.0.1.100"),
        ("unsetenv A VIP;presetenv VIP 10.1.0.1", "10.1.0.1"),
        ("unsetenv VIP", "10.2.0.2"),
        ("resetenv A", "10.2.0.2"),
        ("resetenv VIP", "10.0.1.100"),
        ("setenv A 10.3;setenv VIP \"$A.0.3\"", "10.3.0.3"),
    ] {
        converted(&with_global(global, "tcp-request connection reject unless { src \"${VIP-10.2.0.2}\" }"))
            .has(&format!("allowed_sources = [\"{address}/32\"]"));
    }
    let rule = ".if defined(PROD);tcp-request connection reject unless { src 10.1.0.1 };.endif";
    converted(&with_global("setenv PROD 1", rule))
        .has("allowed_sources = [\"10.1.0.1/32\"]")
        .is_silent_on("PROD");
    converted(&with_global("unsetenv PROD", rule)).lacks("allowed_sources = ").is_silent_on("PROD");
}

#[test]
fn restriction_that_depends_on_an_unset_variable_is_refused() {
    for (global, lines) in [
        ("", ".if defined(PROD);.if 1;tcp-request connection reject;.endif;.endif"),
        ("", ".if 0;.elif streq(\"$PROD\",1);acl bad src 10.0.0.1;.endif"),
        ("", ".if defined(PROD);.else;tcp-request connection accept;.endif"),
        ("", "tcp-request connection reject unless { src \"${PROD-0.0.0.0/0}\" }"),
        ("setenv A \"$PROD\"", ".if \"$A\";tcp-request connection reject;.endif"),
        (".if defined(PROD);setenv A 1;.endif", ""),
    ] {
        assert_refused(&with_global(global, lines), "unsetenv PROD");
    }
}

#[test]
fn redis_must_acknowledge_the_commands_before_the_role() {
    let role = r"tcp-check send info\ replication\r\n;tcp-check expect string role:slave";
    let pong = "2b 50 4f 4e 47 0d 0a";
    for (rules, start) in [
        (r"tcp-check send PING\r\n", pong.to_owned()),
        (r"tcp-check send *1\r\n$4\r\nPING\r\n", pong.to_owned()),
        (
            r"tcp-check send AUTH\ x\r\n;tcp-check expect string +OK;tcp-check send PING\r\n",
            format!("2b 4f 4b 0d 0a {pong}"),
        ),
    ] {
        converted(&listen(&format!("option tcp-check;{rules};tcp-check expect string +PONG;{role}")))
            .has(&format!("expect = \"role:slave\"\nexpect_hex = \"{start}\""))
            .has("replicas_only = true")
            .is_silent_on("passes");
    }
}

#[test]
fn each_untested_reply_has_a_note() {
    let check =
        |rules: &str| converted(&listen(&format!("option tcp-check;{rules}").replace(';', ";tcp-check ")));
    check(r"expect string 220;send NOOP\r\n;expect string +OK").notes(8, "hangs or fails this rule passes");
    check(r"expect string +OK;send STAT\r\n;expect string up").notes(6, "fails only this rule passes");
    check(r"send AUTH\ a\r\n;expect string +OK;send SELECT\ 1\r\n;expect string +OK").notes(9, "same text");
    check("expect min-recv 9 string up").notes(6, "min-recv");
}

#[test]
fn only_known_requests_are_printed() {
    let check = |send: &str| listen(&format!("option tcp-check;tcp-check {send};tcp-check expect string up"));
    converted(&check(r#"send "verify admin hunter2\r\n""#)).has("send_file = \"a.request\"").lacks("hunter2");
    converted(&check("send-binary 414d515000000901")).has("send_hex = \"41 4d 51 50 00 00 09 01\"");
    assert_refused(&check("send AUTH hunter2"), "neither quoted nor escaped");
}

#[test]
fn variable_that_may_be_a_password_is_not_printed() {
    for lines in [
        "option tcp-check;tcp-check expect string \"$P\"",
        "option httpchk;http-check expect string \"$P\"",
        "option httpchk GET \"/$P\"",
        "option mysql-check user \"$P\"",
        "option mysql-check user \"$DB_USER\"",
    ] {
        assert_refused(
            &with_global("setenv P hunter2;setenv DB_USER \"$REDIS_PASSWORD\"", lines),
            "password",
        );
    }
    converted(&with_global("setenv DB_USER u", "option mysql-check user \"$DB_USER\"")).has("user = \"u\"");
}

#[test]
fn balance_first_follows_the_ids() {
    let text = listen("balance first;server t 10.0.1.22 id 3;server u 10.0.1.23 id 1");
    assert_eq!(converted(&text).backends(), ["10.0.1.23", "10.0.1.22", "10.0.1.21"]);
}

#[test]
fn dst_port_has_operators_and_open_ranges() {
    for (patterns, holds) in [
        ("ge 80", true),
        ("gt 80", false),
        ("le 1 80", true),
        ("lt 80", false),
        ("81:", false),
        (":80", true),
    ] {
        let rule = format!("tcp-request connection reject if {{ dst_port {patterns} }} {{ src 10.0.0.1 }}");
        assert_eq!(converted(&listen(&rule)).toml.contains("denied_sources = "), holds, "{patterns}");
    }
}

#[test]
fn missing_option_is_reported_without_notes() {
    assert_eq!(run(PATRONI, &Options { sources: Vec::new(), ..usual() }).notes, []);
}

#[test]
fn usual_differences_are_one_note_whose_link_explains_each() {
    let manual = include_str!("../../../../docs/reference/haproxy.md");
    let explained = manual.split("\n## ").find(|section| section.starts_with("Usual differences\n")).unwrap();
    for text in [API_SERVERS, PATRONI] {
        let notes = converted(text).notes;
        let listed = notes[0].message.strip_prefix("usual differences: ").unwrap();
        let subjects = listed.strip_suffix(": see docs/reference/haproxy.md#usual-differences").unwrap();
        for subject in subjects.split(", ") {
            assert!(explained.to_lowercase().contains(subject), "{subject}");
        }
    }
    let particular: Vec<Note> = run(PATRONI, &Options { services_only: true, ..usual() })
        .notes
        .into_iter()
        .filter(|note| !note.is_summary())
        .collect();
    assert!(matches!(&particular[..], [only] if only.message.contains("primary_only")), "{particular:#?}");
}

#[test]
fn lost_server_is_the_last_note_and_a_warning() {
    for lines in ["server t gone.invalid:81 check init-addr libc,none", "server t 10.0.1.21:81 check"] {
        let text = listen(&format!("{lines};hash-type consistent"));
        assert!(converted(&text).notes.pop().unwrap().message.starts_with("left out: server "), "{lines}");
        assert_eq!(
            warnings(&text, &usual()),
            ["1 server is left out: see the notes before you switch the traffic"]
        );
    }
}

#[test]
fn vip_replaces_the_only_address_and_any_other_is_a_warning() {
    let section = |name: &str, address: &str| format!("listen {name}\nbind {address}\nserver s 10.0.1.21\n");
    let live = section("a", "10.0.1.50:80");
    for (others, addresses, remaining) in [
        (section("b", "10.0.1.50:81"), &[100, 100][..], None),
        ("listen page\nbind *:8404\nstats enable".to_owned(), &[100], None),
        ("listen web\nbind *:443 ssl".to_owned(), &[100], None),
        // The rule names the file's address.
        ("tcp-request connection reject unless { dst 10.0.1.50 }".to_owned(), &[100], None),
        (section("b", "*:81"), &[50, 100], Some("10.0.1.50")),
        (section("b", "10.0.1.100:81"), &[50, 100], Some("10.0.1.50")),
        (section("b", "10.0.1.51:81"), &[50, 51], Some("10.0.1.50, 10.0.1.51")),
    ] {
        let text = format!("{live}{others}");
        let found: Vec<IpAddr> =
            converted(&text).config.services.iter().map(|service| service.address).collect();
        assert_eq!(
            found,
            Vec::from_iter(addresses.iter().map(|host| IpAddr::from([10, 0, 1, *host]))),
            "{text}"
        );
        let warning = warnings(&text, &usual()).pop().unwrap_or_default();
        let named =
            warning.strip_prefix("--vip does not replace ").and_then(|rest| rest.split(", so").next());
        assert_eq!(named, remaining, "{text}");
    }
    assert_eq!(
        run(&live, &usual()).result.unwrap().advice,
        ["--vip 10.0.1.100 replaces the file's address 10.0.1.50"]
    );
    let without_vip = Options { vips: Vec::new(), ..usual() };
    Accepted::on(run(&live, &without_vip), &FakeHost).has("address = \"10.0.1.50\"");
    assert!(warnings(&live, &without_vip).is_empty());
}

#[test]
fn host_header_is_read_in_each_of_its_places() {
    for lines in [
        "option httpchk GET /ready HTTP/1.1 db.example",
        r"option httpchk GET /ready HTTP/1.1\r\nHost: db.example",
        r"option httpchk;http-check send meth GET uri /ready ver HTTP/1.1\r\nHost:\ db.example",
    ] {
        converted(&listen(lines)).has("path = \"/ready\"\nhost = \"db.example\"").is_silent_on("version");
    }
    assert_refused(&listen(r"option httpchk;http-check send ver HTTP/1.1\r\nX-Token:\ hunter2"), "password");
}

#[test]
fn flag_of_a_check_is_inherited_and_replaces_no_rule() {
    let rules = "option httpchk;http-check send meth GET uri /primary;http-check expect status 200,404";
    for (lines, statuses) in [
        (format!("{rules} | http-check disable-on-404"), "200"),
        (format!("{rules} | http-check send-state"), "[200, 404]"),
        (format!("http-check disable-on-404 | {rules}"), "200"),
    ] {
        converted(&listen(&lines)).has(&format!("path = \"/primary\"\nexpect_status = {statuses}"));
    }
}

#[test]
fn no_word_of_a_check_a_bind_or_a_server_is_dropped_without_a_note() {
    for (line, word) in [
        ("bind :81 alpn h2,http/1.1", "alpn"),
        ("bind :81 strict-sni backlog 9", "backlog"),
        ("bind :81 defer-accept", "defer-accept"),
        ("default-server maxqueue 9", "maxqueue"),
        ("default-server ca-file /ca.pem", "ca-file"),
        ("default-server no-tlsv11", "no-tlsv11"),
        ("default-server check-sni db", "check-sni"),
        (
            "default-server port 9;option tcp-check;tcp-check connect port 10",
            "port: the check's connect rule",
        ),
        ("option mysql-check user u post-41", "post-41"),
        ("option mysql-check user u pre-41", "the last words"),
        ("option redis-check now", "the last words"),
        ("option httpchk GET / HTTP/1.1 Host: db", "version"),
        ("http-check connect ssl alpn h2;option httpchk", "alpn"),
        ("http-check expect on-error down status 200;option httpchk", "on-error"),
        ("tcp-check connect linger;option tcp-check", "linger"),
        ("http-check disable-on-404", "not in force"),
    ] {
        converted(&listen(line)).notes(5, word);
    }
}

#[test]
fn mode_http_converts_only_with_its_option_and_without_a_rule() {
    let options = Options { http_as_tcp: true, ..usual() };
    let plain = listen("option httpclose;errorfile 503 /503.http | mode http");
    assert_refused(&plain, "--http-as-tcp");
    Accepted::on(run(&plain, &options), &FakeHost)
        .notes(2, "left out: option httpclose")
        .notes(3, "left out: errorfile")
        .notes(6, "all requests of a connection go to one server");
    for rule in [
        "http-request deny",
        "option forwardfor",
        "option originalto",
        "option checkcache",
        "option http-restrict-req-hdr-names reject",
        "redirect scheme https",
        "cookie id insert",
        "balance uri",
        "default-server proto h2",
        "use_backend a if { path_beg /a }",
        "mode log",
    ] {
        let outcome = run(&listen(&format!("mode http | {rule}")), &options);
        assert!(outcome.result.is_err(), "{rule}: {outcome:?}");
    }
    assert!(run(&listen("mode http;option forwardfor | no option forwardfor"), &options).result.is_ok());
    // In mode tcp, HAProxy ignores the rule.
    converted(&listen("mode http | http-request deny;mode tcp"));
}

#[test]
fn backend_that_has_only_statistics_is_no_lost_service() {
    let with_backend = |lines: &str| {
        format!(
            "{}frontend f\nmode http\nbind :8404\ndefault_backend b\nbackend b\nmode http\n{lines}",
            listen("")
        )
    };
    converted(&with_backend("stats enable")).is_silent_on("left out");
    assert!(warnings(&with_backend("stats enable"), &usual()).is_empty());
    for lines in ["stats enable\nserver t 10.0.1.22", ""] {
        assert!(warnings(&with_backend(lines), &usual())[0].starts_with("1 service is left out"), "{lines}");
    }
}

#[test]
fn stick_on_dst_becomes_a_primary_with_spares_that_stays_on_its_server() {
    let servers = "server t 10.0.1.22 check backup;server u 10.0.1.23 check";
    let imported =
        converted(&listen(&format!("stick on dst;stick-table type ip size 1;option allbackups;{servers}")));
    imported
        .has("spares = \"first\"")
        .has("on_recovery = \"stay\"")
        .notes(5, "put the one that HAProxy uses now");
    assert_eq!(imported.backends(), ["10.0.1.23", "10.0.1.21", "10.0.1.22"]);
    let spares: Vec<bool> =
        imported.config.services[0].backends.iter().map(|backend| backend.spare).collect();
    assert_eq!(spares, [false, true, true]);
    converted(&listen(&format!("balance first;{servers}"))).lacks("on_recovery");
}

#[test]
fn any_constant_sticks_like_dst_and_non_stick_undoes_it() {
    let with =
        |lines: &str| converted(&listen(&format!("stick-table type integer size 1;stick on int(1);{lines}")));
    with("server t 10.0.1.22 check").has("on_recovery = \"stay\"");
    with("server t 10.0.1.22 check non-stick;default-server backup").has("on_recovery = \"stay\"");
    with("server t 10.0.1.22 check backup non-stick").has("spare = true").lacks("on_recovery");
    with("default-server non-stick;server t 10.0.1.22 check").lacks("spare").lacks("on_recovery");
}

#[test]
fn single_server_with_backups_has_one_writer() {
    let backups = "option allbackups;server t 10.0.1.22 backup;server u 10.0.1.23 backup";
    let imported = converted(&listen(backups));
    imported
        .has("spares = \"first\"")
        .lacks("keep")
        .notes(3, "only the first backup")
        .notes(3, "resets the connections");
}

#[test]
fn only_a_request_for_the_role_of_redis_ends_with_quit() {
    let check =
        |rules: &str| converted(&listen(&format!("option tcp-check;{rules}").replace(';', ";tcp-check ")));
    check(r"send info\r\n;expect string role:master").has(r#"send = "info\r\nQUIT\r\n""#);
    // The reply to QUIT would pass this check.
    check(r"send NOOP\r\n;expect string +OK;send QUIT\r\n").has(r#"send = "NOOP\r\n""#);
    check(r"send STATUS\r\n;expect string role:master").lacks("QUIT");
}

#[test]
fn query_parameter_that_looks_like_a_secret_is_not_printed() {
    for query in [
        "access_key=hunter2",
        "a=1&X-Amz-Signature=hunter2",
        "profile_token=hunter2",
        "k=hunter2Zq81LmW04xT",
        "hunter2Zq81LmW04xT",
        "id=3f2b8c1e-7a4d-4e09-b6c5-91d0e2f7a8b3",
    ] {
        assert_refused(&listen(&format!("option httpchk GET /up?{query}")), "password");
    }
    for query in ["lag=1048576", "tag_region=eu-central-1-primary", "verbose", "exclude=etcd"] {
        converted(&listen(&format!("option httpchk GET /up?{query}")))
            .has(&format!("path = \"/up?{query}\""));
    }
}

#[test]
fn list_of_addresses_must_be_a_regular_file() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("h.cfg");
    assert!(
        std::process::Command::new("mkfifo").arg(directory.path().join("fifo")).status().unwrap().success()
    );
    let with_list = |name: &str| {
        let text = listen(&format!("tcp-request connection reject if {{ src -f {name} }}"));
        import(ImportSource { path: &path, bytes: text.as_bytes() }, &usual(), &Disk, &FakeHost)
    };
    assert!(format!("{:?}", with_list("fifo").notes).contains("not a regular file"));
    assert!(with_list("/dev/null").result.is_ok());
}

#[test]
fn shutdown_of_backup_sessions_becomes_on_move() {
    const OPTION: &str = "on-marked-up shutdown-backup-sessions";
    converted(&listen(&format!("default-server {OPTION};server t 10.0.1.22 backup")))
        .has("on_move = \"reset\"")
        .is_silent_on("on-marked-up");
    converted(&listen(&format!("server t 10.0.1.22 check {OPTION};server u 10.0.1.23 backup")))
        .has("on_move = \"reset\"")
        .notes(5, "all regular backends");
    converted(&listen(&format!("server t 10.0.1.22 backup {OPTION}")))
        .lacks("on_move")
        .notes(5, "on-marked-up");
}

#[test]
fn check_that_expects_a_refusal_has_no_role() {
    let expecting =
        |status| converted(&listen(&format!("option httpchk /primary\n http-check expect {status}")));
    expecting("status 200-299").has("primary_only = true");
    expecting("status 503").lacks("primary_only");
    expecting("! status 200").lacks("primary_only");
}

#[test]
fn synchronous_and_asynchronous_replicas_may_be_absent() {
    for path in ["/sync", "/async?lag=1MB"] {
        converted(&listen(&format!("option httpchk {path}"))).has("may_be_empty = true");
    }
    converted(&listen("option httpchk /replica")).lacks("may_be_empty");
}

#[test]
fn loopback_address_of_a_name_is_ignored_beside_another() {
    assert_eq!(converted(&listen("server t own:81")).backends(), ["10.0.1.28", "10.0.1.21"]);
    assert_refused(&listen("server t unlisted:81"), "only a loopback address");
}

#[test]
fn colour_codes_change_nothing() {
    for text in [API_SERVERS, PARTLY_REFUSED, PATRONI, REDIS] {
        let coloured: Vec<String> =
            text.lines().map(|line| format!("\x1b[38;5;2m\x1b[K{line}\x1b[m\n")).collect();
        let (plain, other) = (converted(text), converted(&coloured.concat()));
        assert_eq!((plain.toml, plain.notes), (other.toml, other.notes));
    }
}

#[test]
fn stray_character_is_named() {
    for (header, cause) in [
        ("\u{a0}listen a", "no-break space"),
        ("listen\u{a0}a", "no-break space"),
        ("\u{feff}listen a", "invisible character"),
        ("\x1b(Blisten a", "control character"),
        ("Listen a", "misspelled"),
    ] {
        assert_refused(&format!("{}global\n{header}\nbind :90\nserver t 10.0.1.22", listen("")), cause);
    }
    converted(&listen("option httpchk /up\nhttp-check expect string a\u{a0}b")).notes(6, "no-break space");
    assert_refused(&listen("option httpchk\u{a0}/up"), "no-break space");
    converted(&listen("http-check expect string “up”;option httpchk")).notes(5, "curly quote");
    converted(&listen("description a – b # “c”")).is_silent_on("this line has");
}

proptest! {
    #[test]
    fn first_matching_rule_decides_for_every_client(
        rules in prop::collection::vec((any::<bool>(), any::<bool>(), 0..16_u32, 28..=32_u8), 1..6),
    ) {
        let address = |host: u32| IpAddr::from(Ipv4Addr::from_bits(0x0a07_0000 + host));
        let prefix = |host, length| ipnet::IpNet::new(address(host), length).unwrap();
        let line = |&(accepts, is_negated, host, length): &(bool, bool, u32, u8)| format!(
            "tcp-request connection {} {} {{ src {} }};",
            if accepts { "accept" } else { "reject" }, if is_negated { "unless" } else { "if" }, prefix(host, length)
        );
        let outcome = run(&listen(&rules.iter().map(line).collect::<String>()), &usual());
        let service = outcome.result.is_ok().then(|| Accepted::on(outcome, &FakeHost).config.services.remove(0));
        for client in (0..17).map(address) {
            let first = rules.iter().find(|rule| prefix(rule.2, rule.3).contains(&client) != rule.1);
            let has = |list: &[ipnet::IpNet]| list.iter().any(|prefix| prefix.contains(&client));
            let is_admitted = service.as_ref().is_some_and(|service| {
                (service.allowed_sources.is_empty() || has(&service.allowed_sources)) && !has(&service.denied_sources)
            });
            prop_assert_eq!(is_admitted, first.is_none_or(|rule| rule.0));
        }
    }

    #[test]
    fn damaged_file_is_refused_or_gives_a_valid_configuration(
        fixture in select(&[API_SERVERS, PARTLY_REFUSED, PATRONI, REDIS][..]),
        edits in prop::collection::vec((any::<Index>(), any::<Index>(), 0..3), 1..8),
    ) {
        let others: Vec<&str> = "\n \" ' \\ \\x \"$ { } ! if 0 -1 65536 é :::80 *:+9 .if .else from track option expect".split(' ').collect();
        let text = fixture.replace('\n', " \n ");
        let mut words: Vec<&str> = text.split(' ').filter(|word| !word.is_empty()).collect();
        for (place, source, kind) in edits {
            let place = place.index(words.len());
            match kind {
                0 => drop(words.remove(place)),
                1 => words[place] = *source.get(&words),
                _ => words.insert(place, *source.get(&others)),
            }
        }
        let outcome = run(&words.join(" "), &usual());
        let shown = format!("{outcome:?}");
        prop_assert!(!shown.contains("hunter2"), "{}", shown);
        if outcome.result.is_ok() {
            prop_assert!(!Accepted::on(outcome, &FakeHost).config.services.is_empty());
        }
    }
}

#[test]
fn site_names_its_services_and_keeps_its_backups_as_spares() {
    let options = |site: &str| Options { site: Some(site.to_owned()), services_only: true, ..usual() };
    let text = listen("server remote 10.2.0.21:81 check backup");
    let outcome = run(&text, &options("berlin"));
    assert!(outcome.notes.iter().any(|note| note.to_string().contains("each site chooses by itself")));
    let toml = outcome.result.unwrap().toml;
    let services = phalanx_config::Validator::default().services(&toml, phalanx_config::DocumentFormat::Toml);
    let service = services.unwrap().value.remove(0);
    assert_eq!((service.common_name(), service.only_site()), (Some("a"), Some("berlin")));
    assert_eq!(service.backends.iter().map(|backend| backend.spare).collect::<Vec<_>>(), [true, false]);
    assert!(run(&text, &options("new york")).result.is_err());
}

#[test]
fn retries_are_a_usual_difference_also_with_redispatch() {
    for (lines, is_named) in
        [("retries 3", true), ("retries 3\noption redispatch", true), ("retries 0", false)]
    {
        let notes = format!("{:?}", run(&listen(lines), &usual()).notes);
        assert_eq!(notes.contains("retries"), is_named, "{lines}: {notes}");
    }
}
