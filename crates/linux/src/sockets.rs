//! Packet sockets, raw IP sockets and UDP sockets, and their options.

pub(crate) mod capture;
pub(crate) mod discovery;
pub(crate) mod ethernet_sender;
mod multicast_groups;
pub(crate) mod options;
pub(crate) mod packet;
pub(crate) mod route_probe;
pub(crate) mod routed_sender;
pub(crate) mod tunnel;
