//! The steps that a backend needs, and the commands that apply and revert them. Nothing here reads or changes the host.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use phalanx_host::PLACEHOLDER_ADDRESS;

/// The label of the IPv4 VIPs that this command and its script add.
pub(super) const LABEL: &str = "lo:phalanx";

/// Waits for udev, which applies the distribution's sysctls to new devices and would overwrite ours.
const SETTLE: &str = "[ ! -d /run/udev ] || udevadm settle || true";

/// How members forward to the backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
pub(super) enum Method {
    /// Plain frames on the members' segment.
    L2,
    /// IP in IP.
    Ipip,
    /// IP in UDP.
    Gue,
    /// Translated packets. Such a backend needs only a route, which the command explains.
    Nat,
    /// Packets with a translated source. Such a backend needs nothing.
    Snat,
}

/// The address families of a tunnel's outer header.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
pub(super) enum Outer {
    Ipv4,
    Ipv6,
    Both,
}

/// One VIP of a backend, and the forwarding method by which its packets arrive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Setup {
    pub(super) vip: IpAddr,
    pub(super) method: Method,
    pub(super) outer: Outer,
    pub(super) gue_port: u16,
    /// True if the server is also a member.
    pub(super) member: bool,
}

/// A fallback tunnel device. Its module creates it, and it decapsulates packets from any sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Tunnel {
    /// The kernel's tunnel device for IPv4 in IPv4.
    Tunl0,
    /// The kernel's tunnel device for IPv6 in IPv4.
    Sit0,
    /// The kernel's tunnel device for IPv4 or IPv6 in IPv6.
    Ip6tnl0,
}

/// A sysctl that a backend needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Sysctl {
    /// Do not answer ARP requests for addresses of other interfaces, such as a VIP on `lo`.
    ArpIgnore,
    /// Do not use a VIP as the sender of ARP requests, which would teach the router this server's MAC address.
    ArpAnnounce,
    /// Replies leave through another device than the tunnel. The kernel uses the higher of this value and `all.rp_filter`, so loose
    /// mode (2) holds whatever the host has set.
    LooseReversePath(Tunnel),
    /// A member's health checks of its own server come from a local address.
    AcceptLocal(Tunnel),
    /// Enables IPv6 on a tunnel device, because new devices inherit `default.disable_ipv6`.
    EnableIpv6(Tunnel),
}

/// One change to the host. Steps are applied in the order of the variants: the VIP comes last, when ARP no longer advertises it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Step {
    Sysctl(Sysctl),
    /// Makes the tunnel device `ip6tnl0` accept both inner IPv4 and inner IPv6.
    Ip6tnlModeAny,
    /// Gives a tunnel device a placeholder address. See [`PLACEHOLDER_ADDRESS`].
    Placeholder(Tunnel),
    Up(Tunnel),
    GuePort {
        ipv6: bool,
        port: u16,
    },
    Vip(IpAddr),
}

/// A command that applies or reverts a step. It displays as a shell command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Runs `ip` with these space-separated arguments.
    Ip(String),
    /// Writes a value to a sysctl.
    Sysctl(Sysctl, String),
}

/// The kernel modules that `setups` need. `--undo` never unloads them, because all network namespaces share them.
pub(super) fn modules(setups: &[Setup]) -> Vec<&'static str> {
    let tunnels: BTreeSet<Tunnel> = setups.iter().flat_map(Setup::tunnels).collect();
    let gue = setups.iter().any(|setup| setup.method == Method::Gue).then_some("fou");
    tunnels.into_iter().map(Tunnel::module).chain(gue).collect()
}

/// The steps that `setups` need once the modules are loaded, in the order of application.
pub(super) fn steps(setups: &[Setup]) -> BTreeSet<Step> {
    let mut steps = BTreeSet::new();
    for setup in setups {
        steps.insert(Step::Vip(setup.vip));
        // IPv6 needs no counterpart: the kernel answers neighbour solicitations only for addresses of the receiving interface.
        if setup.vip.is_ipv4() {
            steps.extend([Sysctl::ArpIgnore, Sysctl::ArpAnnounce].map(Step::Sysctl));
        }
        for tunnel in setup.tunnels() {
            let ipv6 = tunnel == Tunnel::Ip6tnl0;
            steps.insert(Step::Up(tunnel));
            steps.extend(ipv6.then_some(Step::Ip6tnlModeAny));
            steps.extend(
                (setup.method == Method::Gue).then_some(Step::GuePort { ipv6, port: setup.gue_port }),
            );
            if setup.vip.is_ipv4() {
                steps.extend([Step::Placeholder(tunnel), Step::Sysctl(Sysctl::LooseReversePath(tunnel))]);
                steps.extend(setup.member.then_some(Step::Sysctl(Sysctl::AcceptLocal(tunnel))));
            } else {
                steps.insert(Step::Sysctl(Sysctl::EnableIpv6(tunnel)));
            }
        }
    }
    steps
}

