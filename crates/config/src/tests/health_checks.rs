//! Tests the fields of the kinds of health checks, and of spare backends.

use std::os::unix::fs::PermissionsExt as _;

use serde_json::json;

use super::{single_error, warnings_for};
use crate::DocumentFormat::{Json, Toml};
use crate::fixtures::{SMALL, good};
use crate::{HealthKind, Protocol, ServiceDefinitions, ServiceSpec, Validator, backends_digest};

const BACKEND: &str = "[[service.backend]]";
const SCRIPT: &str = "kind = \"script\"\ncommand = [\"/bin/check\", \"a b\"]";

fn with_health(lines: &str) -> String {
    format!("[service.health]\n{lines}\n{BACKEND}")
}

fn service(health: &str) -> ServiceSpec {
    good(&SMALL.replace(BACKEND, &with_health(health))).services.remove(0)
}

#[test]
fn statuses_are_a_number_a_range_or_a_list() {
    for (written, exported, accepted) in [
        ("204", json!(204), vec![204]),
        ("\"200-202\"", json!("200-202"), vec![200, 201, 202]),
        ("[404, \"301-302\", 404]", json!(["301-302", 404]), vec![301, 302, 404]),
    ] {
        let service = service(&format!("kind = \"http\"\nexpect_status = {written}"));
        assert_eq!(json!(service.definition())["health"]["expect_status"], exported);
        let HealthKind::Http { expect, .. } = service.health.unwrap().kind else { panic!("HTTP") };
        assert_eq!(
            (0..1000).filter(|status| expect.statuses.contains(*status)).collect::<Vec<_>>(),
            accepted
        );
    }
}

#[test]
fn invalid_fields_get_advice() {
    for (kind, line, words) in [
        ("http", "expect_status = []", "the list is empty"),
        ("http", "expect_status = \"200\"", "write 200"),
        ("http", "expect_status = \"299-200\"", "a range such as"),
        ("http", "expect_status = \"200 204\"", "a list such as"),
        ("http", "expect_status = [\"200-600\"]", "from 100 to 599"),
        ("http", "expect_status = [200, 99]", "99 is below 100"),
        ("http", "expect_body = \"\"", "1 to 1024 bytes"),
        ("http", "expect_md5 = \"d41d8c\"", "32 hexadecimal digits"),
        ("http", "digest = \"d41d8c\"", "write expect_md5"),
        ("http", "command = [\"/bin/true\"]", "only with kind = \"script\""),
        ("tcp", "expect_body = \"ok\"", "only with kind = \"http\" or \"https\""),
        ("tcp", "query_name = \"a\"", "only with kind = \"dns\""),
        ("dns", "query_name = \"a..b\"", "a domain name"),
        ("dns", "query_name = \"\"", "a domain name"),
        ("dns", "query_type = \"aaaa\"", "\"A\" or \"AAAA\""),
        ("dns", "name = \"example.org\"", "write query_name"),
        ("udp", "", "uses UDP, but the service is TCP"),
        ("tcp", "send = \"PING\"", "must wait for the reply"),
        ("tcp", "send = \"a\"\nsend_hex = \"61\"\nexpect = \"b\"", "sends one request"),
        ("tcp", "send = \"a\"\nexpect = \"\"", "1 to 1024 bytes"),
        ("tcp", "send_hex = \"0x61\"", "without 0x"),
        ("tcp", "send_hex = \"6 1\"", "pairs of hexadecimal digits"),
        ("tcp", "send_hex = \"6x\"", "pairs of hexadecimal digits"),
        ("tcp", "expect_hex = \"0x61\"", "without 0x"),
        ("tcp", "expect_hex = \"é\"", "where x is any digit"),
        ("tcp", "expect = \"a\"\nexpect_reply = false", "so it needs one"),
        ("tcp", "expect_length = 4", "only with kind = \"udp\""),
        ("udp", "port = 1\nexpect_length = \"9-8\"", "a range such as"),
        ("udp", "port = 1\nexpect_length = 1\nexpect_hex = \"0000\"", "no reply could pass"),
        ("udp", "port = 1\npayload = \"00\"", "write send_hex"),
        ("http", "expect = \"ok\"", "only with kind = \"tcp\" or \"udp\""),
        ("http", "tls = true", "only with kind = \"grpc\""),
        ("grpc", "service = \"a.B\"", "write grpc_service"),
        ("grpc", "host = \"http://a\"", "this is a URL"),
        ("MISC_CHECK", "", "write \"script\""),
        ("script", "", "lacks this required field"),
        ("script", "command = []", "a list with the program"),
        ("script", "command = \"/bin/check -v\"", "write [\"/bin/check\", \"-v\"]"),
        ("script", "command = [\"check\"]", "absolute path"),
        ("script", "command = [\"/bin/check\", \"\\u0000\"]", "NUL"),
        ("script", "command = [\"/bin/check\"]\ngroup = \"adm\"", "applies only with user"),
        ("script", "command = [\"/bin/check\"]\nuser = \"a:b\"", "one name or number"),
        ("tcp", "user = \"nobody\"", "only with kind = \"mysql\" or \"postgres\" or \"script\""),
        ("mysql", "", "create an account without a password"),
        ("mysql", "user = \"a\\u0000\"", "without control characters"),
        ("mysql", "user = \"a\"\ndatabase = \"b\"", "only with kind = \"postgres\""),
        ("postgres", "user = \"\"", "1 to 128 bytes"),
        ("postgres", "database = \"a\\u0000\"", "1 to 128 bytes"),
        ("http", "connect_timeout = \"1001ms\"", "exceeds timeout, which is 1s"),
        ("http", "interval = \"500ms\"\nconnect_timeout = \"1s\"", "exceeds timeout, which is 500ms"),
        ("http", "timeout = \"2m\"\nconnect_timeout = \"5s\"", "service.health.timeout"),
        ("http", "connect_timeout = \"9ms\"", "10ms"),
        ("udp", "port = 1\nconnect_timeout = \"1s\"", "opens no TCP connection"),
        ("script", "command = [\"/bin/check\"]\nconnect_timeout = \"1s\"", "opens no TCP connection"),
    ] {
        let error = single_error(BACKEND, &with_health(&format!("kind = \"{kind}\"\n{line}")));
        assert!(error.contains(words), "{line}: {error}");
    }
}

