//! Phalanx: a clustered L4 load balancer that breaks no connection.

mod act;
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
pub(crate) mod output;
pub mod path_mtu;
mod query;
mod sentences;
pub mod source_address;

#[cfg(feature = "lab")]
pub use phalanx_lab as lab;
