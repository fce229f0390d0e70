//! Explains a failed check by comparing it with a connection to the backend's own address.
//!
//! The comparison only words the reason. It never changes a backend's health.

use std::net::IpAddr;

use phalanx_flow::{BackendId, Method};

/// How a check failed to connect to the VIP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Symptom {
    /// The health check's SYN got no reply.
    Silent,
    /// The SYN got a RST, so the backend has the VIP.
    Refused,
}

/// How a backend responds on its own address, at the port of the check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OwnAddress {
    /// It accepts the connection.
    Accepts,
    /// It refuses the connection.
    Refuses,
    /// It does not reply.
    Silent,
    /// It answers, but not to this address of the member, which the checks come from.
    IgnoresSource(IpAddr),
    /// It answers, and reports that nothing listens on its GUE port.
    LacksDecapsulator,
}

/// Lists why a running backend may not answer on the VIP. From a member, these causes all look the same.
pub fn silent_vip_causes(backend: BackendId) -> String {
    let missing = if backend.method == Method::L2 as u8 { "the VIP" } else { "the VIP or its tunnel" };
    let decap = if backend.method == Method::L2 as u8 {
        ""
    } else {
        ", or `phalanx decap` where the kernel has no tunnel"
    };
    format!(
        "if it lacks {missing}, run `phalanx backend-setup` on it{decap}; if that changes nothing, a firewall drops the packets, \
         the network filters replies from the VIP, or the backend has no route for them"
    )
}

/// Returns the likely cause of the failure and its remedy, if the two observations point to one.
pub(crate) fn cause(symptom: Symptom, own_address: OwnAddress, backend: BackendId) -> Option<String> {
    match (symptom, own_address) {
        // A refusal counts as an answer, because the server may be set to listen on the VIP only.
        (Symptom::Silent, OwnAddress::Accepts | OwnAddress::Refuses) => Some(format!(
            "the backend answers on its own address but not on the VIP: {}",
            silent_vip_causes(backend)
        )),
        (Symptom::Silent, OwnAddress::IgnoresSource(source)) => Some(format!(
            "the backend answers this host, but not its address {source}, which checks come from: give the backend a \
             route to that address, and let its firewall admit it"
        )),
        (Symptom::Silent, OwnAddress::LacksDecapsulator) => Some(format!(
            "the backend rejects UDP port {}, so it lacks the tunnel: run `phalanx backend-setup` on it, and let its \
             firewall admit the port",
            u16::from_be_bytes(backend.port)
        )),
        (Symptom::Refused, OwnAddress::Accepts) => Some(
            "the server listens on the backend's own address but not on the VIP: make it listen on both"
                .to_owned(),
        ),
        (_, OwnAddress::Silent) | (Symptom::Refused, _) => None,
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
                    .contains("lacks the VIP, run `phalanx backend-setup`")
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
