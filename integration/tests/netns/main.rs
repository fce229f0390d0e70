//! Tests that run real processes and real traffic in network namespaces. They need root. The library's documentation
//! explains how to run them.

// `health` and `backend_health` name the lab `phalanx::lab`.
extern crate self as phalanx;
use phalanx_lab as lab;

mod actions;
mod advertising;
mod backend_health;
mod backend_setup;
mod bgp;
mod catalog;
mod chaos;
mod cluster;
mod connection_list;
mod decap;
mod deployments;
mod doctor;
mod each_change;
mod environment;
mod failover_report;
mod fault_table;
mod floating_ip;
mod forwarder;
mod handshakes;
mod health;
mod hosts;
mod import;
mod lab_counters;
mod lab_reloads;
mod lab_self_test;
mod lan;
mod lan_faults;
mod lan_neighbours;
mod lan_protocol;
mod local_sites;
mod nat;
mod netlink;
mod old_commands;
mod on_call;
mod operator_status;
mod outages;
mod pauses;
mod quick_start;
mod rawsock;
mod release_compatibility;
mod service_options;
mod service_reports;
mod sites;
mod supervisor;
mod tc;
mod tools;
mod vip_offers;
mod xdp;
mod xdp_adoption;
mod xdp_kernel;
mod xdp_next_hops;
mod xdp_startup_errors;
