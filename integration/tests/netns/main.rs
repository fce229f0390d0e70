//! Tests that run real processes and real traffic in network namespaces. They need root. The library's documentation
//! explains how to run them.

mod actions;
mod advertising;
mod backend_health;
mod backend_setup;
mod catalog;
mod chaos;
mod cluster;
mod connection_list;
mod decap;
mod each_change;
mod health;
mod hosts;
mod lab_counters;
mod lab_reloads;
mod lab_self_test;
mod lan;
mod lan_protocol;
mod nat;
mod netlink;
mod operator_site;
mod operator_status;
mod rawsock;
mod release_compatibility;
mod service_options;
mod service_site;
mod sites;
mod supervisor;
mod tools;
mod vip_offers;
mod xdp;
mod xdp_adoption;
mod xdp_generic;
mod xdp_kernel;
mod xdp_next_hops;
mod xdp_startup_errors;
