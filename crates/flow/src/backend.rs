//! How backends are named and reached.

use core::net::IpAddr;

/// How a packet reaches its backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Method {
    /// Rewrite the destination MAC; backend on the same segment.
    L2 = 0,
    /// IP in IP (RFC 2003, RFC 2473, RFC 4213).
    IpIp = 1,
    /// IP in UDP, as Linux FOU/GUE decodes it (GUE version 1: no header of its own).
    Gue = 2,
}

impl Method {
    /// The method with this number, as it stands in map values and on the wire.
    #[inline(always)]
    pub const fn from_u8(value: u8) -> Option<Self> {
        match value {
            0 => Some(Self::L2),
            1 => Some(Self::IpIp),
            2 => Some(Self::Gue),
            _ => None,
        }
    }
}

/// A backend's name on every member: address, port and method (the service is in the flow's key).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(C)]
pub struct BackendId {
    /// Address the packets are sent to, IPv4 as mapped.
    pub address: [u8; 16],
    /// UDP port of the decapsulator for [`Method::Gue`], otherwise zero; network byte order.
    pub port: [u8; 2],
    /// A [`Method`].
    pub method: u8,
    /// 4 or 6: the family of `address`.
    pub family: u8,
}

impl BackendId {
    /// The name of the backend at `address`, reached by `method` (`port` counts for GUE only).
    pub const fn new(address: IpAddr, method: Method, port: u16) -> Self {
        let (octets, family) = crate::key::octets(address);
        let port = if matches!(method, Method::Gue) { port.to_be_bytes() } else { [0; 2] };
        Self { address: octets, port, method: method as u8, family }
    }

    /// Where the packets go.
    pub const fn ip(&self) -> IpAddr {
        crate::key::address(self.address, self.family)
    }

    /// The backend as hand-offs name it, never 0. Two may have the same name; then neither is named.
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
        write!(f, "{} by {:?}", self.ip(), Method::from_u8(self.method))
    }
}

/// Where a backend stands in one member's list of backends. Local: it never goes on the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(transparent)]
pub struct BackendIndex(pub u32);

impl BackendIndex {
    /// No backend.
    pub const NONE: Self = Self(u32::MAX);
}