#[test]
fn connect_timeout_defaults_to_timeout() {
    for (line, seconds, exported) in [
        ("", 10, json!(null)),
        ("connect_timeout = \"10s\"", 10, json!(null)),
        ("connect_timeout = \"2s\"", 2, json!("2s")),
    ] {
        let service = service(&format!("kind = \"http\"\ntimeout = \"10s\"\n{line}"));
        let key = service.check_key(&service.backends[0]).unwrap();
        assert_eq!((key.timeout.as_secs(), key.connect_timeout.as_secs()), (10, seconds), "{line}");
        assert_eq!(json!(service.definition())["health"]["connect_timeout"], exported, "{line}");
    }
}

#[test]
fn dns_check_has_a_connect_timeout_only_over_tcp() {
    let health = "kind = \"dns\"\nconnect_timeout = \"200ms\"";
    assert_eq!(service(health).health.unwrap().connect_timeout.as_millis(), 200);
    let error = single_error(BACKEND, &format!("protocol = \"udp\"\n{}", with_health(health)));
    assert!(error.contains("opens no TCP connection"), "{error}");
}

#[test]
fn escape_between_single_quotes_gets_a_warning() {
    let warnings =
        |send| warnings_for(BACKEND, &with_health(&format!("kind = 'tcp'\nexpect = '+'\nsend = {send}")));
    assert!(warnings(r"'PING\r\n'")[0].contains("use double quotes"));
    assert_eq!(warnings(r#""PING\r\n""#), [""; 0]);
}

#[test]
fn dns_check_uses_the_protocol_and_port_of_the_service() {
    for protocol in [Protocol::Tcp, Protocol::Udp] {
        let lines = format!("protocol = \"{}\"\n{}", protocol.as_str(), with_health("kind = \"dns\""));
        let health = good(&SMALL.replace(BACKEND, &lines)).services.remove(0).health.unwrap();
        let HealthKind::Dns(query) = health.kind else { panic!("DNS") };
        assert_eq!((query.to_string().as_str(), query.protocol, health.port), (". SOA", protocol, 80));
    }
}

#[test]
fn script_is_accepted_only_from_the_file() {
    let on_backend = good(&format!("{SMALL}[service.backend.health]\n{SCRIPT}")).services.remove(0);
    let (validator, mut refusals) = (Validator::default(), Vec::new());
    let backend = json!(on_backend.definition().backend[0]).to_string();
    refusals.push(validator.backend(&on_backend, "10.0.2.21", &backend, Json).unwrap_err());
    for service in [service(SCRIPT), on_backend] {
        let command = vec!["/bin/check".to_owned(), "a b".to_owned()];
        assert_eq!(
            service.check_key(&service.backends[0]).unwrap().kind,
            HealthKind::Script { command, run_as: None }
        );
        let exported = ServiceDefinitions { service: vec![service.effective_definition(&[])] }.to_toml();
        let (head, _) = SMALL.split_once("[[service]]").unwrap();
        assert_eq!(good(&format!("{head}{exported}")).services[0], service);
        refusals.push(validator.services(&exported, Toml).unwrap_err());
        refusals.push(validator.service("web", &json!(service.definition()).to_string(), Json).unwrap_err());
    }
    for errors in refusals {
        assert!(
            errors.len() == 1 && errors[0].message.contains("keep service web in the file"),
            "{errors:?}"
        );
    }
}

#[test]
fn unsuitable_program_gets_a_warning() {
    let warnings = |path| warnings_for(BACKEND, &with_health(&SCRIPT.replace("/bin", path)));
    assert!(warnings("/root/bin")[0].contains("is in /root, which the systemd unit hides"));
    assert_eq!(warnings("/rootless"), [""; 0]);

    let path = std::env::temp_dir().join(format!("phalanx-script-{}", std::process::id()));
    let missing = crate::Environment::program_problem(&crate::System::default(), &path);
    std::fs::write(&path, "").unwrap();
    let [plain, writable, good] = [0o644, 0o757, 0o755].map(|mode| {
        let _ = std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode));
        crate::Environment::program_problem(&crate::System::default(), &path)
    });
    std::fs::remove_file(&path).unwrap();
    assert!(missing.unwrap().contains("cannot be run") && plain.unwrap().contains("chmod +x"));
    assert!(writable.unwrap().contains("other users can change it"));
    assert_eq!(good, None);
}

