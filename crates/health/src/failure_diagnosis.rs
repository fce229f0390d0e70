//! Explains a failed check by comparing it with a connection to the backend's own address.
//!
//! The comparison only words the reason. It never changes a backend's health.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use phalanx_flow::{BackendId, Method};
use tokio::net::TcpStream;

/// How a check failed to connect to the VIP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Symptom {
    /// The health check's SYN got no reply.
    Silent,
    /// The SYN got a RST, so the backend has the VIP.
    Refused,
}

/// How a backend responds on its own address, at the port of the check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OwnAddress {
    Accepts,
    Refuses,
    Silent,
}

/// Connects to a backend's own address, through the kernel's routing.
pub(crate) async fn probe(address: SocketAddr, timeout: Duration) -> OwnAddress {
    match tokio::time::timeout(timeout, TcpStream::connect(address)).await {
        Ok(Ok(_)) => OwnAddress::Accepts,
        Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => OwnAddress::Refuses,
        _ => OwnAddress::Silent,
    }
}

/// Returns the likely cause of the failure and its remedy, if the two observations point to one.
pub(crate) fn cause(symptom: Symptom, own_address: OwnAddress, backend: BackendId) -> Option<String> {
    match (symptom, own_address) {
        // A refusal counts as an answer, because the server may be set to listen on the VIP only.
        (Symptom::Silent, OwnAddress::Accepts | OwnAddress::Refuses) => {
            let missing =
                if backend.method == Method::L2 as u8 { "the VIP" } else { "the VIP or its tunnel" };
            Some(format!(
                "the backend answers on its own address, so it probably lacks {missing}: run `phalanx backend-setup` on it"
            ))
        }
        (Symptom::Refused, OwnAddress::Accepts) => Some(
            "the server listens on the backend's own address but not on the VIP: make it listen on both"
                .to_owned(),
        ),
        (_, OwnAddress::Silent) | (Symptom::Refused, OwnAddress::Refuses) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cause_is_named_only_if_the_two_addresses_differ() {
        let cause =
            |symptom, own, method| cause(symptom, own, BackendId::new([10, 0, 2, 21].into(), method, 0));
        for own in [OwnAddress::Accepts, OwnAddress::Refuses] {
            assert!(
                cause(Symptom::Silent, own, Method::L2)
                    .unwrap()
                    .contains("lacks the VIP: run `phalanx backend-setup`")
            );
            assert!(
                cause(Symptom::Silent, own, Method::IpIp).unwrap().contains("lacks the VIP or its tunnel")
            );
        }
        assert!(cause(Symptom::Refused, OwnAddress::Accepts, Method::L2).unwrap().contains("not on the VIP"));
        assert_eq!(cause(Symptom::Silent, OwnAddress::Silent, Method::L2), None, "the host is down");
        assert_eq!(cause(Symptom::Refused, OwnAddress::Refuses, Method::L2), None, "the server is down");
    }
}
