//! The key of the longest-prefix-match tries, which take no memory while they are empty.

/// The capacity of each trie, for both forwarding plans together.
pub const MAX_PREFIXES: u32 = 1 << 22;

/// The key of `PORT_RANGES`, `SOURCES`, `NAT_REPLIES` and `OWN_ADDRESSES`. A trie leaves the fields that it does not
/// need zero.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(C, align(8))]
pub struct Prefix {
    /// The number of significant bits in the following fields.
    pub length: u32,
    /// Which of the two forwarding plans in the maps this belongs to: 0 or 1.
    pub plan: u8,
    /// The IP protocol number. In `SOURCES` it is the IP version of a prefix that is blocked in all services, or else 0.
    pub protocol: u8,
    /// The service's position in the forwarding plan.
    pub service: u16,
    /// The address. An IPv4 address is IPv4-mapped.
    pub address: [u8; 16],
    /// The port.
    pub port_be: [u8; 2],
    /// Padding, always zero.
    pub reserved: [u8; 6],
}

const _: () = assert!(size_of::<Prefix>() == 32);

impl Prefix {
    /// The `length` of the fields before the address.
    pub const BEFORE_ADDRESS: u32 = 32;
    /// The `length` of the fields before the port.
    pub const BEFORE_PORT: u32 = Self::BEFORE_ADDRESS + 128;
    /// The `length` of all fields.
    pub const WHOLE: u32 = Self::BEFORE_PORT + 16;
}
