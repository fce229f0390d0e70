//! Turns off the two kinds of merging whose packets the tc hook cannot forward. GRO stays on.

use std::io;

use phalanx_netlink::{Link, Netlink, has_lro, nics, switch_lro_off};

use crate::StartError;

/// Prepares the NICs from which `interface` receives.
pub(crate) fn prepare(netlink: &mut Netlink, interface: &Link) -> Result<(), StartError> {
    let links = netlink.stack_candidates(interface).unwrap_or_else(|_| vec![interface.clone()]);
    for nic in nics(&links, interface.index) {
        let failed = |what, error| StartError::system(format!("turn {what} off on {}", nic.name), error);
        // LRO does not record how it merged packets, so the kernel cannot segment them again.
        if has_lro(&nic.name) {
            switch_lro_off(&nic.name).map_err(|error| failed("large receive offload (LRO)", error))?;
            tracing::info!(interface = nic.name, "large receive offload (LRO) turned off");
        }
        // A packet of more than 64 kB has no valid length field, and fits neither a tunnel nor a punt.
        if netlink
            .switch_big_tcp_off(nic.index)
            .map_err(|error| failed("BIG TCP", io::Error::other(error)))?
        {
            tracing::info!(interface = nic.name, "BIG TCP turned off for received packets");
        }
    }
    Ok(())
}