/// A POSIX shell script that applies `setups`, which differ only in their VIPs. It can run more than once.
pub(super) fn script(setups: &[Setup]) -> String {
    let mut lines = vec!["#!/bin/sh".to_owned(), format!("# {}", command_line(setups)), "set -e".to_owned()];
    let modules = modules(setups);
    if !modules.is_empty() {
        // A built-in module may be unknown to modprobe. If a module is really missing, a later command fails.
        lines.extend([format!("modprobe -a {} || true", modules.join(" ")), SETTLE.to_owned()]);
    }
    lines.extend(steps(setups).iter().map(|step| match step.guard() {
        Some(guard) => format!("{guard} || {}", step.action()),
        None => step.action().to_string(),
    }));
    lines.join("\n") + "\n"
}

fn command_line(setups: &[Setup]) -> String {
    fn name(value: &impl ValueEnum) -> String {
        value.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }
    let vips: Vec<String> = setups.iter().map(|setup| setup.vip.to_string()).collect();
    let mut words = vec![format!("phalanx backend-setup --vip {}", vips.join(","))];
    if let Some(Setup { method, outer, gue_port, member, .. }) = setups.first() {
        words.push(format!("--method {}", name(method)));
        words.extend((*method != Method::L2).then(|| format!("--outer {}", name(outer))));
        words.extend((*method == Method::Gue).then(|| format!("--gue-port {gue_port}")));
        words.extend(member.then(|| "--member".to_owned()));
    }
    words.join(" ") + " --print"
}

impl Setup {
    fn tunnels(&self) -> Vec<Tunnel> {
        let over_ipv4 = if self.vip.is_ipv4() { Tunnel::Tunl0 } else { Tunnel::Sit0 };
        match (self.method, self.outer) {
            (Method::L2 | Method::Nat | Method::Snat, _) => vec![],
            (_, Outer::Ipv4) => vec![over_ipv4],
            (_, Outer::Ipv6) => vec![Tunnel::Ip6tnl0],
            (_, Outer::Both) => vec![over_ipv4, Tunnel::Ip6tnl0],
        }
    }
}

impl Tunnel {
    pub(super) const ALL: [Self; 3] = [Self::Tunl0, Self::Sit0, Self::Ip6tnl0];

    pub(super) const fn device(self) -> &'static str {
        match self {
            Self::Tunl0 => "tunl0",
            Self::Sit0 => "sit0",
            Self::Ip6tnl0 => "ip6tnl0",
        }
    }

    pub(super) const fn module(self) -> &'static str {
        match self {
            Self::Tunl0 => "ipip",
            Self::Sit0 => "sit",
            Self::Ip6tnl0 => "ip6_tunnel",
        }
    }
}

impl Sysctl {
    pub(super) fn name(self) -> String {
        let (family, device, setting) = match self {
            Self::ArpIgnore => ("ipv4", "all", "arp_ignore"),
            Self::ArpAnnounce => ("ipv4", "all", "arp_announce"),
            Self::LooseReversePath(tunnel) => ("ipv4", tunnel.device(), "rp_filter"),
            Self::AcceptLocal(tunnel) => ("ipv4", tunnel.device(), "accept_local"),
            Self::EnableIpv6(tunnel) => ("ipv6", tunnel.device(), "disable_ipv6"),
        };
        format!("net.{family}.conf.{device}.{setting}")
    }

    /// The value to set, followed by the stricter values that are left as they are.
    pub(super) const fn values(self) -> &'static [&'static str] {
        match self {
            Self::ArpIgnore => &["1", "2", "8"],
            Self::ArpAnnounce | Self::LooseReversePath(_) => &["2"],
            Self::AcceptLocal(_) => &["1"],
            Self::EnableIpv6(_) => &["0"],
        }
    }
}

