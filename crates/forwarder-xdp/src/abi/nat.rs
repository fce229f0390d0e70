//! The tables that translate the replies of NAT backends.

/// The source that a NAT backend's replies get: the value of `NAT_REPLIES`.
///
/// The key is the backend's address, port and protocol. Each address also has an entry with port and protocol zero, for
/// fragments without ports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(C)]
pub struct ReplySource {
    /// The VIP. An IPv4 address is IPv4-mapped.
    pub address: [u8; 16],
    /// The service's port.
    pub port_be: [u8; 2],
    /// The address family: 4 or 6.
    pub family: u8,
    /// 1 if the service has direct clients.
    pub has_direct_clients: u8,
}

/// The kinds of entries in `OWN_ADDRESSES`, as stored in [`Prefix::protocol`](super::Prefix::protocol).
pub mod exempt {
    /// An address of this host or of a member. A NAT backend's packets to it are not replies.
    pub const CLUSTER: u8 = 0;
    /// A shared VIP, whose packets belong to the kernel unless they are pings or have a service.
    pub const SHARED_VIP: u8 = 1;
    /// A direct client of the entry's service.
    pub const DIRECT_CLIENT: u8 = 2;
}

/// An entry of the direct-mapped table in front of `NAT_REPLIES`. If two backends collide, the second is found only
/// there. An all-zero entry matches no packet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(C)]
pub struct FrontReply {
    /// The two words of the backend's address, in memory order.
    pub address: [u64; 2],
    /// The backend's port, the protocol and the address family, as in a flow key.
    pub rest: u32,
    /// The source that its replies get.
    pub source: ReplySource,
}

const _: () = assert!(size_of::<FrontReply>() == 40);

/// The number of entries per forwarding plan in `FRONT_REPLIES`.
pub const FRONT_REPLY_ENTRIES: u32 = 1 << 12;

/// Returns a backend's position among the [`FRONT_REPLY_ENTRIES`]. The arguments are those of a [`FrontReply`].
#[inline(always)]
pub const fn front_reply_index([first, second]: [u64; 2], rest: u32) -> u32 {
    (super::mix(first ^ second ^ rest as u64) >> (u64::BITS - FRONT_REPLY_ENTRIES.ilog2())) as u32
}

/// The most routes in `CLIENT_ROUTES`.
pub const MAX_CLIENT_ROUTES: u32 = 4096;

/// Where replies leave a host that has IP forwarding off: the value of `CLIENT_ROUTES`. Its key has the IP version as
/// the protocol.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(C)]
pub struct ClientRoute {
    /// The egress interface, or 0 if the daemon must route the replies.
    pub interface: u32,
    /// The largest IP packet, in bytes.
    pub mtu: u32,
    /// An IPv4 router's address in network byte order, [`ON_LINK`], or [`ANY_NEXT_HOP`].
    pub next_hop: u32,
}

/// A [`ClientRoute::next_hop`]: the kernel looks the route up for each packet.
pub const ANY_NEXT_HOP: u32 = 0;
/// A [`ClientRoute::next_hop`]: the client itself.
pub const ON_LINK: u32 = u32::MAX;
