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

mod address;
mod bridge_netfilter;
mod change_monitor;
pub mod classic_bpf;
mod default_route;
mod discovery;
mod error;
mod ethernet_sender;
mod input_detour;
mod input_filter;
mod kernel_version;
mod link;
mod link_counters;
mod link_settings;
mod local_rule;
mod multicast_groups;
mod nat_exemptions;
mod neighbour;
mod nftables;
mod nic_offloads;
mod output_table;
mod packet_socket;
mod route;
mod route_probe;
mod routed_sender;
mod routing_rule;
mod sender_filter;
mod socket;
mod socket_option;
mod stacked_interfaces;
mod tc;
mod tcx;
mod tun;
mod tunnel_sockets;
mod xdp_features;

pub use address::Address;
pub use bridge_netfilter::bridges_call_netfilter;
pub use change_monitor::{Monitor, NetworkChanges, Waker};
pub use classic_bpf::BpfInstruction;
pub use default_route::remote_addresses;
pub use discovery::{DiscoveryPacket, DiscoverySocket};
pub use error::Error;
pub use ethernet_sender::{FrameSender, MarkedSender};
pub use input_detour::{DetourRules, Entrance, InputDetour, ProbeTrap, TrapRules, restore_duplicate};
pub use input_filter::{RulesetMonitor, has_input_filter, has_legacy_input_filter, has_legacy_nat, has_nat};
pub use kernel_version::{is_kernel_at_least, kernel_release};
pub use link::{LOOPBACK, Link, Mac, Veth};
pub use link_counters::received_packets;
pub use link_settings::SourceValidation;
pub use local_rule::HiddenRoutes;
pub use nat_exemptions::{Exemption, Exemptions, NatExemptions};
pub use neighbour::{Neighbour, Reachability};
pub use nic_offloads::{
    LroError, has_checksum_offload, has_lro, merge_received, prepare_xdp_peer, switch_lro_off_below,
    switch_offloads_off,
};
pub use packet_socket::{EthernetSocket, capture_ipv4, capture_sent_resets};
pub use route::{
    Family, KERNEL, LOCAL_TABLE, Lookup, MAIN_TABLE, NextHop, ResolvedRoute, Route, RouteKind, STATIC,
};
pub use route_probe::lacks_route;
pub use routed_sender::{RoutedLink, RoutedSender};
pub use routing_rule::{BlackholeRule, ListedRule, Rule, RuleTag};
pub use sender_filter::{AddressPorts, SenderFilter, SenderRules};
pub use socket::Netlink;
pub use socket_option::{set_option, set_receive_buffer, set_send_buffer};
pub use stacked_interfaces::{bond_port_macs, nics, stack};
pub use tc::{BpfFilter, Filter};
pub use tcx::{AttachedProgram, LoadedProgram, Tcx, TcxLink, has_tcx_on_egress};
pub use tun::Tun;
pub use tunnel_sockets::{Decapsulated, TunnelReceiver, tunnel_socket};
pub use xdp_features::Netdev;

/// The result type of this crate's operations.
pub type Result<T, E = Error> = std::result::Result<T, E>;
