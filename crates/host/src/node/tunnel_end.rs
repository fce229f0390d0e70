//! Ends the GUE tunnels to this node, so that it needs no setup.
//!
//! ```text
//!   member ─► UDP socket ─► phx-decap ─► kube-proxy's rules ─► pod
//! ```
//! A node is a router, so only packets from nodes to VIPs are let in.

use std::collections::HashSet;
use std::io::ErrorKind;
use std::net::IpAddr;
use std::sync::{Arc, PoisonError, RwLock};

use anyhow::Context as _;
use phalanx_config::GUE_PORT;
use phalanx_linux::TunnelReceiver;

use crate::decapsulation::{TunInjector, inner_packet};
use crate::local_delivery::own_backend::OWN_TUNNEL_SOURCE;
use crate::local_delivery::{DECAP, DeliveryDevice};
use crate::poller::Poller;

/// The most reads between two looks at the stop signal.
const BURST: usize = 256;

/// Decapsulates packets until it is dropped.
#[derive(Debug)]
pub struct TunnelEnd {
    accepted: Arc<RwLock<Accepted>>,
    _thread: Poller,
    _device: DeliveryDevice,
}

#[derive(Debug, Default)]
struct Accepted {
    senders: HashSet<IpAddr>,
    vips: HashSet<IpAddr>,
}

impl TunnelEnd {
    /// Returns `None` if the kernel or another program has the port, and so ends the tunnels.
    pub fn start() -> anyhow::Result<Option<Self>> {
        let socket = match TunnelReceiver::udp(GUE_PORT) {
            Err(error) if error.kind() == ErrorKind::AddrInUse => return Ok(None),
            socket => socket.with_context(|| format!("cannot open UDP port {GUE_PORT}"))?,
        };
        let mut injector = TunInjector::open(DECAP)?;
        let device = injector.start_device()?;
        let accepted = Arc::<RwLock<Accepted>>::default();
        let (shared, mut buffer) = (Arc::clone(&accepted), vec![0; TunnelReceiver::BUFFER_BYTES]);
        let thread = Poller::spawn("tunnel-end", socket, move |socket, _| {
            let accepted = shared.read().unwrap_or_else(PoisonError::into_inner);
            for _ in 0..BURST {
                let received = socket.receive(&mut buffer, |inner| {
                    if accepted.admits(inner.sender, inner.packet)
                        && let Some(packet) = inner_packet(inner)
                    {
                        injector.push(packet);
                    }
                });
                if received.is_err() {
                    break;
                }
            }
            injector.flush();
            Ok(())
        })?;
        Ok(Some(Self { accepted, _thread: thread, _device: device }))
    }

    /// Sets the outer sources and the inner destinations that are accepted.
    pub fn accept(&self, mut senders: HashSet<IpAddr>, vips: HashSet<IpAddr>) {
        senders.insert(OWN_TUNNEL_SOURCE);
        *self.accepted.write().unwrap_or_else(PoisonError::into_inner) = Accepted { senders, vips };
    }
}

impl Accepted {
    /// GUE version 1 has no header of its own (draft-ietf-intarea-gue-09 §3.2).
    fn admits(&self, sender: IpAddr, packet: &[u8]) -> bool {
        let destination = || match packet.first()? >> 4 {
            4 => Some(IpAddr::from(*packet.get(16..)?.first_chunk::<4>()?)),
            6 => Some(IpAddr::from(*packet.get(24..)?.first_chunk::<16>()?)),
            _ => None,
        };
        self.senders.contains(&sender) && destination().is_some_and(|vip| self.vips.contains(&vip))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_packets_from_nodes_to_vips_are_let_in() {
        let node = std::net::Ipv4Addr::new(10, 0, 0, 1);
        let accepted = Accepted { senders: [node.into()].into(), vips: [[192, 0, 2, 1].into()].into() };
        let to = |host| [&[0x45; 16][..], &[192, 0, 2, host]].concat();
        assert!(accepted.admits(node.into(), &to(1)));
        assert!(!accepted.admits([10, 0, 0, 2].into(), &to(1)));
        assert!(!accepted.admits(node.into(), &to(2)));
        assert!(!accepted.admits(node.into(), &to(1)[..19]) && !accepted.admits(node.into(), &[]));
    }
}
