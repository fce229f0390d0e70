//! The requests that members send each other over QUIC, apart from the replication stream.

use phalanx_flow::Record;

use phalanx_control::overrides::WireOverride;
use phalanx_control::reset_agreement::ServiceBackend;
use phalanx_forwarder::ServiceKey;

/// A request to another member, sent with `Peers::request`.
#[derive(Debug, serde::Serialize, serde::Deserialize)]
pub(super) enum PeerRequest {
    /// A membership push-pull exchange. It carries the sender's full state, and the reply carries the receiver's.
    PushPull(Vec<u8>),
    /// Asks for the receiver's record of a flow.
    Flow {
        /// The client's address and port.
        source: std::net::SocketAddr,
        /// The VIP and service port.
        destination: std::net::SocketAddr,
        /// IP protocol number.
        protocol: u8,
    },
    /// Asks whether the receiver reaches backends of these services. Legacy members (0.1) end the stream without a reply.
    Serves(Vec<ServiceKey>),
    /// Carries all of the sender's overrides, and the reply carries the receiver's. Older versions end the stream
    /// without a reply. In both directions the records are followed by their service identities: see
    /// [`WireOverrides`](phalanx_control::overrides::WireOverrides).
    Overrides(Vec<WireOverride>),
    /// Asks for the receiver's vote on each of these backends. Versions 0.1 and 0.2 end the stream without a reply.
    Health(Vec<ServiceBackend>),
    /// Asks for the receiver's [`Offer`](phalanx_advertise::Offer). It is sent only to members that gossip one.
    Offer,
    /// Asks for the receiver's [`phalanx_status::Report`], given the IDs of the members that send none. Versions before
    /// 0.3 end the stream without a reply.
    Usage(Vec<u32>),
    /// Synchronizes the service catalog. It is sent only to members that gossip a catalog.
    Catalog(phalanx_services::CatalogRequest),
    /// Asks for the receiver's [`phalanx_status::Share`] of a selection, given the IDs of the members that send none. The
    /// reply is `None` if the receiver is busy. Versions before 0.3 end the stream without a reply.
    Connections(Vec<u32>, phalanx_status::Selection),
    /// Asks for the receiver's list of NAT backends, with its digest. It is sent only to members that gossip one.
    NatReplies,
}

/// Encodes and sends the reply to a peer's request.
pub(super) fn answer(reply: tokio::sync::oneshot::Sender<Vec<u8>>, value: &impl serde::Serialize) {
    if let Ok(bytes) = postcard::to_stdvec(value) {
        let _ = reply.send(bytes);
    }
}

/// The reply of a flow's owner or backup to [`PeerRequest::Flow`].
#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
pub(super) struct HeldFlow {
    /// The flow's backend.
    pub backend: phalanx_forwarder::BackendKey,
    /// The flow's [`phalanx_flow::FlowState`], as a number.
    pub state: u8,
    /// No member had a record, so the backend was picked by hash in mid-flow.
    pub recovered: bool,
    /// The flow record is replicated: the backup has acknowledged it.
    pub protected: bool,
    /// The flow's idle time in milliseconds.
    pub idle_ms: u32,
}

impl HeldFlow {
    /// Builds the reply from a record.
    pub(super) fn of(record: &Record) -> Self {
        Self {
            backend: phalanx_forwarder::BackendKey::of(&record.backend),
            state: record.state as u8,
            recovered: record.flags.has(phalanx_flow::FlowFlags::RECOVERED),
            protected: record.flags.has(phalanx_flow::FlowFlags::PROTECTED),
            idle_ms: record.idle_ms,
        }
    }
}
