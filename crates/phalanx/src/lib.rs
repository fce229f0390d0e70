//! The `phalanx` program: the daemon and command line of a clustered L4 load balancer.

mod actions;
pub mod backend_setup;
pub mod check;
pub mod cli;
pub mod config;
pub mod daemon;
pub mod decap;
mod detach;
pub mod health;
pub mod http;
pub mod keys;
mod limits;
pub mod log_levels;
pub mod logging;
mod messages;
pub(crate) mod output;
pub mod path_mtu;
mod query;
pub mod source_address;

#[cfg(feature = "lab")]
pub use phalanx_lab as lab;
