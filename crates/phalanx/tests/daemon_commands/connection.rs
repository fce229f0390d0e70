//! Which listener a command uses, and how it authenticates both sides.

use serde_json::json;

use super::run;
use super::server::{MAX_BODY, Server};

const DONE: &str = r#"{"done": "drained", "warnings": []}"#;
const SECRET: &str = "0123456789abcdef";

#[test]
fn action_uses_the_socket_unless_a_flag_or_an_https_url_selects_tcp() {
    let directory = tempfile::tempdir().expect("a directory");
    let here = directory.path();
    let servers = [Server::unix(here, 200, DONE), Server::plain(200, DONE), Server::tls(here, 200, DONE)];
    let (plain, tls) =
        (format!("127.0.0.1:{}", servers[1].port), format!("https://localhost:{}", servers[2].port));
    for (admin, flags, expected) in [
        ("", String::new(), 0),
        (&plain, String::new(), 0),
        (&tls, " --socket admin.sock".to_owned(), 0),
        (&tls, format!(" --admin {plain}"), 1),
        (&tls, String::new(), 2),
    ] {
        let environment =
            [("PHALANX_ADMIN", admin), ("PHALANX_CA_FILE", "ca.pem"), ("PHALANX_TOKEN", SECRET)];
        let ran = run(here, &format!("drain 10.0.2.21{flags}"), &environment, "");
        assert_eq!((ran.status, &*ran.stdout), (0, "drained\n"), "{ran:?}");
        let request = servers[expected].request().unwrap_or_else(|| panic!("{admin}{flags}"));
        assert_eq!(
            request.contains(&format!("authorization: Bearer {SECRET}\r\n")),
            expected != 0,
            "{request}"
        );
    }
    run(here, &format!("reload --admin {tls} --socket admin.sock"), &[], "")
        .assert_failed(2, "give only one");
    // Empty variables count as unset.
    let empty = [("PHALANX_TOKEN", ""), ("PHALANX_TOKEN_FILE", ""), ("PHALANX_CA_FILE", "")];
    assert_eq!(run(here, &format!("drain 10.0.2.21 --admin {plain}"), &empty, "").status, 0);
}

#[test]
fn server_must_have_a_trusted_certificate_for_its_name() {
    let directory = tempfile::tempdir().expect("a directory");
    let here = directory.path();
    let _other = Server::tls(here, 200, "");
    std::fs::rename(here.join("ca.pem"), here.join("other.pem")).expect("rename");
    std::fs::write(here.join("empty.pem"), "").expect("write");
    let server = Server::tls(here, 200, "service = []\n");
    let export = |host: &str, flags: &str, roots: &str| {
        let line = format!("export --admin https://{host}:{}{flags}", server.port);
        run(here, &line, &[("SSL_CERT_FILE", roots), ("PHALANX_TOKEN", SECRET)], "")
    };
    export("localhost", "", "other.pem").assert_failed(1, "with --ca-file");
    export("localhost", " --ca-file other.pem", "ca.pem").assert_failed(1, "TLS handshake");
    export("localhost", " --ca-file empty.pem", "ca.pem").assert_failed(1, "in PEM format");
    export("127.0.0.1", " --ca-file ca.pem", "ca.pem").assert_failed(1, "subject alternative name");
    assert_eq!(server.request(), None);
    assert_eq!(export("localhost", "", "ca.pem").stdout, "service = []\n");
    assert_eq!(export("localhost", " --ca-file ca.pem", "other.pem").stdout, "service = []\n");
}

