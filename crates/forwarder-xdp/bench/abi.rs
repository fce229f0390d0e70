//! The types that the benchmark's BPF programs and its user-space program share. Both compile this file.

/// The number of header bytes that the harness restores in a plain frame: everything up to the TCP checksum, which
/// NAT changes.
pub(crate) const DIRECT: usize = 58;
/// The number of header bytes that the harness restores in a hand-off, which adds the outer headers.
pub(crate) const HANDED_OFF: usize = 122;

/// The harness's settings.
#[derive(Clone, Copy, Debug, Default)]
#[repr(C)]
pub(crate) struct Config {
    /// The frame's first bytes.
    pub(crate) head: [u64; 16],
    /// The state of the random number generator. It must not be zero.
    pub(crate) state: u64,
    /// The number of flows minus one. The number of flows is a power of two.
    pub(crate) mask: u32,
    /// The frame's length in bytes.
    pub(crate) length: u32,
    /// The first flow's source address.
    pub(crate) source: u32,
    /// The index of the program to run.
    pub(crate) target: u32,
    /// The egress interface for generated frames.
    pub(crate) interface: u32,
    /// 1 to use the flows in sequence instead of at random.
    pub(crate) in_order: u32,
    /// The number of flows that share an address and differ in their port, as an exponent of two.
    pub(crate) port_bits: u64,
}

/// A flow key of the minimal program, in network byte order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(C)]
pub(crate) struct Key {
    /// Source address.
    pub(crate) source: u32,
    /// Destination address.
    pub(crate) destination: u32,
    /// Source and destination port.
    pub(crate) ports: [u16; 2],
    /// Protocol.
    pub(crate) protocol: u32,
}

/// The outer headers for a flow of the minimal program, in network byte order.
#[derive(Clone, Copy, Debug)]
#[repr(C)]
pub(crate) struct Value {
    /// Destination and source MAC.
    pub(crate) macs: [u16; 6],
    /// Outer source address.
    pub(crate) source: [u16; 2],
    /// Outer destination address.
    pub(crate) destination: [u16; 2],
    /// Padding, always zero.
    pub(crate) reserved: u32,
}

/// The sink's counters on one CPU.
#[derive(Clone, Copy, Debug, Default)]
#[repr(C)]
pub(crate) struct SinkStats {
    /// The number of frames.
    pub(crate) count: u64,
    /// The arrival time of the first frame, in nanoseconds.
    pub(crate) first_ns: u64,
    /// The arrival time of the last frame for which the clock was read, in nanoseconds.
    pub(crate) last_ns: u64,
    /// The value of `count` at `last_ns`.
    pub(crate) last_count: u64,
}
