//! Runs `phalanx lab` as an unprivileged user.

use std::fs;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Output};

use phalanx_integration::{NOBODY, open_directory, program};
use serde_json::Value;

fn lab(words: &[&str]) -> Output {
    let directory = open_directory();
    let copy = directory.path().join("phalanx");
    fs::copy(program(), &copy).expect("copy the program");
    let mut command = Command::new(&copy);
    command.args(["lab", "--quiet", "--json", "--connections", "300", "--duration", "8s"]).args(words);
    command.env("TMPDIR", directory.path()).current_dir(directory.path());
    command.uid(NOBODY).gid(NOBODY);
    let output = command.output().expect("run");
    // Only the copied binary may remain.
    let left: Vec<_> =
        fs::read_dir(directory.path()).expect("read").map(|entry| entry.expect("entry").path()).collect();
    assert_eq!(left, [copy], "the lab cleans up");
    output
}

const SCENARIO: &[&str] =
    &["--add-backend", "300ms", "--add-backend", "500ms", "--drain-backend", "1@800ms", "--kill", "2@2s"];

fn report(output: &Output) -> Value {
    let text = String::from_utf8_lossy(&output.stdout);
    println!("{text}{}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_str(&text).expect("a report in JSON; does this kernel allow user namespaces?")
}

#[test]
fn rootless_lab_breaks_nothing() {
    let output = lab(SCENARIO);
    let report = report(&output);
    assert_eq!(report["broken"], 0);
    assert!(report["opened"].as_u64().expect("a number") >= 300);
    assert!(report["deviating_share"].as_f64().expect("a share") >= 1.0 / 3.0);
    assert_eq!(output.status.code(), Some(0));
}

#[test]
fn rootless_lab_without_replication_exits_with_1() {
    let output = lab(&[SCENARIO, &["--no-replication"]].concat());
    let report = report(&output);
    assert!(report["broken"].as_u64().expect("a number") > 0);
    assert_eq!(output.status.code(), Some(1));
}

#[test]
fn rootless_lab_reports_that_bpf_needs_root() {
    for forwarder in ["xdp", "tc"] {
        let output = lab(&["--forwarder", forwarder]);
        let stderr_text = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(stderr_text.trim().lines().count(), 1, "{stderr_text}");
        let advice = format!("as root, or without --forwarder {forwarder}");
        assert!(stderr_text.contains("BPF") && stderr_text.contains(&advice), "{stderr_text}");
        assert_ne!(output.status.code(), Some(0));
    }
}
