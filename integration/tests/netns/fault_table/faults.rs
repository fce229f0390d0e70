//! The faults, their repairs, and the problems that they may cause.

use std::time::Duration;

use phalanx_config::{GOSSIP_PORT, HANDOFF_PORT, TRANSFER_PORT};
use phalanx_integration::clients::Kind;
use phalanx_integration::network::{Family, attach_accepting_program};
use phalanx_integration::{forwarder, ip, nft};
use phalanx_lab::netns::Netns;
use phalanx_linux::TcxLink;

use super::Target;
use super::recipes::{BYSTANDER, Recipe, Site};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    PowerLoss,
    /// SIGKILL for the daemon.
    Kill,
    /// As by `systemctl restart`.
    Restart,
    /// The same, on all members at once.
    RestartAll,
    /// SIGSTOP for the daemon.
    Pause,
    /// The NIC towards the clients loses its carrier.
    Cable,
    /// It keeps its carrier, but its switch port passes no frames.
    SilentPort,
    /// The default route.
    LostRoute,
    /// The default route leads to a live host that does not forward.
    WrongGateway,
    /// The host's firewall drops a port.
    GossipBlocked,
    TransferBlocked,
    /// The switch drops them, because the forwarders see hand-offs before the host's firewall does.
    HandOffsBlocked,
    /// Another tc program attaches in front, and accepts every packet.
    ForeignProgram,
}

pub(super) const FAULTS: [Fault; 13] = [
    Fault::PowerLoss,
    Fault::Kill,
    Fault::Restart,
    Fault::RestartAll,
    Fault::Pause,
    Fault::Cable,
    Fault::SilentPort,
    Fault::LostRoute,
    Fault::WrongGateway,
    Fault::GossipBlocked,
    Fault::TransferBlocked,
    Fault::HandOffsBlocked,
    Fault::ForeignProgram,
];

/// What a member reports that has lost its only NIC, and what the others report about it.
const OF_ISOLATION: &[&str] = &[
    "backend_unhealthy",
    "backends_unreachable",
    "bfd_down",
    "bgp_peering_down",
    "clients_unreachable",
    "interface_unavailable",
    "member_down",
    "member_isolated",
    "no_next_hop",
    "router_silent",
    "service_fails_open",
    "vip_not_advertised",
];

impl Fault {
    pub(super) fn applies(self, target: Target) -> bool {
        self != Self::RestartAll || target == Target::Holder && forwarder().is_in_kernel()
    }

    /// Returns true if the server on the member is out of the clients' reach.
    pub(super) fn takes_server(self, recipe: Recipe) -> bool {
        if recipe == Recipe::SharedHosts {
            return matches!(self, Self::PowerLoss | Self::Cable | Self::SilentPort);
        }
        recipe == Recipe::FloatingIp
            && matches!(
                self,
                Self::PowerLoss | Self::Cable | Self::SilentPort | Self::LostRoute | Self::WrongGateway
            )
    }

    /// Returns true if the member runs, but reaches no other host.
    pub(super) fn cuts_off(self, recipe: Recipe) -> bool {
        matches!(self, Self::Cable | Self::SilentPort) && recipe != Recipe::TwoNics
    }

    /// Returns true if the daemon that relays the connections of its host's programs stops (docs/reference/floating-ip.md).
    pub(super) fn may_break(self, recipe: Recipe, kind: Kind) -> bool {
        (self, recipe, kind) == (Self::RestartAll, Recipe::FloatingIp, Kind::OnMember)
    }

    /// The longest that a client may wait. docs/reference/failures.md has the measured stalls.
    ///
    /// TCP retransmits after 0.2, 0.6, 1.4, 3, 6.2 and 12.6 s, so each limit lies between two of these times.
    pub(super) fn stall_limit(self, recipe: Recipe) -> Duration {
        Duration::from_secs(match self {
            // New connections wait about 4 s, until the server on the member has failed its checks.
            _ if self.takes_server(recipe) => 10,
            // The README has 0.3 s, and 1 s for a new connection.
            Self::PowerLoss if recipe == Recipe::Pair => 2,
            // The manual has up to 1.5 s.
            Self::PowerLoss | Self::Kill | Self::Restart | Self::Pause => 5,
            Self::GossipBlocked | Self::TransferBlocked | Self::ForeignProgram => 5,
            // These come within a minute of a merge, for which the manual has 3 s. With two NICs, it has 4 s.
            Self::Cable | Self::SilentPort => 10,
            // The manual has 2 to 4 s.
            Self::LostRoute | Self::WrongGateway | Self::HandOffsBlocked => 10,
            // The manual has 7 s.
            Self::RestartAll => 15,
        })
    }