#[test]
fn checks_of_the_own_address_are_shared_between_vips() {
    let service = service("kind = \"tcp\"\ntarget = \"backend\"");
    let other = ServiceSpec { address: [192, 0, 2, 2].into(), ..service.clone() };
    let key = service.check_key(&service.backends[0]).unwrap();
    assert_eq!(key.socket.to_string(), "10.0.2.21:80");
    assert_eq!(other.check_key(&other.backends[0]), Some(key));
}

#[test]
fn script_that_judges_the_backend_is_shared_between_vips_and_ports() {
    for (target, is_shared) in [("backend", true), ("vip", false)] {
        let key = |port: u16| {
            let service = service(&format!("{SCRIPT}\ntarget = \"{target}\"\nport = {port}"));
            let service = ServiceSpec { address: [192, 0, 2, port as u8].into(), ..service };
            service.check_key(&service.backends[0])
        };
        assert_eq!(key(1) == key(2), is_shared);
    }
}

#[test]
fn users_and_trackers_survive_the_effective_configuration() {
    let script = with_health(&format!("{SCRIPT}\ntarget = \"backend\"\nuser = 7\ngroup = \"adm\""));
    let sections = "[[hook]]\non_take = [\"/bin/a\"]\nuser = \"nobody\"\ntimeout = \"1h\"\n\
                    [[tracker]]\ncommand = [\"/bin/b\"]\nweight = -2_0\nuser = \"a\"\ngroup = \"b\"\n";
    let config = good(&(SMALL.replace(BACKEND, &script) + sections));
    assert_eq!([true, false].map(|passes| config.trackers[0].change(passes)), [0, -20]);
    let (head, _) = SMALL.split_once("[[service]]").unwrap();
    let effective = config.to_toml().unwrap();
    let shown = good(&format!("{head}{}", &effective[effective.find("[[service]]").unwrap()..]));
    assert_eq!(
        (shown.services, shown.hooks, shown.trackers),
        (config.services, config.hooks, config.trackers)
    );
}

#[test]
fn spare_changes_the_digest() {
    let digest = |line: &str| backends_digest(&good(&format!("{SMALL}{line}")).services);
    assert_eq!(digest("spare = false"), digest(""));
    assert_ne!(digest("spare = true"), digest(""));
}

#[test]
fn spare_behind_unchecked_backends_gets_a_warning() {
    let spare = format!("{BACKEND}\naddress = \"10.0.2.99\"\nspare = true\n{BACKEND}");
    assert!(warnings_for(BACKEND, &spare)[0].contains("spares are used only while those are drained"));
    assert_eq!(warnings_for(BACKEND, &format!("[service.health]\nkind = \"tcp\"\n{spare}")), [""; 0]);
}

