//! A small synchronous wrapper for rtnetlink (links, addresses, routes, rules, neighbours and tc) and related Linux
//! interfaces.
//!
//! [`Netlink`] sends requests and waits for the replies, and [`Monitor`] reports changes. [`Netdev`] queries the XDP
//! features of interfaces. [`FrameSender`] sends Ethernet frames, [`tunnel_socket`] receives UDP tunnel packets,
//! [`DiscoverySocket`] receives ARP and NDP packets, and [`Tun`] creates a TUN device. Each stays in the network
//! namespace of the thread that opened it.
//!
//! Invariant: this crate knows nothing of Phalanx. Its API does not expose the types of `netlink-packet-route`, whose
//! names change with every release.

mod bridge_netfilter;
pub mod classic_bpf;
mod error;
mod kernel_version;
mod link_counters;
mod nftables;
mod nic_offloads;
mod rtnetlink;
mod sockets;
mod tcx;
mod tun;
mod xdp_features;

pub use bridge_netfilter::bridges_call_netfilter;
pub use classic_bpf::BpfInstruction;
pub use error::Error;
pub use kernel_version::{is_kernel_at_least, kernel_release};
pub use link_counters::received_packets;
pub use nftables::input_detour::{
    DetourRules, Entrance, InputDetour, ProbeTrap, TrapRules, restore_duplicate,
};
pub use nftables::input_filter::{
    RulesetMonitor, has_input_filter, has_legacy_input_filter, has_legacy_nat, has_nat,
};
pub use nftables::nat_exemptions::{Exemption, Exemptions, NatExemptions};
pub use nftables::sender_filter::{AddressPorts, SenderFilter, SenderRules};
pub use nic_offloads::{
    LroError, has_checksum_offload, has_lro, merge_received, prepare_xdp_peer, switch_lro_off_below,
    switch_offloads_off,
};
pub use rtnetlink::address::Address;
pub use rtnetlink::change_monitor::{Monitor, NetworkChanges, Waker};
pub use rtnetlink::default_route::remote_addresses;
pub use rtnetlink::link::{LOOPBACK, Link, Mac, Veth};
pub use rtnetlink::link_settings::SourceValidation;
pub use rtnetlink::local_rule::HiddenRoutes;
pub use rtnetlink::neighbour::{Neighbour, Reachability};
pub use rtnetlink::route::{
    Family, KERNEL, LOCAL_TABLE, Lookup, MAIN_TABLE, NextHop, ResolvedRoute, Route, RouteKind, STATIC,
};
pub use rtnetlink::routing_rule::{BlackholeRule, ListedRule, Rule, RuleTag};
pub use rtnetlink::socket::Netlink;
pub use rtnetlink::stacked_interfaces::{bond_port_macs, nics, stack};
pub use rtnetlink::tc::{BpfFilter, Filter};
pub use sockets::discovery::{DiscoveryPacket, DiscoverySocket};
pub use sockets::ethernet_sender::{FrameSender, MarkedSender};
pub use sockets::options::{set_option, set_receive_buffer, set_send_buffer};
pub use sockets::packet::{EthernetSocket, capture_ipv4, capture_sent_resets};
pub use sockets::route_probe::lacks_route;
pub use sockets::routed_sender::{RoutedLink, RoutedSender};
pub use sockets::tunnel::{Decapsulated, TunnelReceiver, tunnel_socket};
pub use tcx::{AttachedProgram, LoadedProgram, Tcx, TcxLink, has_tcx_on_egress};
pub use tun::Tun;
pub use xdp_features::Netdev;

/// The result type of this crate's operations.
pub type Result<T, E = Error> = std::result::Result<T, E>;
