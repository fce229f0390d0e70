//! Small synchronous wrappers of Linux's network interfaces.
//!
//! | module | entry points |
//! |---|---|
//! | `rtnetlink` | [`Netlink`] reads and changes links, addresses, routes, rules, neighbours and tc filters. [`Monitor`] reports changes. |
//! | `nftables` | Tables that end with the process, such as [`InputDetour`], [`NatExemptions`] and [`SenderFilter`]. |
//! | `sockets` | [`PacketSocket`], on which [`FrameSender`] and [`DiscoverySocket`] are built, and [`RoutedSender`] and [`TunnelReceiver`]. |
//! | [`ping`] | Echo requests, their replies and their sockets. |
//! | others | [`Tcx`] attaches BPF programs, [`Netdev`] queries XDP features, and [`Tun`] creates a TUN device. |
//!
//! Each socket stays in the network namespace of the thread that opened it.
//!
//! Invariant: this crate knows nothing of Phalanx. Its API does not expose the types of `netlink-packet-route`, whose
//! names change with every release.

mod bridge_netfilter;
pub mod classic_bpf;
mod error;
pub mod ip_packet;
mod kernel_version;
mod late_close;
mod link_counters;
mod nftables;
mod nic_offloads;
pub mod ping;
mod rtnetlink;
mod sockets;
mod tcx;
mod tun;
mod xdp_features;

pub use bridge_netfilter::bridges_call_netfilter;
pub use classic_bpf::BpfInstruction;
pub use error::Error;
pub use kernel_version::{is_kernel_at_least, kernel_release};
pub use late_close::LateClose;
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
pub use rtnetlink::link::{LOOPBACK, Mac, NetworkLink, Veth};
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
pub use sockets::capture::{capture_ipv4, capture_sent_resets};
pub use sockets::discovery::{DiscoveryPacket, DiscoverySocket};
pub use sockets::ethernet_sender::{FrameSender, MarkedSender};
pub use sockets::options::{attach_filter, int_option, set_option, set_receive_buffer, set_send_buffer};
pub use sockets::packet::{Framing, LinkAddress, PacketSocket};
pub use sockets::route_probe::lacks_route;
pub use sockets::routed_sender::{RoutedLink, RoutedSender};
pub use sockets::tunnel::{Decapsulated, TunnelReceiver, tunnel_socket};
pub use tcx::{AttachedProgram, LoadedProgram, Tcx, TcxLink, has_tcx_on_egress};
pub use tun::Tun;
pub use xdp_features::Netdev;

/// The result type of this crate's operations.
pub type Result<T, E = Error> = std::result::Result<T, E>;