#[test]
fn http_method_survives_an_export() {
    for method in crate::HttpMethod::ALL {
        let service = service(&format!("kind = \"http\"\nmethod = \"{}\"", method.as_str()));
        let exported = json!(service.definition()).to_string();
        let is_written = method != crate::HttpMethod::Get;
        assert_eq!(exported.contains(method.as_str()), is_written, "{exported}");
        assert_eq!(Validator::default().service("web", &exported, Json).unwrap().value, service);
    }
    let head = with_health("kind = \"http\"\nmethod = \"HEAD\"\nexpect_body = \"up\"");
    let errors = crate::fixtures::parse(&SMALL.replace(BACKEND, &head)).unwrap_err();
    assert!(errors[0].message.contains("has no body"), "{errors:?}");
}

#[test]
fn error_about_a_request_does_not_quote_its_secret() {
    let long = format!("kind = 'tcp'\nexpect = '+'\nsend = 'AUTH hunter2 {}'", "x".repeat(1024));
    for (check, advice) in [
        ("kind = 'http'\npath = 'up?key=hunter2'", "starts with '/'"),
        ("kind = 'http'\npath = 'http://app:hunter2@db/up'", "starts with '/'"),
        ("kind = 'http'\npath = /up?key=hunter2", ""),
        ("kind = 'tcp'\nexpect = '+'\nsend = AUTH hunter2", ""),
        ("kind = 'tcp'\nexpect = '+'\nsend_hex = 'hunter2'", "hexadecimal"),
        (&long, "1024 bytes"),
        ("kind = 'script'\ncommand = '/bin/check -a hunter2'", "a list"),
        ("kind = 'tcp'\nexpect = '+'\nsend_file = 'AUTH hunter2'", "cannot read"),
        ("kind = 'script'\ncommand = ['check -a hunter2']", "absolute path"),
        ("kind = 'script'\ncommand = ['KEY=hunter2', '/bin/check']", "absolute path"),
        ("kind = 'tcp'\nexpect = '+'\nsend = '(not shown)'", "read-write token"),
        ("kind = 'http'\npath = '(not shown)'", "read-write token"),
    ] {
        let message = single_error(BACKEND, &with_health(check));
        assert!(message.contains(advice) && !message.contains("hunter2"), "{check}: {message}");
    }
}

/// The fake host, with the real one's request files.
struct WithFiles;

impl crate::Environment for WithFiles {
    fn interface_exists(&self, name: &str) -> bool {
        crate::fixtures::FakeHost.interface_exists(name)
    }

    fn read_keys(&self, _: &std::path::Path) -> Result<Vec<crate::ClusterKey>, crate::keys::KeyFileError> {
        crate::fixtures::FakeHost.read_keys("cluster.key".as_ref())
    }

    fn read_request(&self, path: &std::path::Path) -> std::io::Result<crate::RequestFile> {
        crate::System::default().read_request(path)
    }
}

#[test]
fn send_file_is_read_only_for_the_configuration_file_and_never_shown() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("request");
    let parse = |name: &str| {
        let health = with_health(&format!("kind = \"tcp\"\nsend_file = \"{name}\"\nexpect = \"+PONG\""));
        crate::Config::parse(
            &directory.path().join("phalanx.toml"),
            &SMALL.replace(BACKEND, &health),
            &WithFiles,
        )
    };
    std::fs::write(&path, "AUTH hunter2\r\n").unwrap();
    for (mode, warns) in [(0o644, true), (0o600, false)] {
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).unwrap();
        assert_eq!(format!("{:?}", parse("request").unwrap().warnings).contains("chmod 600"), warns);
    }
    let service = parse("request").unwrap().services.remove(0);
    let HealthKind::TcpExchange(exchange) = &service.health.as_ref().unwrap().kind else { panic!("TCP") };
    assert_eq!(exchange.request(), b"AUTH hunter2\r\n");
    let exported = json!(service.effective_definition(&[])).to_string();
    let shown = format!("{exported} {service:?}");
    assert!(!shown.contains("hunter2") && !shown.contains("104, 117"), "{shown}");

    let api = Validator { environment: Some(&WithFiles), ..Validator::default() };
    let errors = api.service("web", &exported, Json).unwrap_err();
    assert!(errors.len() == 1 && errors[0].message.contains("keep service web in the file"), "{errors:?}");

    std::fs::write(&path, "AUTH changed\r\n").unwrap();
    assert_ne!(parse("request").unwrap().services[0], service);
    std::fs::write(&path, [b'x'; 1025]).unwrap();
    for (name, reason) in
        [("request", "1 to 1024 bytes"), ("absent", "cannot read"), (".", "not a regular file")]
    {
        let errors = parse(name).unwrap_err();
        assert!(errors[0].message.contains(reason), "{errors:?}");
    }
}
