//! What the forwarders and the host's setup share in order to ask the host's firewall
//! (docs/contributing/design/firewall.md).

use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicU64, Ordering};

/// The most interfaces whose packets can be asked about, because a mark has one byte for the interface.
pub const MAX_INTERFACES: u8 = u8::MAX;

/// The marks of one member's packets on `lo`. From the highest byte down, a mark has its kind, the position of the packet's
/// interface in `forwarder.interfaces`, zero, and a byte in which members on one host differ.
#[derive(Clone, Copy, Debug)]
pub struct Marks(u8);

impl Marks {
    /// The marks of all members that [`Self::injected`] returns.
    pub const INJECTED: RangeInclusive<u32> = 0x5100_0000..=0x51ff_ffff;

    /// The bit that tells tc and XDP that an [admitted](Self::admitted) IPv4 packet had no DF.
    pub const WITHOUT_DF: u32 = 0x100;

    /// The marks of the member with this hand-off port.
    pub const fn of(handoff_port: u16) -> Self {
        let [high, low] = handoff_port.to_be_bytes();
        Self(high ^ low)
    }

    /// A packet that the firewall has admitted, on its way back to the forwarder.
    pub const fn admitted(self, interface: u8) -> u32 {
        u32::from_be_bytes([0x50, interface, 0, self.0])
    }

    /// A frame that the daemon sends to the ingress of an interface, past the forwarder.
    pub const fn injected(self, interface: u8) -> u32 {
        u32::from_be_bytes([0x51, interface, 0, self.0])
    }

    /// A made-up packet that the firewall has admitted.
    pub const fn probed(self) -> u32 {
        u32::from_be_bytes([0x52, 0, 0, self.0])
    }
}

/// What the firewall has said about the real clients of one service since the daemon's start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Answers {
    /// The packets that have not come back. With tc and XDP the number is approximate.
    pub refused: u64,
    /// The client that it has admitted last.
    pub admitted: Option<IpAddr>,
}

/// Derives the number of refused packets, of which a forwarder hears nothing.
#[derive(Debug, Default)]
pub struct Refusals(AtomicU64);

impl Refusals {
    /// Returns the packets that were `asked` about and not `admitted`. Read the counters in that order, so that few packets
    /// on their way count. The result never falls.
    pub fn update(&self, asked: u64, admitted: u64) -> u64 {
        let refused = asked.saturating_sub(admitted);
        self.0.fetch_max(refused, Ordering::Relaxed).max(refused)
    }
}
