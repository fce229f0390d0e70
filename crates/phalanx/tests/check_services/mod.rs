//! `phalanx check` with a file that has only services.

use std::io::Write as _;
use std::process::{Command, Output, Stdio};

use crate::text;

const WEB: &str = r#"[[service]]
name = "web"
address = "198.51.100.1"
port = 80
method = "l2"
backend = [{ address = "203.0.113.21" }]
"#;

/// Runs `phalanx check OPTIONS /dev/stdin` on a pipe, which it can read only once.
fn check(options: &[&str], content: &str) -> Output {
    let mut child = Command::new(env!("CARGO_BIN_EXE_phalanx"))
        .arg("check")
        .args(options)
        .arg("/dev/stdin")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("run");
    child.stdin.take().expect("a pipe").write_all(content.as_bytes()).expect("write");
    child.wait_with_output().expect("wait")
}

#[track_caller]
fn assert_rejected(output: &Output, words: &str) {
    assert!(output.status.code() == Some(2) && text(&output.stderr).contains(words), "{output:?}");
}

#[test]
fn shown_services_keep_an_escaped_direction_character() {
    let content = format!("{WEB}health = {{ kind = 'http', expect_body = '\"\u{202e}\u{e0041}' }}\n");
    let [toml, json] =
        [&["--show"][..], &["--show", "--json"]].map(|options| text(&check(options, &content).stdout));
    assert!(toml.is_ascii() && json.is_ascii() && json.contains("\\u202e\\udb40\\udc41"), "{toml}{json}");
    assert_eq!(text(&check(&["--show", "--json"], &toml).stdout), json);
}

#[test]
fn services_are_accepted_as_toml_and_json() {
    let shown = [&["--show"][..], &["--show", "--json"]].map(|options| text(&check(options, WEB).stdout));
    assert!(shown[1].starts_with('{'), "{shown:?}");
    for content in [WEB, &shown[0], &shown[1]] {
        let output = check(&[], content);
        assert!(output.status.success() && text(&output.stdout).contains("OK: 1 service "), "{output:?}");
    }
}

#[test]
fn stateless_is_suggested_only_for_dns_over_udp() {
    for (port, lines, is_suggested) in [
        ("53", "protocol = 'udp'", true),
        ("53", "protocol = 'udp'\nstateless = true", false),
        ("53", "protocol = 'udp'\nlog_connections = true", false),
        ("53", "", false),
        ("443", "protocol = 'udp'", false),
    ] {
        let output = check(&[], &format!("{}{lines}\n", WEB.replace("80", port)));
        assert!(output.status.success(), "{output:?}");
        assert_eq!(text(&output.stdout).contains("stateless = true"), is_suggested, "{port} {lines}");
    }
}

#[test]
fn errors_and_warnings_have_their_file_and_line() {
    assert_rejected(&check(&[], &WEB.replace("80", "99999")), "/dev/stdin:4: service.port");
    assert_rejected(&check(&[], &WEB.replace("\"web\"", "\"web")), "/dev/stdin: 1 error");
    let warned = check(&[], &format!("{WEB}all_down = \"refuse\"\n"));
    assert!(warned.status.success() && text(&warned.stdout).contains("/dev/stdin:7: warning"), "{warned:?}");
}

#[test]
fn script_check_is_rejected_as_by_apply() {
    let script = format!("{WEB}health = {{ kind = \"script\", command = [\"/bin/true\"] }}\n");
    assert_rejected(&check(&[], &script), "/dev/stdin:7: ");
}

#[test]
fn misspelled_header_does_not_demand_a_members_sections() {
    const MISSING: &str = "the section is missing";
    for (content, words) in [
        (WEB.replace("[[service]]", "[[services]]"), "/dev/stdin:1: services: unknown field"),
        (format!("{WEB}[helth]\nkind = \"tcp\"\n"), "/dev/stdin:7: helth: unknown field"),
    ] {
        let output = check(&[], &content);
        assert_rejected(&output, words);
        assert!(!text(&output.stderr).contains(MISSING), "{output:?}");
        assert_rejected(&check(&["--config"], &content), MISSING);
    }
    for section in ["member", "cluster", "forwarder", "admin", "log", "kubernetes"] {
        assert_rejected(&check(&[], &format!("{WEB}[{section}]\n")), MISSING);
    }
}

#[test]
fn incomplete_configuration_is_still_rejected() {
    assert_rejected(&check(&["--config"], WEB), "[member]");
    assert_rejected(&check(&[], ""), "error");
    // The error names a line, so the text has reached the configuration's reader.
    assert_rejected(&check(&[], &format!("{WEB}[member]\nwieght = 1\n")), "/dev/stdin:8: member.wieght");
}

#[test]
fn wrong_files_are_refused_within_a_limit_on_memory() {
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("wrong");
    for (objects, words) in [(50_000, "at least 980 more errors"), (1_900_000, "too many sections")] {
        std::fs::write(&file, format!("[{}{{}}]", "{\"a\":1},".repeat(objects))).expect("write");
        let limited = ["-c", "ulimit -d 200000 && exec \"$0\" check \"$1\"", env!("CARGO_BIN_EXE_phalanx")];
        assert_rejected(&Command::new("sh").args(limited).arg(&file).output().expect("run"), words);
    }
}
