//! Packets that the program leaves to the daemon.

/// Why a packet goes to user space; in [`PuntHead::why`].
pub mod punt {
    /// It does not fit the path: fragment it or tell the client.
    pub const TOO_BIG: u8 = 1;
    /// Its time to live is over: tell the client.
    pub const TTL: u8 = 2;
    /// A later fragment before its first.
    pub const HOLD: u8 = 3;
    /// A ping that was handed off.
    pub const ECHO: u8 = 4;
    /// No way that the program can send by: no route or neighbour yet, or an interface that takes none of its frames.
    pub const NO_NEXT_HOP: u8 = 5;
    /// A segment of a flow whose backend has failed: answer it with a RST.
    pub const RESET: u8 = 6;
}

/// Bytes of a frame that goes to user space by the ring for most frames.
pub const PUNT_BYTES: usize = 2048;
/// Bytes of one that goes by the ring for large ones: jumbo frames, and the merged ones that generic mode shows, which have 64 kB and a
/// link header.
pub const LARGE_PUNT_BYTES: usize = PUNT_BYTES + (1 << 16);

/// A packet for user space: what was decided, then the frame as it is now.
#[derive(Clone, Copy)]
#[repr(C)]
pub struct Punt<const BYTES: usize> {
    /// What was decided.
    pub head: PuntHead,
    /// The frame.
    pub frame: [u8; BYTES],
}

/// What was decided of a packet for user space.
#[derive(Clone, Copy, Debug)]
#[repr(C)]
pub struct PuntHead {
    /// The flow's hash.
    pub hash: u64,
    /// As [`Arrival::meta`](phalanx_flow::Arrival::meta).
    pub meta: u64,
    /// Interface it came in on.
    pub ingress: u32,
    /// Bytes of the frame.
    pub length: u32,
    /// For a backend its index.
    pub backend: u32,
    /// Position of the flow's service in its plan.
    pub service: u32,
    /// For a member its slot; else 0xffff.
    pub member: u16,
    /// The member bypassed; else 0xffff.
    pub bypassed: u16,
    /// Hops: of the hand-off to make, or of a held fragment's arrival.
    pub hops: u8,
    /// See [`punt`].
    pub why: u8,
    /// 1: the frame starts with the IP header.
    pub bare: u8,
    /// 1: `ports` count.
    pub has_ports: u8,
    /// Ports of a fragment.
    pub ports: [[u8; 2]; 2],
    /// 1: the member bypassed has the flow, as [`Arrival::known`](phalanx_flow::Arrival::known).
    pub known: u8,
    /// Zero.
    pub reserved: u8,
    /// As [`HandOff::token`](phalanx_flow::decide::HandOff::token).
    pub token: u16,
    /// As [`Arrival::wire_version`](phalanx_flow::Arrival::wire_version).
    pub wire_version: u32,
    /// Of a hand-off to make: as [`HandOff::rows`](phalanx_flow::decide::HandOff::rows). Of a held fragment: whom its sender passed over; 0:
    /// nobody.
    pub rows_or_bypassed: u32,
}

const _: () = assert!(size_of::<PuntHead>() == 56 && core::mem::offset_of!(Punt<1>, frame) == 56);

#[cfg(not(target_arch = "bpf"))]
impl PuntHead {
    /// Reads a [`Punt`] of any size: what was decided, and the frame; `None` for a ring that is not ours.
    pub fn from_bytes(bytes: &[u8]) -> Option<(Self, &[u8])> {
        let (head, frame) = bytes.split_at_checked(size_of::<Self>())?;
        // SAFETY: as above.
        let head: Self = unsafe { core::ptr::read_unaligned(head.as_ptr().cast()) };
        Some((head, frame.get(..head.length as usize)?))
    }
}
