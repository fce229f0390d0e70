//! The layout of the per-backend traffic counters.
//!
//! ```text
//!  STARTS, per plan    a multiplier that hashes the services without collisions, and the start of each one's row
//!  TALLIES, per CPU    a row of counters for each service: one for its replies, and one per backend index
//!  PAIRS, per CPU      a hash map with the counters of the services that have no row
//! ```
//! The microflow cache yields a packet's backend, but not its service. The program finds the service's row with one
//! multiplication and one load. It need not compare keys, because every forwarded packet belongs to a service.

/// One CPU's traffic counters for a service and backend.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(C)]
pub struct BackendStats {
    /// Forwarded packets.
    pub packets: u64,
    /// Bytes in those packets.
    pub bytes: u64,
    /// New connections.
    pub connections: u64,
}

impl BackendStats {
    /// Counts forwarded packets.
    #[inline(always)]
    pub const fn count(&mut self, packets: u64, bytes: u64) {
        self.packets = self.packets.wrapping_add(packets);
        self.bytes = self.bytes.wrapping_add(bytes);
    }
}

/// The backend index under which a service's replies are counted. In a row it wraps to the counter before that of index 0.
pub const REPLIES: u32 = u32::MAX;

/// The most pairs of a service and a backend in `PAIRS`.
pub const MAX_PAIRS: u32 = 1 << 16;

/// The key of `PAIRS`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(C)]
pub struct Pair {
    /// The two words of the service's VIP, in memory order.
    pub address: [u64; 2],
    /// The port, protocol and address family, as in a flow key.
    pub rest: u32,
    /// The backend's index.
    pub backend: u32,
}

/// The hash table of services has `1 << BUCKET_BITS` buckets: enough to quickly find a multiplier that separates about
/// 500 services.
const BUCKET_BITS: u32 = 14;

/// A perfect hash table from a forwarding plan's services to the start of their counters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(C)]
pub struct RowStarts {
    /// The hash function's multiplier, an odd number.
    pub multiplier: u64,
    /// For each bucket, the position of backend index 0 in its row, or [`NO_ROW`] if the bucket has no service or several.
    pub starts: [u32; 1 << BUCKET_BITS],
}

/// A start that sends the program to `PAIRS`.
pub const NO_ROW: u32 = 1 << 31;

/// Returns a service's bucket. The arguments are the two words of its VIP and the part of a flow key after the source
/// port, in memory order.
#[inline(always)]
pub const fn bucket_of(multiplier: u64, first: u64, second: u64, tail: u64) -> usize {
    ((first ^ second ^ tail).wrapping_mul(multiplier) >> (64 - BUCKET_BITS)) as usize
}
