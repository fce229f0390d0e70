//! A small synchronous wrapper of rtnetlink: links, addresses, routes, rules, neighbours, tc, and a monitor; and frames on a link.
//!
//! [`Netlink`] asks and waits for the answer; [`Monitor`] says that something changed; [`FrameSender`] sends;
//! [`Netdev`] says which interfaces take XDP frames, [`tunnel_socket`] hears datagrams, a [`DiscoverySocket`] those who look for a neighbour,
//! and a [`Tun`] is an interface of one's own.
//! All work in the network namespace that the calling thread is in when they are opened, and stay there.
//!
//! Invariant: this crate knows nothing of Phalanx, and the packet types of `netlink-packet-route`, whose names change with
//! every release, do not appear in its interface.

mod address;
mod discovery;
mod error;
mod frame;
mod groups;
mod link;
mod monitor;
mod neighbour;
mod netdev;
mod offload;
mod route;
mod rule;
mod socket;
mod stack;
mod tc;
mod tcx;
mod tun;
mod tunnel;

pub use address::Address;
pub use discovery::{DiscoverySocket, Heard};
pub use error::Error;
pub use frame::FrameSender;
pub use link::{Link, Mac, Veth};
pub use monitor::{Changes, Monitor, Waker};
pub use neighbour::{Neighbour, Reachability};
pub use netdev::Netdev;
pub use offload::{face_xdp, has_lro, merge_received, merges_packets, switch_offloads_off};
pub use route::{Family, Hop, Lookup, MAIN_TABLE, NextHop, Route, RouteKind, STATIC};
pub use rule::Rule;
pub use socket::Netlink;
pub use stack::{nics, stack};
pub use tc::{BpfFilter, BpfInstruction, Filter};
pub use tcx::{AttachedProgram, LoadedProgram, Tcx};
pub use tun::Tun;
pub use tunnel::tunnel_socket;

/// What every operation of this crate returns.
pub type Result<T, E = Error> = std::result::Result<T, E>;
