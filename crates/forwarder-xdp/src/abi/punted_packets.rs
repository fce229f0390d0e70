//! Packets that the program punts to the daemon.

/// The reasons for a punt, as stored in [`PuntHeader::why`].
pub mod punt {
    /// The packet exceeds the path MTU. The daemon fragments it or sends an ICMP error.
    pub const TOO_BIG: u8 = 1;
    /// The packet's TTL has expired. The daemon sends an ICMP error.
    pub const TTL: u8 = 2;
    /// A later fragment arrived before the first one.
    pub const HOLD: u8 = 3;
    /// A ping that was handed off.
    pub const ECHO: u8 = 4;
    /// The program cannot send the packet: there is no route or neighbour yet, or XDP cannot transmit on the interface.
    pub const NO_NEXT_HOP: u8 = 5;
    /// The flow's backend has failed. The daemon sends a RST to each end.
    pub const RESET: u8 = 6;
    /// The service has no backend, and refuses new flows. The daemon answers with a RST or an ICMP error.
    pub const REFUSE: u8 = 16;
    /// The program has dropped a SYN for lack of room. The daemon notes its client for the connection log.
    pub const NO_ROOM: u8 = 17;
    /// A NAT backend's reply that the program cannot translate or send. The daemon does both.
    pub const NAT_REPLY: u8 = 7;
    /// A packet for a NAT backend is an ICMP error, or has an incomplete checksum.
    pub const NAT_REQUEST: u8 = 8;
    /// Not a packet: the program sends NAT replies to a neighbour, which the kernel should therefore verify. The frame
    /// is the neighbour's address, and [`PuntHeader::ingress`](super::PuntHeader::ingress) its interface.
    pub const NEIGHBOUR_IN_USE: u8 = 9;
    /// A reply to a source address that the program cannot translate or send. The daemon does both.
    pub const TO_CLIENT: u8 = 10;
    /// The packet is merged or has a partial checksum, which its tunnel or its receiver cannot take. The daemon
    /// segments it and completes the checksums.
    pub const OFFLOADED: u8 = 11;
}

/// The largest frame that fits the `PUNTS` ring, in bytes.
pub const PUNT_BYTES: usize = 2048;
/// The largest frame that fits the `LARGE_PUNTS` ring, in bytes. That ring takes jumbo frames, and the merged
/// frames of the tc hook, which have up to 64 kB plus a link header.
pub const LARGE_PUNT_BYTES: usize = PUNT_BYTES + (1 << 16);

/// A punted packet: the decision, followed by the frame in its current state.
#[derive(Clone, Copy)]
#[repr(C)]
pub struct Punt<const BYTES: usize> {
    /// The decision for the packet.
    pub head: PuntHeader,
    /// The frame.
    pub frame: [u8; BYTES],
}

/// The decision for a packet that is punted (passed up) to the daemon.
#[derive(Clone, Copy, Debug)]
#[repr(C)]
pub struct PuntHeader {
    /// The flow's hash.
    pub hash: u64,
    /// The hand-off's metadata: the newest record met and the members visited. See
    /// [`Arrival::meta`](phalanx_flow::Arrival::meta).
    pub meta: u64,
    /// The ingress interface.
    pub ingress: u32,
    /// The frame's length and segment size.
    pub sizes: Sizes,
    /// The backend's index in the `BACKENDS` map, if the packet goes to a backend.
    pub backend: u32,
    /// The position of the flow's service in the forwarding plan's service list.
    pub service: u32,
    /// The slot (index in `MEMBERS`) of the member that gets the hand-off, or 0xffff.
    pub member: u16,
    /// The slot (index in `MEMBERS`) of the bypassed member, or 0xffff.
    pub bypassed: u16,
    /// The hop count of the outgoing hand-off, or the one with which a held fragment arrived.
    pub hops: u8,
    /// The reason, one of the constants in [`punt`].
    pub why: u8,
    /// 1 if the frame starts with the IP header.
    pub bare: u8,
    /// 1 if `ports` is valid.
    pub has_ports: u8,
    /// The ports of a fragment.
    pub ports: [[u8; 2]; 2],
    /// 1 if the bypassed member has the flow. See [`Arrival::known`](phalanx_flow::Arrival::known).
    pub known: u8,
    /// The flow's source number. See [`Decision::source`](phalanx_flow::Decision::source).
    pub source: u8,
    /// The token of a cache fill request, or 0. See [`HandOff::token`](phalanx_flow::decide::HandOff::token).
    pub token: u16,
    /// The compact version of the record that the hand-off refers to. See
    /// [`Arrival::wire_version`](phalanx_flow::Arrival::wire_version).
    pub wire_version: u32,
    /// For an outgoing hand-off, [`HandOff::rows`](phalanx_flow::decide::HandOff::rows). For a held fragment, the id of
    /// the member that its sender bypassed, or 0.
    pub rows_or_bypassed: u32,
}

/// The length of a punted frame, and the payload of each segment if it is merged. They share a word.
#[derive(Clone, Copy, Debug)]
#[repr(transparent)]
pub struct Sizes(u32);

impl Sizes {
    /// The bits that hold any length up to [`LARGE_PUNT_BYTES`].
    const LENGTH_BITS: u32 = 17;
    /// Only TCP can merge larger segments, and those may be split further.
    const MAX_SEGMENT_SIZE: u32 = u32::MAX >> Self::LENGTH_BITS;

    /// `segment_size` is 0 if the frame is not merged.
    #[inline(always)]
    pub fn new(length: usize, segment_size: u32) -> Self {
        Self(length as u32 | segment_size.min(Self::MAX_SEGMENT_SIZE) << Self::LENGTH_BITS)
    }

    /// The frame's length in bytes.
    pub const fn length(self) -> usize {
        (self.0 & ((1 << Self::LENGTH_BITS) - 1)) as usize
    }

    /// The payload of each segment in bytes, or 0 if the frame is not merged.
    pub const fn segment_size(self) -> u16 {
        (self.0 >> Self::LENGTH_BITS) as u16
    }
}

const _: () = assert!(LARGE_PUNT_BYTES < 1 << Sizes::LENGTH_BITS);
const _: () = assert!(size_of::<PuntHeader>() == 56 && core::mem::offset_of!(Punt<1>, frame) == 56);

#[cfg(not(target_arch = "bpf"))]
impl PuntHeader {
    /// Splits a [`Punt`] of any size into its header and its frame. Returns `None` if `bytes` is too short.
    pub fn from_bytes(bytes: &[u8]) -> Option<(Self, &[u8])> {
        let (head, frame) = bytes.split_at_checked(size_of::<Self>())?;
        // SAFETY: `head` has the size of `Self`, which consists of integers and is valid for any bit pattern.
        let head: Self = unsafe { core::ptr::read_unaligned(head.as_ptr().cast()) };
        Some((head, frame.get(..head.sizes.length())?))
    }
}
