//! The identity of a backend within its service.

use std::fmt;
use std::net::{AddrParseError, IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::str::FromStr;

use phalanx_flow::BackendId;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

/// Identifies a backend within its service. It is written as `10.0.2.21`, `10.0.2.21:8080` or `[2001:db8::1]:8080`.
///
/// A key without a port is serialized exactly like its address, which is the format of the wire and of stored data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BackendKey {
    /// The backend's address.
    pub address: IpAddr,
    /// The backend's port. Only NAT backends have one.
    pub port: Option<u16>,
}

impl BackendKey {
    /// The key of the backend with this id.
    pub fn of(id: &BackendId) -> Self {
        Self { address: id.ip(), port: id.is_translated().then(|| u16::from_be_bytes(id.port)) }
    }

    /// Whether this key names `other`. A bare address names every backend that has it.
    pub fn selects(self, other: Self) -> bool {
        self == other || self.port.is_none() && self.address == other.address
    }
}

/// The form of a [`BackendKey`] in binary formats. The first two variants are those of [`IpAddr`].
#[derive(Serialize, Deserialize)]
enum Binary {
    V4(Ipv4Addr),
    V6(Ipv6Addr),
    WithPort(SocketAddr),
}

impl From<IpAddr> for BackendKey {
    fn from(address: IpAddr) -> Self {
        Self { address, port: None }
    }
}

impl From<SocketAddr> for BackendKey {
    fn from(socket: SocketAddr) -> Self {
        Self { address: socket.ip(), port: Some(socket.port()) }
    }
}

impl fmt::Display for BackendKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.port {
            Some(port) => SocketAddr::new(self.address, port).fmt(f),
            None => self.address.fmt(f),
        }
    }
}

impl FromStr for BackendKey {
    type Err = AddrParseError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let key =
            text.parse::<SocketAddr>().map(Self::from).or_else(|_| text.parse::<IpAddr>().map(Self::from))?;
        Ok(Self { address: key.address.to_canonical(), ..key })
    }
}

impl Serialize for BackendKey {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            return serializer.collect_str(self);
        }
        let binary = match (self.address, self.port) {
            (IpAddr::V4(address), None) => Binary::V4(address),
            (IpAddr::V6(address), None) => Binary::V6(address),
            (address, Some(port)) => Binary::WithPort(SocketAddr::new(address, port)),
        };
        binary.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for BackendKey {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if deserializer.is_human_readable() {
            return String::deserialize(deserializer)?.parse().map_err(de::Error::custom);
        }
        Ok(match Binary::deserialize(deserializer)? {
            Binary::V4(address) => IpAddr::V4(address).into(),
            Binary::V6(address) => IpAddr::V6(address).into(),
            Binary::WithPort(socket) => socket.into(),
        })
    }
}

#[cfg(test)]
mod tests {
    use phalanx_flow::Method;

    use super::*;

    #[test]
    fn text_round_trips() {
        for text in ["10.0.2.21", "10.0.2.21:8080", "2001:db8::1", "2001:db8::1:80", "[2001:db8::1]:8080"] {
            assert_eq!(text.parse::<BackendKey>().map(|key| key.to_string()).as_deref(), Ok(text));
        }
        for text in ["", "10.0.2.21:", "10.0.2.21:65536", "[2001:db8::1]", "web:80"] {
            assert!(text.parse::<BackendKey>().is_err(), "{text}");
        }
    }

    #[test]
    fn key_without_a_port_is_encoded_like_its_address() {
        for text in ["10.0.2.21", "2001:db8::1", "10.0.2.21:8080"] {
            let key: BackendKey = text.parse().unwrap();
            let bytes = postcard::to_allocvec(&key).unwrap();
            assert_eq!(postcard::from_bytes(&bytes), Ok(key));
            assert_eq!(bytes == postcard::to_allocvec(&key.address).unwrap(), key.port.is_none());
        }
    }

    #[test]
    fn only_nat_backends_have_a_port() {
        let port = |method| BackendKey::of(&BackendId::new([10, 0, 2, 21].into(), method, 8080)).port;
        assert_eq!([Method::L2, Method::Gue, Method::Nat].map(port), [None, None, Some(8080)]);
    }
}
