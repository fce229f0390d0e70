//! Backend identifiers and forwarding methods.

use core::net::IpAddr;

use crate::nat::Endpoint;

/// The forwarding method by which packets reach a backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Method {
    /// Rewrite the destination MAC address. The backend must be on the same layer 2 segment.
    L2 = 0,
    /// IP in IP (RFC 2003, RFC 2473, RFC 4213).
    IpIp = 1,
    /// IP in UDP, as Linux FOU/GUE decodes it (GUE version 1: no header of its own).
    Gue = 2,
    /// Rewrite the destination address and port. Replies return through a member: see [`crate::nat`].
    Nat = 3,
    /// Rewrite the source too, so that replies return without a route: see [`crate::source_nat`].
    Snat = 4,
}

impl Method {
    /// Decodes the number that BPF maps and the wire format use.
    #[inline(always)]
    pub const fn from_u8(value: u8) -> Option<Self> {
        match value {
            0 => Some(Self::L2),
            1 => Some(Self::IpIp),
            2 => Some(Self::Gue),
            3 => Some(Self::Nat),
            4 => Some(Self::Snat),
            _ => None,
        }
    }

    // The predicates name every method, so that a new one cannot pass them unnoticed.

    /// Whether packets get the backend's address and port, so that its replies must return through a member.
    #[inline(always)]
    pub const fn translates(self) -> bool {
        match self {
            Self::Nat | Self::Snat => true,
            Self::L2 | Self::IpIp | Self::Gue => false,
        }
    }

    /// Whether packets are encapsulated.
    #[inline(always)]
    pub const fn is_tunnel(self) -> bool {
        match self {
            Self::IpIp | Self::Gue => true,
            Self::L2 | Self::Nat | Self::Snat => false,
        }
    }

    /// Whether a port is part of a backend's [identity](BackendId::port).
    #[inline(always)]
    const fn has_port(self) -> bool {
        match self {
            Self::Gue | Self::Nat | Self::Snat => true,
            Self::L2 | Self::IpIp => false,
        }
    }
}

/// Identifies a backend on all members, by address, port and method. The service follows from the flow's key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(C)]
pub struct BackendId {
    /// The address that packets are sent to. An IPv4 address is stored IPv4-mapped.
    pub address: [u8; 16],
    /// The decapsulator's UDP port for [`Method::Gue`], the backend's port if it is translated, and otherwise zero;
    /// network byte order.
    pub port: [u8; 2],
    /// The forwarding [`Method`], as a number.
    pub method: u8,
    /// 4 or 6: the family of `address`.
    pub family: u8,
}

impl BackendId {
    /// The id of the backend at `address`. `port` is ignored unless `method` is GUE or NAT.
    pub const fn new(address: IpAddr, method: Method, port: u16) -> Self {
        let (octets, family) = crate::key::octets(address);
        let port = if method.has_port() { port.to_be_bytes() } else { [0; 2] };
        Self { address: octets, port, method: method as u8, family }
    }

    /// Whether the backend's method [translates](Method::translates).
    pub const fn is_translated(&self) -> bool {
        matches!(Method::from_u8(self.method), Some(method) if method.translates())
    }

    /// Whether the backend has this method.
    pub const fn uses(&self, method: Method) -> bool {
        self.method == method as u8
    }

    /// The backend's address and port, if its method is [`Method::Snat`].
    pub const fn snat_endpoint(&self) -> Option<Endpoint> {
        if self.uses(Method::Snat) { Some(Endpoint { address: self.address, port: self.port }) } else { None }
    }

    /// The backend's IP address.
    pub const fn ip(&self) -> IpAddr {
        crate::key::address(self.address, self.family)
    }

    /// The backend's name in hand-offs, a 32-bit hash that is never 0. If two backends collide, hand-offs name neither.
    #[cfg(feature = "alloc")]
    pub fn short_name(&self) -> u32 {
        let [port0, port1] = self.port;
        let mut bytes = [0; 20];
        bytes[..16].copy_from_slice(&self.address);
        bytes[16..].copy_from_slice(&[port0, port1, self.method, self.family]);
        crate::entry::low(crate::siphash::siphash([0; 2], &bytes)).max(1)
    }
}

impl core::fmt::Debug for BackendId {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        match Method::from_u8(self.method) {
            method @ Some(Method::Nat | Method::Snat) => {
                write!(f, "{} port {} by {method:?}", self.ip(), u16::from_be_bytes(self.port))
            }
            method => write!(f, "{} by {method:?}", self.ip()),
        }
    }
}

/// A backend's position in one member's backend list. It is local to that member and never sent to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(transparent)]
pub struct BackendIndex(pub u32);

impl BackendIndex {
    /// No backend.
    pub const NONE: Self = Self(u32::MAX);
}
