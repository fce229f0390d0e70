//! `phalanx detach`: removes the kernel state that a dead daemon left behind, so that its host receives packets for the
//! VIPs again.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use crate::daemon;
use crate::output::{EXIT_USAGE, report_config_errors};
use crate::output::{print, print_error};
use phalanx_config::{Config, ConfigError, printable};
use phalanx_services::{StateDirectory, retry_while_running};
use phalanx_status::Problems;

/// The reason why detaching failed or is incomplete.
#[derive(Debug, thiserror::Error)]
enum DetachError {
    /// The daemon is running and still uses its pinned programs.
    #[error("{0}: the daemon is still running: stop it, and then run this command again")]
    DaemonRunning(String),
    /// The daemon is running and has pinned nothing. The command exits with status 0.
    #[error("{0}: the daemon is still running, so nothing was changed")]
    NothingLeftOver(String),
    /// The member's address comes from its Kubernetes Node, and is not stored.
    #[error(
        "the member's address is not stored in member.state_dir, or its daemon is running: stop it, or set member.seeds"
    )]
    UnknownNode,
    /// A system call failed.
    #[error("{0}: {1}")]
    System(String, io::Error),
}

impl DetachError {
    fn of(what: impl ToString) -> impl FnOnce(io::Error) -> Self {
        move |error| match error.kind() {
            ErrorKind::WouldBlock => Self::DaemonRunning(what.to_string()),
            _ => Self::System(what.to_string(), error),
        }
    }
}

/// Removes what the daemon of this configuration left, or what is pinned in `pin_dir`.
pub(crate) fn command(file: &Path, pin_dir: Option<PathBuf>) -> ExitCode {
    let removed = match pin_dir {
        Some(directory) => detach_pins(&directory).map(Vec::from_iter),
        None => match Config::load(file).and_then(on_stored_node) {
            Ok(config) if config.awaited_node().is_some() => Err(DetachError::UnknownNode),
            Ok(config) => detach_all(&config),
            Err(errors) => return report_config_errors(&errors),
        },
    };
    match removed {
        Ok(removed) if removed.is_empty() => print("nothing to detach: no leftover kernel state was found\n"),
        Ok(removed) => print(&format!("detached: {}\n", removed.join("; "))),
        Err(running @ DetachError::NothingLeftOver(_)) => print(&format!("nothing to detach: {running}\n")),
        Err(error) => {
            print_error(&format!("phalanx: {error}"));
            ExitCode::from(EXIT_USAGE)
        }
    }
}

/// Completes a configuration with the settings that its Kubernetes Node supplied to the daemon's last run.
fn on_stored_node(config: Config) -> Result<Config, Vec<ConfigError>> {
    let stored = |node| StateDirectory::open(&config, &Problems::default())?.node_defaults(node);
    match config.awaited_node().and_then(stored) {
        Some(defaults) => config.on_node(&defaults),
        None => Ok(config),
    }
}

/// Removes all of the daemon's kernel state, and returns a description of each removed item.
fn detach_all(config: &Config) -> Result<Vec<String>, DetachError> {
    let mut removed = Vec::new();
    // Start with the pinned programs, because their lock is the most reliable sign that the daemon is running.
    if let Some(directory) = daemon::pin_directory(config) {
        removed.extend(detach_pins(&directory)?);
    }
    let address = config.member.address;
    let hand_offs = (address, config.cluster.handoff_port);
    let member = format!("the member at {address}");
    let interfaces = match retry_while_running(|| phalanx_forwarder_rawsock::detach(hand_offs)) {
        Ok(interfaces) => interfaces,
        Err(error) if error.kind() != ErrorKind::WouldBlock => {
            return Err(DetachError::System(member, error));
        }
        Err(_) if removed.is_empty() => return Err(DetachError::NothingLeftOver(member)),
        // The pins were an earlier daemon's. Everything else is in use.
        Err(_) => return Ok(removed),
    };
    if !interfaces.is_empty() {
        removed.push(format!(
            "removed the tc ingress drop filter from {}, so this host receives packets for the VIPs again",
            interfaces.join(", ")
        ));
    }
    if daemon::remove_filters(config) {
        removed.push("removed the tc filter of the forwarder".to_owned());
    }
    if phalanx_host::own_backend::remove() {
        removed.push("removed the interfaces for the local backend".to_owned());
    }
    if phalanx_host::own_server::remove(config) {
        removed.push("removed the VIPs and routing rules of this member's own server".to_owned());
    }
    if phalanx_host::firewall::remove(config) {
        removed.push("removed the routing rules and filters for the host's firewall".to_owned());
    }
    if config.kubernetes.is_some() && phalanx_host::pool_blackhole::remove() {
        removed.push("removed the blackhole rules of the address pools".to_owned());
    }
    if phalanx_host::shared_vips::remove(&config.forwarder.interfaces) {
        removed.push("removed the blackhole rules of the NAT VIPs".to_owned());
    }
    Ok(removed)
}

fn detach_pins(directory: &Path) -> Result<Option<String>, DetachError> {
    let shown = printable(&directory.to_string_lossy());
    let was_there = retry_while_running(|| daemon::detach(directory)).map_err(DetachError::of(&shown))?;
    Ok(was_there.then(|| format!("removed the BPF programs and maps pinned in {shown}")))
}