    /// The problems that name the cause. One of them must be reported.
    pub(super) fn causes(self, recipe: Recipe) -> &'static [&'static str] {
        match (self, recipe) {
            (Self::Restart | Self::RestartAll, _) => &[],
            (Self::PowerLoss | Self::Kill, _) => &["member_down"],
            (Self::Pause, _) => &["member_down", "member_paused"],
            (Self::Cable, _) => &["interface_unavailable"],
            (Self::SilentPort, Recipe::TwoNics) => &["clients_unreachable"],
            (Self::SilentPort, _) => &["member_down"],
            (Self::LostRoute | Self::WrongGateway, Recipe::Direct) => &[],
            (Self::LostRoute | Self::WrongGateway, _) => &["clients_unreachable"],
            (Self::GossipBlocked, _) => &["gossip_port_blocked"],
            (Self::TransferBlocked, _) => &["transfer_port_blocked"],
            (Self::HandOffsBlocked, _) => &["handoffs_blocked"],
            // With two NICs, no echo passes the one that has the program.
            (Self::ForeignProgram, _) if recipe == Recipe::TwoNics || forwarder().as_str() != "tc" => &[],
            (Self::ForeignProgram, _) => &["forwarder_bypassed"],
        }
    }

    /// The further problems that are true.
    pub(super) fn consequences(self, recipe: Recipe) -> &'static [&'static str] {
        match (self, recipe) {
            (Self::Cable | Self::SilentPort, Recipe::TwoNics) => {
                &["clients_unreachable", "member_not_on_lan", "router_misses_member"]
            }
            (Self::Cable | Self::SilentPort, _) => OF_ISOLATION,
            // The first member to return waits for its successor, and nobody serves meanwhile.
            (Self::RestartAll, _) => &["member_cannot_join"],
            (Self::PowerLoss, Recipe::FloatingIp | Recipe::SharedHosts) => {
                &["backend_unhealthy", "no_next_hop"]
            }
            (Self::LostRoute | Self::WrongGateway, Recipe::FloatingIp) => &["backend_unhealthy"],
            (Self::HandOffsBlocked, Recipe::Bgp | Recipe::SharedHosts) => &["member_isolated"],
            // Each member suspects the other, so both claim the addresses until one cedes them.
            (Self::HandOffsBlocked, Recipe::Pair | Recipe::TwoNics | Recipe::Direct | Recipe::FloatingIp) => {
                &["split_brain"]
            }
            _ => &[],
        }
    }

    /// Returns what must live until the repair.
    pub(super) fn inject(self, site: &mut Site, id: u32) -> Option<TcxLink> {
        match self {
            Self::PowerLoss => site.daemons.cut_power(id, || set_ports(&site.network.switch, id, "down")),
            Self::Kill => site.daemons.kill(id),
            Self::Restart => site.restart(&[id]),
            Self::RestartAll => site.restart(&Vec::from_iter(1..=site.recipe.members())),
            Self::Pause => site.pause(id),
            Self::Cable => set_front_port(site, id, "down"),
            Self::SilentPort => set_front_port(site, id, "nomaster"),
            Self::LostRoute => _ = ip(site.host(id), "route del default"),
            Self::WrongGateway => {
                _ = ip(
                    site.host(id),
                    &format!("route replace default via {}", Family::V4.address(1, BYSTANDER)),
                )
            }
            Self::GossipBlocked => block(site.host(id), &format!("udp dport {GOSSIP_PORT}")),
            Self::TransferBlocked => block(site.host(id), &format!("udp dport {TRANSFER_PORT}")),
            Self::HandOffsBlocked => {
                let port = format!("port{}-{}", site.recipe.cluster_subnet(), 10 + id);
                let chain = format!(
                    "type filter hook ingress device \"{port}\" priority 0; udp dport {HANDOFF_PORT} drop;"
                );
                nft(&site.network.switch, &format!("table netdev fault {{ chain c {{ {chain} }}; }}"));
            }
            Self::ForeignProgram => return Some(attach_accepting_program(site.host(id))),
        }
        None
    }

    pub(super) fn repair(self, site: &mut Site, id: u32, injected: Option<TcxLink>) {
        match self {
            Self::PowerLoss => {
                set_ports(&site.network.switch, id, "up");
                site.daemons.spawn(id);
            }
            Self::Kill => site.daemons.spawn(id),
            Self::Restart | Self::RestartAll => {}
            Self::Pause => site.resume(id),
            Self::Cable => set_front_port(site, id, "up"),
            Self::SilentPort => set_front_port(site, id, "master subnet1"),
            Self::LostRoute | Self::WrongGateway => {
                _ = ip(site.host(id), &format!("route replace default via {}", Family::V4.router()))
            }
            Self::GossipBlocked | Self::TransferBlocked => _ = nft(site.host(id), "delete table inet fault"),
            Self::HandOffsBlocked => _ = nft(&site.network.switch, "delete table netdev fault"),
            Self::ForeignProgram => drop(injected),
        }
    }
}

fn set_front_port(site: &Site, id: u32, setting: &str) {
    ip(&site.network.switch, &format!("link set port1-{} {setting}", 10 + id));
}

fn set_ports(switch: &Netns, id: u32, setting: &str) {
    for segment in [1, 2] {
        ip(switch, &format!("link set port{segment}-{} {setting}", 10 + id));
    }
}

fn block(host: &Netns, selector: &str) {
    nft(
        host,
        &format!("table inet fault {{ chain c {{ type filter hook input priority 0; {selector} drop; }}; }}"),
    );
}
