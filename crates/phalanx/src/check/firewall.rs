//! What `phalanx check` says about this host's firewall.

use phalanx_config::{BypassFirewall, Config, first};
use phalanx_host::firewall::{check_kernel, has_filter};
use phalanx_netlink::Netlink;

/// Returns why a member with `config` would not start on this kernel.
pub(super) fn refusal(config: &Config) -> Option<String> {
    if config.forwarder.bypass_firewall == BypassFirewall::All {
        return None;
    }
    check_kernel().err().map(|error| error.to_string())
}

/// Names the ports to open, if this host has a firewall. Only root can tell.
pub(super) fn notes(config: &Config) -> Vec<String> {
    let services = config.own_share(&config.services);
    let asked = services.iter().filter(|service| config.forwarder.bypass_firewall.asks_about(service));
    let ports = first(asked.map(|service| format!("{} for {}", service.firewall_port(), service.name)));
    // The file does not show the applied services.
    if config.forwarder.bypass_firewall == BypassFirewall::All || !has_filter() {
        return Vec::new();
    }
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
