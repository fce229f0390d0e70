//! Runs commands in network namespaces.

use std::process::{Command, Output, Stdio};

use phalanx_lab::netns::Netns;

/// Runs a command in a namespace, and returns its status and output.
pub fn output(netns: &Netns, command: &mut Command) -> Output {
    let child = netns.spawn(command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()));
    child.expect("it is in PATH").wait_with_output().expect("an end")
}

/// Runs a command in a namespace, asserts that it succeeds, and returns its output.
#[track_caller]
pub fn stdout_of(netns: &Netns, command: &mut Command) -> String {
    let output = output(netns, command);
    assert!(output.status.success(), "{command:?}: {output:?}");
    text(&output.stdout)
}

/// Runs `ip` in a namespace, asserts that it succeeds, and returns its output.
///
/// An IPv6 address is added with `nodad`. Otherwise nothing could bind to it until a kernel worker has run, even on `lo`.
#[track_caller]
pub fn ip(netns: &Netns, arguments: &str) -> String {
    let adds_ipv6_address = arguments.contains("address add ") && arguments.contains(':');
    stdout_of(netns, Command::new("ip").args(arguments.split(' ')).args(adds_ipv6_address.then_some("nodad")))
}

/// Returns the number of packets that an interface has received. A merged one counts once.
#[track_caller]
pub fn received_packets(netns: &Netns, interface: &str) -> u64 {
    let links: serde_json::Value =
        serde_json::from_str(&ip(netns, &format!("-json -stats link show {interface}"))).expect("JSON");
    links[0]["stats64"]["rx"]["packets"].as_u64().expect("a counter")
}

/// Converts a command's output to text.
pub fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Runs an nftables script in the namespace, and returns its output.
///
/// # Panics
/// If `nft` fails.
pub fn nft(netns: &Netns, script: &str) -> String {
    stdout_of(netns, Command::new("nft").arg(script))
}
