//! Keeps dropping VIP traffic after the member has left, because routers go on sending for a while.
//!
//! Otherwise the kernel would route these packets back, or reset their connections if the host has the VIP. Other
//! members now serve those connections. A client retransmits a dropped packet, but a reset is final.

use std::time::Duration;

use phalanx_config::Config;

/// The longest that routers may take to notice. The default BGP hold time is 90 to 240 seconds.
const DROP_DURATION: Duration = Duration::from_secs(300);

/// Installs a filter that drops VIP traffic and expires by itself. It exempts the frames that `peer_macs` send to this
/// host as a backend.
pub fn install_drop_filter(config: &Config, peer_macs: Vec<[u8; 6]>) {
    let services = config.services.iter().map(|service| service.address);
    let hand_off = (config.member.address, config.cluster.handoff_port);
    let interfaces = &config.forwarder.interfaces;
    match phalanx_forwarder_rawsock::drop_after_leaving(
        interfaces,
        services,
        hand_off,
        peer_macs,
        DROP_DURATION,
    ) {
        Ok(()) => tracing::info!(
            duration = %humantime::format_duration(DROP_DURATION),
            "this host keeps dropping VIP traffic that routers still send to it, so that its kernel resets no connections; `phalanx detach` ends that"
        ),
        Err(error) => tracing::warn!(
            %error,
            "cannot install the temporary drop filter, which needs CAP_BPF; this host may reset connections while \
             routers still send it VIP traffic"
        ),
    }
}

/// Removes the filter when the member starts again.
pub fn remove_drop_filter(config: &Config) {
    if let Err(error) = phalanx_forwarder_rawsock::cancel_drop_after_leaving((
        config.member.address,
        config.cluster.handoff_port,
    )) {
        tracing::warn!(%error, "cannot remove the temporary drop filter of the previous run; it stays until it expires");
    }
}
