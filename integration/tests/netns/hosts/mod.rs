//! Members on hosts as they are: bridges, tunnels, other programs' filters, narrow links. Needs root.

mod interfaces;
mod load;
mod local;
mod next_hops;
mod path_mtu;
mod ready;
mod referee;
mod strangers;
mod tc;
mod traffic;
mod tunnel_source;
mod xdp;
