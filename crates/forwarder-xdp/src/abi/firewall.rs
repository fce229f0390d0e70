//! The maps by which the programs ask the host's firewall.

/// The bits of a mark that do not name an interface.
pub const MARK_KIND_AND_MEMBER: u32 = 0xff00_00ff;

/// The bit of such a mark which says that an IPv4 packet had no DF.
pub const MARK_WITHOUT_DF: u32 = 0x100;
/// The highest byte of the marks with which the daemon sends frames past the forwarder.
pub const INJECTED_KIND: u32 = 0x51;

/// The spare drop counters that count the packets which the firewall was asked about, and those which it has admitted.
pub const FIREWALL_ASKED: usize = super::DROP_REASONS - 2;
/// See [`FIREWALL_ASKED`].
pub const FIREWALL_ADMITTED: usize = super::DROP_REASONS - 1;

/// The most addresses in `HOST_ADDRESSES`. The firewall is asked about the packets from any others.
pub const MAX_HOST_ADDRESSES: u32 = 4096;
/// The most services in `ANSWERS`.
pub const MAX_ANSWERS: u32 = 2048;

/// The key of `ANSWERS`: the two words of the VIP in memory order, and [`answers_word`].
pub type AnswersKey = [u64; 3];

/// Returns the last word of an [`AnswersKey`].
#[inline(always)]
pub const fn answers_word(port_be: [u8; 2], protocol: u8) -> u64 {
    u16::from_ne_bytes(port_be) as u64 | (protocol as u64) << 16
}

/// What the firewall has said about one service's clients. CPUs change it without a lock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(C)]
pub struct FirewallAnswers {
    /// The packets that have not come back.
    pub refused: u64,
    /// The two words of the client that it has admitted last, or zeros.
    pub admitted: [u64; 2],
}
