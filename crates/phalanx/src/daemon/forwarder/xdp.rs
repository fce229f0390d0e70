//! Starts the kernel forwarder, at XDP or tc.

use std::path::PathBuf;
use std::sync::Arc;

use phalanx_config::{CacheMode, Config, ForwarderKind, PinDir};
use phalanx_forwarder::Plan;
use phalanx_forwarder::engine::TableLimits;
use phalanx_forwarder_xdp::{
    Config as Settings, Hook, XdpForwarder, mount_bpf_file_system, usual_pin_directory,
};

use super::{Keep, Started};
use crate::daemon::restart_checkpoint::Adopted;

/// Returns the directory where the member's BPF programs and maps are pinned, or `None` if it pins nothing. The directory
/// need not exist.
pub(super) fn pin_directory(config: &Config) -> Option<PathBuf> {
    match &config.forwarder.pin_dir {
        PinDir::Off => None,
        PinDir::At(directory) => Some(directory.clone()),
        PinDir::Usual => Some(usual_pin_directory(&format!("{}-{}", config.cluster.name, config.member.id))),
    }
}

/// Detaches the programs that a killed daemon has left. They would go on forwarding by its last plan.
#[cfg(feature = "rawsock")]
pub(super) fn detach_previous(config: &Config) -> anyhow::Result<()> {
    use std::io::ErrorKind;

    let Some(directory) = pin_directory(config) else { return Ok(()) };
    match phalanx_forwarder_xdp::detach(&directory) {
        Ok(true) => {
            tracing::info!(directory = %directory.display(), "BPF programs of the previous daemon detached")
        }
        Err(error) if error.kind() == ErrorKind::WouldBlock => {
            return Err(phalanx_forwarder_xdp::StartError::PinsInUse(directory).into());
        }
        // Raw sockets need neither the directory nor access to it.
        Ok(false) | Err(_) => {}
    }
    Ok(())
}

/// Returns the configured sizes of the forwarder's tables.
fn limits(config: &Config) -> TableLimits {
    TableLimits {
        flows: config.forwarder.max_flows as usize,
        half_open: config.forwarder.max_half_open as usize,
        cached: match config.member.cache {
            // The kernel preallocates all entries, at 128 bytes each.
            CacheMode::Learned => (config.forwarder.max_flows as usize / 8).max(128),
            CacheMode::All => TableLimits::default().cached,
            // The flow cache stays empty, so a token size is enough.
            CacheMode::Off => 128,
        },
    }
}

/// Starts the forwarder with the configured settings.
pub(super) fn start(
    config: &Config,
    kind: ForwarderKind,
    plan: Plan,
    asks_firewall: bool,
) -> anyhow::Result<Started> {
    let forwarder = &config.forwarder;
    let mut pins = pin_directory(config);
    if forwarder.pin_dir == PinDir::Usual && !mount_bpf_file_system() {
        anyhow::ensure!(
            !forwarder.is_auto,
            "there is no BPF file system at /sys/fs/bpf, and it cannot be mounted"
        );
        pins = None;
        tracing::warn!(
            path = "/sys/fs/bpf",
            "cannot mount the BPF file system; nothing is pinned, so this member stops forwarding whenever the daemon is down"
        );
    }
    let settings = Settings {
        hook: if kind == ForwarderKind::Xdp { Hook::Xdp } else { Hook::Tc },
        interfaces: forwarder.interfaces.clone(),
        limits: limits(config),
        data_address: config.member.address,
        pins,
        object: forwarder.bpf_object.clone(),
        asks_firewall,
    };
    // The error's message already includes its causes, so drop the source chain.
    let started = XdpForwarder::start(&settings, plan).map_err(|error| anyhow::anyhow!("{error}"))?;
    // A killed member with raw sockets leaves this, and it would drop packets that the program passes to the host.
    let hand_offs = (config.member.address, config.cluster.handoff_port);
    if let Err(error) = phalanx_forwarder_rawsock::remove_drop_filter(hand_offs) {
        tracing::warn!(%error, "cannot remove the previous forwarder's drop filter");
    }
    let forwarder = Arc::new(started);
    let adopted = forwarder.adopted().map(|adopted| Adopted {
        checkpoint: adopted.checkpoint.clone(),
        backends: adopted.backends.clone(),
    });
    let handle = Arc::clone(&forwarder);
    let end = Box::new(move |keep| match keep {
        Keep::Nothing => handle.shutdown(),
        Keep::Maps => handle.leave_maps(),
        Keep::Adopted => handle.leave_as_found(),
    });
    Ok(Started { is_pinned: forwarder.is_pinned(), forwarder, adopted, end })
}

#[cfg(test)]
mod tests {
    use phalanx_forwarder_xdp::object::map_sizes;
    use phalanx_testkit::config::small;

    use super::*;

    /// Returns the `max_entries` that the loader gives these maps.
    fn entries<const N: usize>(config: &Config, maps: [&str; N]) -> [u32; N] {
        let sizes = map_sizes(&limits(config), 1);
        maps.map(|name| sizes.iter().find(|(map, _)| *map == name).expect("it is sized").1)
    }

    #[test]
    fn default_tables_hold_a_million_flows_per_family() {
        assert_eq!(entries(&small(""), ["FLOWS4", "FLOWS6"]), [1_000_000; 2]);
        // Each map entry is a set of eight flows.
        assert_eq!(entries(&small(""), ["HALF_OPEN"]), [65_536 / 8]);
    }

    #[test]
    fn table_sizes_follow_the_configuration() {
        let config = small("max_flows = 5000\nmax_half_open = 4096");
        assert_eq!(entries(&config, ["FLOWS4", "FLOWS6", "HALF_OPEN"]), [5000, 5000, 512]);
        assert_eq!(entries(&config, ["CACHE"]), [625]);
        let mut off = config;
        off.member.cache = CacheMode::Off;
        assert_eq!(entries(&off, ["CACHE"]), [128], "the cache is off");
    }
}
