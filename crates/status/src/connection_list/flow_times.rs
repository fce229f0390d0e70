//! Completes a list with the times that only other members than the owner may know.
//!
//! A backup or a cache forwards packets itself, and notifies the owner only now and then. The owner's idle time of a busy
//! connection can therefore be minutes.

use std::net::SocketAddr;

use phalanx_admin::Connections;
use phalanx_flow::FlowEntry;
use phalanx_flow::entry::TIMESTAMP_MS_BITS;
use phalanx_flow::key::{TCP, UDP};
use serde::{Deserialize, Serialize};

/// A flow's client, VIP and IP protocol number.
pub type Flow = (SocketAddr, SocketAddr, u8);

/// The times of one member's record of a flow. The order of the fields is the wire format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FlowTimes {
    pub(super) idle_ms: u64,
    pub(super) age_ms: u64,
}

impl FlowTimes {
    /// Reads an entry's times when the forwarder's monotonic clock shows `now_ms`, and a new record would get `timestamp`.
    pub const fn of(entry: &FlowEntry, now_ms: u64, timestamp: u64) -> Self {
        Self {
            idle_ms: now_ms.saturating_sub(entry.last_seen_ms),
            age_ms: timestamp.saturating_sub(entry.created_at) >> TIMESTAMP_MS_BITS,
        }
    }
}

/// Returns the flows of the listed connections.
pub(super) fn flows(list: &Connections) -> Vec<Flow> {
    let flows = list.connections.iter().map(|connection| {
        let client = SocketAddr::new(connection.client.address, connection.client.port);
        let vip = SocketAddr::new(connection.service.address, connection.service.port);
        (client, vip, if connection.protocol == "udp" { UDP } else { TCP })
    });
    flows.collect()
}

/// Applies one member's times of [`flows`]. The least age counts, because a member may have an earlier use of the tuple.
pub(super) fn apply(list: &mut Connections, times: Vec<Option<FlowTimes>>) {
    for (connection, times) in list.connections.iter_mut().zip(times) {
        let Some(FlowTimes { idle_ms, age_ms }) = times else { continue };
        connection.idle_ms = connection.idle_ms.min(idle_ms);
        connection.age_ms = Some(connection.age_ms.map_or(age_ms, |known| known.min(age_ms)));
    }
}
