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
    #[cfg(feature = "xdp")]
    return xdp::pin_directory(config);
    #[cfg(not(feature = "xdp"))]
    {
        let _ = config;
        None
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

/// Removes the tc forwarder's filters, which outlive the daemon before Linux 6.6 even if nothing is pinned. Returns true
/// if there were any.
pub fn remove_filters(config: &Config) -> bool {
    #[cfg(feature = "xdp")]
    return phalanx_forwarder_xdp::remove_filters(config.cluster.handoff_port);
    #[cfg(not(feature = "xdp"))]
    {
        let _ = config;
        false
    }
}

/// A running forwarder.
pub(super) struct Started {
    pub(super) forwarder: Arc<dyn Forwarder>,
    /// The pinned state adopted from an earlier daemon process.
    pub(super) adopted: Option<Adopted>,
    /// Its tables outlive the process.
    pub(super) is_pinned: bool,
    /// Stops the forwarder.
    pub(super) end: Box<dyn FnOnce(Keep) + Send>,
}

/// What stays pinned when the forwarder stops.
#[derive(Clone, Copy, Debug)]
pub(super) enum Keep {
    Nothing,
    /// The maps without the programs, which would block the VIPs for good.
    Maps,
    /// What this process has adopted.
    Adopted,
}

/// The forwarder that runs.
#[derive(Clone, Debug)]
pub(super) struct Choice {
    pub(super) kind: ForwarderKind,
    /// Why `kind = "auto"` has chosen it, or `None` if the configuration names it.
    pub(super) reason: Option<String>,
}

/// Starts the forwarder that the configuration names, or for `auto` the fastest that works. With `asks_firewall`, it
/// admits no new flow until the host's firewall has.
pub(super) fn start(config: &Config, plan: Plan, asks_firewall: bool) -> anyhow::Result<(Started, Choice)> {
    if !config.forwarder.is_auto {
        let kind = config.forwarder.kind;
        return Ok((start_kind(config, kind, plan, asks_firewall)?, Choice { kind, reason: None }));
    }
    let (started, kind, reason) = match start_kind(config, ForwarderKind::Tc, plan.clone(), asks_firewall) {
        Ok(started) => (started, ForwarderKind::Tc, "this host supports it".to_owned()),
        Err(error) if cfg!(feature = "rawsock") => {
            let started = start_kind(config, ForwarderKind::Rawsock, plan, asks_firewall)?;
            (started, ForwarderKind::Rawsock, format!("tc is unavailable: {error:#}"))
        }
        Err(error) => return Err(error),
    };
    tracing::info!(forwarder = kind.as_str(), reason, "forwarder chosen");
    Ok((started, Choice { kind, reason: Some(reason) }))
}

fn start_kind(
    config: &Config,
    kind: ForwarderKind,
    plan: Plan,
    asks_firewall: bool,
) -> anyhow::Result<Started> {
    super::capabilities::drop_unneeded(kind);
    match kind {
        #[cfg(feature = "rawsock")]
        ForwarderKind::Rawsock => {
            #[cfg(feature = "xdp")]
            xdp::detach_previous(config)?;
            let forwarder = rawsock::start(config, plan, asks_firewall)?;
            // The forwarder has the hand-off port now, so these are no running member's.
            remove_filters(config);
            Ok(Started { forwarder, adopted: None, is_pinned: false, end: Box::new(|_| ()) })
        }
        #[cfg(not(feature = "rawsock"))]
        ForwarderKind::Rawsock => {
            let _ = (config, plan, asks_firewall);
            anyhow::bail!("this binary was built without the `rawsock` feature")
        }
        #[cfg(feature = "xdp")]
        ForwarderKind::Tc | ForwarderKind::Xdp => xdp::start(config, kind, plan, asks_firewall),
        #[cfg(not(feature = "xdp"))]
        ForwarderKind::Tc | ForwarderKind::Xdp => {
            let _ = (config, plan, asks_firewall);
            anyhow::bail!("this binary was built without the `xdp` feature")
        }
    }
}