#[test]
fn token_file_takes_precedence_and_is_never_shown() {
    let directory = tempfile::tempdir().expect("a directory");
    let here = directory.path();
    let server = Server::plain(401, json!({ "error": "unknown token" }));
    let members = |flags: &str, token: &str| {
        run(
            here,
            &format!("members --admin 127.0.0.1:{}{flags}", server.port),
            &[("PHALANX_TOKEN", token)],
            "",
        )
    };
    std::fs::write(here.join("token"), format!("\u{feff}{SECRET}\r\n")).expect("write");
    members(" --token-file token", "other").assert_failed(1, "unknown token");
    assert!(server.request().expect("a request").contains(&format!("Bearer {SECRET}\r\n")));
    members("", "").assert_failed(1, "set PHALANX_TOKEN");
    members(" --token-file missing", "").assert_failed(1, "--token-file missing: cannot read");
    let whole_line = members("", &format!("deploy read-write {SECRET}"));
    whole_line.assert_failed(1, "expected only the token's secret");
    assert!(!whole_line.stderr.contains(SECRET));
}

#[test]
fn token_is_not_sent_in_plain_text_beyond_loopback() {
    let directory = tempfile::tempdir().expect("a directory");
    let server = Server::plain(200, "service = []\n");
    // The unspecified address is not a loopback address, but Linux connects it to this host.
    let line = format!("export --admin 0.0.0.0:{}", server.port);
    run(directory.path(), &line, &[("PHALANX_TOKEN", SECRET)], "").assert_failed(1, "over plain HTTP");
    assert_eq!(server.request(), None);
    assert_eq!(run(directory.path(), &line, &[], "").status, 0);
}

#[test]
fn old_daemon_is_reported_even_if_it_does_not_read_the_body() {
    let directory = tempfile::tempdir().expect("a directory");
    let here = directory.path();
    std::fs::write(here.join("large.toml"), "# comment\n".repeat(MAX_BODY * 4)).expect("write");
    let _server = Server::unix(here, 405, json!({ "error": "this route accepts only GET" }));
    run(here, "apply large.toml", &[], "").assert_failed(1, "too old for this command");

    // The response to an unknown path, as when a command is newer than the running daemon.
    let _server = Server::unix(
        here,
        404,
        json!({ "error": "there is nothing here: ask for /v1/members, /v1/services" }),
    );
    for line in ["service remove web", "backend add web 10.0.2.21", "export --socket admin.sock", "reload"] {
        run(here, line, &[], "").assert_failed(1, "too old for this command");
    }
    let _server =
        Server::unix(here, 404, json!({ "error": "there is no service web", "parameter": "service" }));
    run(here, "service remove web", &[], "").assert_failed(1, "phalanx: there is no service web");
}

#[test]
fn token_file_with_other_line_endings_is_read_or_refused_with_the_cause() {
    let directory = tempfile::tempdir().expect("a directory");
    let here = directory.path();
    let server = Server::plain(200, DONE);
    let drain = |text: String| {
        std::fs::write(here.join("token"), text).expect("write");
        run(here, &format!("drain 10.0.2.21 --admin 127.0.0.1:{} --token-file token", server.port), &[], "")
    };
    assert_eq!(drain(format!("\u{feff}{SECRET}\r\n")).status, 0);
    assert!(server.request().is_some_and(|request| request.contains(&format!("Bearer {SECRET}\r\n"))));
    drain(format!("{SECRET}\r")).assert_failed(1, "the lines end in CR alone");
}

#[test]
fn control_and_direction_characters_never_reach_the_terminal() {
    let directory = tempfile::tempdir().expect("a directory");
    let here = directory.path();
    let text = "a\u{1b}[2J\r\u{9b}\u{202e}\u{e0041}b";
    let _server = Server::unix(here, 200, json!({ "done": text, "warnings": [text] }));
    let is_plain = |output: &str| output.bytes().all(|byte| matches!(byte, b'\n' | b' '..=b'~'));
    for (arguments, status) in [("10.0.2.21", 0), ("10.0.2.21 --json", 0), ("--\u{9b}\u{202e}", 2)] {
        let ran = run(here, &format!("drain {arguments}"), &[], "");
        assert!(ran.status == status && is_plain(&ran.stdout) && is_plain(&ran.stderr), "{ran:?}");
        if arguments.ends_with("--json") {
            assert_eq!(serde_json::from_str::<serde_json::Value>(&ran.stdout).expect("JSON")["done"], text);
        }
    }
}
