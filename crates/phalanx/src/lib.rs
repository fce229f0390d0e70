//! The `phalanx` program: the daemon and command line of a clustered L4 load balancer.

pub mod backend_setup;
pub mod check;
pub mod cli;
pub mod daemon;
pub mod decap;
mod detach;
mod import;
mod init;
mod limits;
pub mod logging;
mod malloc_arenas;
mod static_pod;

use phalanx_commands::{messages, output};
#[cfg(feature = "lab")]
pub use phalanx_lab as lab;
