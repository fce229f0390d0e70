//! Collects the first packets that found no backend, for the connection log. They leave no record, and so raise no event.

use std::sync::Mutex;
use std::sync::atomic::Ordering;

use hashbrown::HashSet;
use phalanx_flow::FlowKey;
use phalanx_flow::packet::{Packet, PacketKind};

use super::{Engine, lock};
use crate::ServiceKey;

/// The most packets that wait for the daemon, in about 400 kB.
const MAX_WAITING: usize = 1 << 13;

/// A SYN or a datagram that was refused or dropped, because its service had no backend for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnservedClient {
    /// The client and the VIP.
    pub key: FlowKey,
    /// The SYN's sequence number, which its retransmissions share. 0 for a datagram.
    pub sequence: u32,
}

#[derive(Debug, Default)]
pub(super) struct UnservedClients(Mutex<Waiting>);

#[derive(Debug, Default)]
struct Waiting {
    services: HashSet<ServiceKey>,
    clients: Vec<UnservedClient>,
}

impl Engine {
    /// See [`crate::Forwarder::collect_unserved_clients`].
    pub fn collect_unserved_clients(&self, services: &[ServiceKey]) {
        lock(&self.unserved.0).services = services.iter().copied().collect();
    }

    /// See [`crate::Forwarder::take_unserved_clients`].
    pub fn take_unserved_clients(&self) -> Vec<UnservedClient> {
        std::mem::take(&mut lock(&self.unserved.0).clients)
    }

    /// Notes a packet that the decision has dropped for lack of a backend, a source or room for its record.
    #[cold]
    pub fn note_unserved_client(&self, packet: &Packet) {
        let sequence = match packet.kind {
            PacketKind::TcpSyn => packet.tcp_sequence,
            PacketKind::Datagram => 0,
            _ => return,
        };
        let Some(service) = self.plan().service_of(&packet.key).map(|service| service.key()) else { return };
        let mut waiting = lock(&self.unserved.0);
        if !waiting.services.contains(&service) {
            return;
        }
        if waiting.clients.len() < MAX_WAITING {
            waiting.clients.push(UnservedClient { key: packet.key, sequence });
        } else {
            self.counters.unserved_lost.fetch_add(1, Ordering::Relaxed);
        }
    }
}
