//! `phalanx lab` with each forwarder: a backend is added, one is drained, and a member is killed.

use std::process::{Command, Stdio};

use phalanx_integration::{PrintLogsOnPanic, program};
use serde_json::Value;

use crate::network_fixture::require_guest;

/// As many as the guest's single emulated CPU serves comfortably.
const CONNECTIONS: u64 = 100;

fn lab_breaks_nothing(forwarder: &str) {
    require_guest();
    let directory = phalanx_integration::directory();
    let _logs = PrintLogsOnPanic(directory.path().to_owned());
    let output = Command::new(program())
        .args(["lab", "--quiet", "--json", "--short-rate", "10", "--forwarder", forwarder])
        .args(["--connections", &CONNECTIONS.to_string(), "--keep"])
        .arg(directory.path())
        .stderr(Stdio::inherit())
        .output()
        .expect("run the lab");
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{}\n{text}", output.status);

    let report: Value = serde_json::from_str(&text).expect("a JSON report");
    println!("{forwarder}: {} of {} connections broken", report["broken"], report["opened"]);
    assert_eq!(report["broken"], 0, "{text}");
    assert!(report["completed"].as_u64() >= Some(CONNECTIONS), "{text}");
    // About half are expected; with so few connections the share varies widely.
    assert!(
        report["deviating_share"].as_f64() >= Some(0.25),
        "too few connections need their records: {text}"
    );
}

#[test]
fn lab_breaks_no_connection_with_raw_sockets() {
    lab_breaks_nothing("rawsock");
}

#[test]
fn lab_breaks_no_connection_with_xdp() {
    lab_breaks_nothing("xdp");
}
