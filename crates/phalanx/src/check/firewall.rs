//! What `phalanx check` says about this host's firewall.

use std::io::{self, ErrorKind};

use phalanx_config::{BypassFirewall, Config, first};
use phalanx_host::firewall::{check_kernel, has_filter};
use phalanx_linux::{Netlink, Tun};

/// The remedies for a missing TUN device.
const PROVIDE_TUN: &str =
    "load the module tun, pass the device to the container, or set forwarder.bypass_firewall = true";

/// Returns why a member with `config` would not start on this kernel, or could not ask this host's firewall.
pub(super) fn warning(config: &Config) -> Option<String> {
    if config.forwarder.bypass_firewall == BypassFirewall::All {
        return None;
    }
    if let Err(error) = check_kernel() {
        return Some(format!("a member would refuse this file: {error}"));
    }
    let error = tun_error().filter(|_| has_filter())?;
    Some(format!(
        "/dev/net/tun cannot be opened ({error}), so the member cannot ask this host's firewall, and would drop new \
         connections: {PROVIDE_TUN}"
    ))
}

/// Names the ports to open, if this host has a firewall. Only root can tell.
pub(super) fn notes(config: &Config) -> Vec<String> {
    if config.forwarder.bypass_firewall == BypassFirewall::All {
        return Vec::new();
    }
    if !has_filter() {
        let note = |error| {
            format!(
                "/dev/net/tun cannot be opened ({error}), so the member would drop new connections once this host has a \
                 firewall: {PROVIDE_TUN}"
            )
        };
        return tun_error().map(note).into_iter().collect();
    }
    let services = config.own_share(&config.services);
    let asked = services.iter().filter(|service| config.forwarder.bypass_firewall.asks_about(service));
    let ports = first(asked.map(|service| format!("{} for {}", service.firewall_port(), service.name)));
    // The file does not show the applied services.
    let ports = if ports.is_empty() { "the port of each service".to_owned() } else { ports.join(", ") };
    let mut notes =
        vec![format!("this host's firewall applies to the VIPs, so it must admit the clients: open {ports}")];
    let is_strict = |name: &&String| {
        let strict = |mut netlink: Netlink| {
            netlink.link(name).and_then(|link| netlink.has_strict_reverse_path(link.index))
        };
        Netlink::open().and_then(strict).unwrap_or(false)
    };
    if let Some(interface) = config.forwarder.interfaces.iter().find(is_strict) {
        notes.push(format!(
            "rp_filter is strict on {interface}, so it drops the clients whose route back uses another interface: set \
             it to 2 if there are any"
        ));
    }
    notes
}

/// Returns why the daemon could not open `/dev/net/tun`. It runs as root, so a refusal of another user says nothing.
fn tun_error() -> Option<io::Error> {
    let is_root = rustix::process::geteuid().is_root();
    Tun::check_access().err().filter(|error| is_root || error.kind() != ErrorKind::PermissionDenied)
}