impl Step {
    /// The change to the host that carries out this setup step.
    pub(super) fn action(self) -> Action {
        Action::Ip(match self {
            Self::Sysctl(sysctl) => return Action::Sysctl(sysctl, sysctl.values()[0].to_owned()),
            Self::Ip6tnlModeAny => "-6 tunnel change ip6tnl0 mode any".to_owned(),
            Self::Placeholder(tunnel) => {
                format!("address replace {PLACEHOLDER_ADDRESS}/32 dev {}", tunnel.device())
            }
            Self::Up(tunnel) => format!("link set {} up", tunnel.device()),
            Self::GuePort { ipv6, port } => format!("{}fou add port {port} gue", family_flag(ipv6)),
            // Host scope and a preferred lifetime of 0 keep the server from using a VIP as the source of its own connections.
            Self::Vip(IpAddr::V4(vip)) => format!("address replace {vip}/32 dev lo scope host label {LABEL}"),
            Self::Vip(IpAddr::V6(vip)) => format!("address replace {vip}/128 dev lo nodad preferred_lft 0"),
        })
    }

    /// The action that reverts the step. `previous` is the value that the step replaced, if it sets one.
    pub(super) fn inverse(self, previous: &str) -> Action {
        Action::Ip(match self {
            Self::Sysctl(sysctl) => return Action::Sysctl(sysctl, previous.to_owned()),
            Self::Ip6tnlModeAny => format!("-6 tunnel change ip6tnl0 mode {previous}"),
            Self::Placeholder(tunnel) => {
                format!("address del {PLACEHOLDER_ADDRESS}/32 dev {}", tunnel.device())
            }
            Self::Up(tunnel) => format!("link set {} down", tunnel.device()),
            Self::GuePort { ipv6, port } => format!("{}fou del port {port}", family_flag(ipv6)),
            Self::Vip(vip) => format!("address del {vip}/{} dev lo", if vip.is_ipv4() { 32 } else { 128 }),
        })
    }

    /// A shell condition under which the script skips the action, which would otherwise fail or weaken a setting.
    fn guard(self) -> Option<String> {
        match self {
            Self::Sysctl(sysctl) if sysctl.values().len() > 1 => {
                Some(format!("sysctl -n {} | grep -qx '[{}]'", sysctl.name(), sysctl.values().concat()))
            }
            Self::GuePort { ipv6, port } => {
                Some(format!("ip fou show | grep -qx '{}'", gue_listing(ipv6, port)))
            }
            _ => None,
        }
    }
}

/// How `ip fou show` lists a GUE port that is bound to all addresses.
pub(super) fn gue_listing(ipv6: bool, port: u16) -> String {
    format!("port {port} gue{}", if ipv6 { " -6" } else { "" })
}

const fn family_flag(ipv6: bool) -> &'static str {
    if ipv6 { "-6 " } else { "" }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ip(arguments) => write!(f, "ip {arguments}"),
            Self::Sysctl(sysctl, value) => write!(f, "sysctl -w {}={value}", sysctl.name()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn setup(vip: &str, method: Method, outer: Outer) -> [Setup; 1] {
        [Setup { vip: vip.parse().unwrap(), method, outer, gue_port: 6080, member: false }]
    }

    #[test]
    fn each_combination_loads_only_its_own_modules() {
        for (vip, outer, module) in [
            ("192.0.2.1", Outer::Ipv4, "ipip"),
            ("2001:db8::1", Outer::Ipv4, "sit"),
            ("192.0.2.1", Outer::Ipv6, "ip6_tunnel"),
            ("2001:db8::1", Outer::Ipv6, "ip6_tunnel"),
        ] {
            assert_eq!(modules(&setup(vip, Method::Ipip, outer)), [module]);
            assert_eq!(modules(&setup(vip, Method::Gue, outer)), [module, "fou"]);
            assert_eq!(modules(&setup(vip, Method::L2, outer)), [""; 0]);
        }
    }

    #[test]
    fn vip_is_added_last_and_no_other_interface_loses_its_filter() {
        for method in [Method::L2, Method::Ipip, Method::Gue] {
            let script = script(&setup("192.0.2.1", method, Outer::Both));
            assert!(script.lines().last().unwrap().contains("192.0.2.1/32 dev lo"), "{script}");
            assert!(script.contains("arp_ignore=1") && !script.contains("all.rp_filter"), "{script}");
        }
    }
}
