//! Turns off the two kinds of merging whose packets the tc hook cannot forward. GRO stays on.

use std::io;

use phalanx_linux::{Netlink, NetworkLink, switch_lro_off_below};

use crate::StartError;

/// Prepares the NICs from which `interface` receives.
pub(crate) fn prepare(netlink: &mut Netlink, interface: &NetworkLink) -> Result<(), StartError> {
    for nic in switch_lro_off_below(netlink, interface)? {
        // A packet of more than 64 kB has no valid length field, and fits neither a tunnel nor a punt.
        match netlink.switch_big_tcp_off(nic.index) {
            Ok(true) => tracing::info!(interface = nic.name, "BIG TCP turned off for received packets"),
            Ok(false) => {}
            // A bridge's port vanishes when its guest stops.
            Err(error) if error.is_not_found() => {}
            Err(error) => {
                let operation = format!("turn BIG TCP off on {}", nic.name);
                return Err(StartError::system(operation, io::Error::other(error)));
            }
        }
    }
    Ok(())
}
