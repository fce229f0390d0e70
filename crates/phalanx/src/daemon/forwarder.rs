//! Starts and stops the forwarder that the configuration names, if it is compiled in.

#[cfg(feature = "rawsock")]
mod rawsock;
#[cfg(feature = "xdp")]
mod xdp;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use phalanx_config::{Config, ForwarderKind};
use phalanx_forwarder::{Forwarder, Plan};

use super::restart_checkpoint::Adopted;

/// Returns the directory where the member's BPF programs and maps are pinned, or `None` if nothing is pinned.
pub fn pin_directory(config: &Config) -> Option<PathBuf> {
    match config.forwarder.kind {
        #[cfg(feature = "xdp")]
        ForwarderKind::Xdp => xdp::pin_directory(config),
        _ => None,
    }
}

/// Removes the objects that a dead daemon left pinned, and returns true if there were any. Fails with `WouldBlock` if
/// the daemon is running.
pub fn detach(directory: &Path) -> std::io::Result<bool> {
    #[cfg(feature = "xdp")]
    return phalanx_forwarder_xdp::detach(directory);
    #[cfg(not(feature = "xdp"))]
    {
        let _ = directory;
        Err(std::io::Error::other("this binary was built without the `xdp` feature"))
    }
}

/// A running forwarder.
pub(super) struct Started {
    pub(super) forwarder: Arc<dyn Forwarder>,
    /// The pinned XDP state adopted from an earlier daemon process.
    pub(super) adopted: Option<Adopted>,
    /// Stops the forwarder. If the argument is true, the pinned programs and maps stay in place.
    pub(super) end: Box<dyn FnOnce(bool) + Send>,
}

/// Starts the forwarder that the configuration names.
pub(super) fn start(config: &Config, plan: Plan) -> anyhow::Result<Started> {
    match config.forwarder.kind {
        #[cfg(feature = "rawsock")]
        ForwarderKind::Rawsock => {
            let forwarder = rawsock::start(config, plan)?;
            Ok(Started { forwarder, adopted: None, end: Box::new(|_| ()) })
        }
        #[cfg(not(feature = "rawsock"))]
        ForwarderKind::Rawsock => {
            let _ = plan;
            anyhow::bail!("forwarder.kind = \"rawsock\": this binary was built without the `rawsock` feature")
        }
        #[cfg(feature = "xdp")]
        ForwarderKind::Xdp => xdp::start(config, plan),
        #[cfg(not(feature = "xdp"))]
        ForwarderKind::Xdp => {
            let _ = plan;
            anyhow::bail!("forwarder.kind = \"xdp\": this binary was built without the `xdp` feature")
        }
    }
}
