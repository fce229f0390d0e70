//! Members on realistic hosts, with bridges, tunnels, third-party filters and small MTUs. Needs root.

mod incompatible_peers;
mod interfaces;
mod load;
mod local_delivery;
mod member_as_backend;
mod next_hops;
mod path_mtu;
mod readiness;
mod tc_coexistence;
mod traffic_counters;
mod tunnel_source;
mod wire_format;
mod xdp;
