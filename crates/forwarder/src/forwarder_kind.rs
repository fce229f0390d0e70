//! The available forwarders and their limits.

use std::collections::HashSet;
use std::net::IpAddr;

use crate::InstallError;

/// The most VIPs of a member. With this many unrelated IPv6 addresses, the jumps in its program on tc ingress still fit 16 bits.
pub const MAX_VIPS: usize = 2048;
/// The most services of a member with tc or XDP. Their slot tables then take 100 to 800 MiB of kernel memory.
pub const MAX_XDP_SERVICES: usize = 2048;
/// The most distinct backends of a member with tc or XDP, whose hash slots have 15 bits for a backend.
pub const MAX_XDP_BACKENDS: usize = 32_767;

/// With tc or XDP, the bytes that a service takes for each of its [`slot_pages`]. It has three tables.
pub const SLOT_BYTES_PER_PAGE: u64 = 3 * 16_960;

/// With tc or XDP, the number of pages of a slot table with this many different values. A backend has up to two.
pub const fn slot_pages(values: usize) -> u32 {
    match values {
        0..=4 => 1,
        5..=16 => 2,
        17..=256 => 4,
        _ => 8,
    }
}

/// A member's forwarder, as set by `forwarder.kind` in its configuration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ForwarderKind {
    /// `AF_PACKET` sockets.
    #[default]
    Rawsock,
    /// A BPF program at tc ingress.
    Tc,
    /// The same program in the NIC's driver, or else at tc ingress.
    Xdp,
}

impl ForwarderKind {
    /// The name used in the configuration file.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Rawsock => "rawsock",
            Self::Tc => "tc",
            Self::Xdp => "xdp",
        }
    }

    /// Whether packets are forwarded in the kernel, by a program that can outlive the daemon.
    pub const fn is_in_kernel(self) -> bool {
        !matches!(self, Self::Rawsock)
    }

    /// The kernel memory for the slot tables of a service with this many backends.
    pub const fn slot_bytes(self, backends: usize) -> u64 {
        if self.is_in_kernel() { slot_pages(2 * backends) as u64 * SLOT_BYTES_PER_PAGE } else { 0 }
    }

    /// The name in messages, with the ending of a possessive.
    const fn possessive(self) -> &'static str {
        match self {
            Self::Rawsock => "raw sockets'",
            Self::Tc => "tc's",
            Self::Xdp => "XDP's",
        }
    }

    /// Checks the number of distinct backends against this forwarder's limit.
    pub fn check_backends(self, count: usize) -> Result<(), InstallError> {
        if self.is_in_kernel() && count > MAX_XDP_BACKENDS {
            return Err(InstallError::Limit(format!(
                "{count} backends exceed {} limit of {MAX_XDP_BACKENDS}",
                self.possessive()
            )));
        }
        Ok(())
    }

    /// Checks the number of services and VIPs against this forwarder's limits. `vips` has one item for each service.
    pub fn check_limits(self, vips: impl ExactSizeIterator<Item = IpAddr>) -> Result<(), InstallError> {
        let services = vips.len();
        if self.is_in_kernel() && services > MAX_XDP_SERVICES {
            return Err(InstallError::Limit(format!(
                "{services} services exceed {} limit of {MAX_XDP_SERVICES}",
                self.possessive()
            )));
        }
        match vips.collect::<HashSet<_>>().len() {
            0..=MAX_VIPS => Ok(()),
            count => Err(InstallError::Limit(format!("{count} VIPs exceed the limit of {MAX_VIPS}"))),
        }
    }
}
