//! Members on realistic hosts, with bridges, tunnels, third-party filters and small MTUs. Needs root.

mod incompatible_peers;
mod interfaces;
mod load;
mod local;
mod local_delivery;
mod next_hops;
mod path_mtu;
mod ready;
mod tc;
mod traffic;
mod tunnel_source;
mod wire_format;
mod xdp;
