//! The requests that members send each other over QUIC, apart from the replication stream.
//!
//! Each request is a type that names its reply. [`Peers::ask`] sends one, and [`Incoming`] is how it arrives.

use std::marker::PhantomData;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use phalanx_control::overrides::{
    WireBlock, WireIdentity, WireNatOverride, WireOverride, WireOverrides, WireReplacedWeight, WireSite,
    WireSuspension, absent_as_empty,
};
use phalanx_control::peer_replies::{NoReply, Replies};
use phalanx_decisions::backends::{ServiceBackend, Vote};
use phalanx_flow::{MemberId, Record};
use phalanx_forwarder::{NatReply, ServiceKey};
use phalanx_status::named;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use super::peers::{MAX_FRAME_BYTES, Peers, REQUEST_TIMEOUT, is_unsupported};

/// Defines a type for each request, its encoding, and its variant of [`Incoming`].
macro_rules! requests {
    ($($(#[$doc:meta])* $name:ident($($field:ty),*) -> $reply:ty;)*) => {
        $(
            $(#[$doc])*
            #[derive(Debug, Serialize, Deserialize)]
            pub(super) struct $name($(pub(super) $field),*);

            impl Request for $name {
                type Reply = $reply;

                fn encode(self) -> postcard::Result<Vec<u8>> {
                    postcard::to_stdvec(&Tagged::$name(self))
                }
            }
        )*

        #[derive(Serialize, Deserialize)]
        enum Tagged {
            $($name($name)),*
        }

        /// Each request's name, with the function that tests its reply.
        #[cfg(test)]
        const REQUESTS: &[(&str, Option<tests::Reencode>)] =
            &[$((stringify!($name), <$reply as tests::Recorded>::REENCODE)),*];

        /// A peer's request, with the means to reply to it.
        pub(super) enum Incoming {
            $($name($name, Responder<$reply>)),*
        }

        impl Incoming {
            /// Decodes a request. After an error `stream` is dropped, so the peer sees [`NoReply::Unsupported`].
            pub(super) fn decode(body: &[u8], stream: oneshot::Sender<Vec<u8>>) -> postcard::Result<Self> {
                Ok(match postcard::from_bytes(body)? {
                    $(Tagged::$name(request) => Self::$name(request, Responder(stream, PhantomData))),*
                })
            }
        }
    };
}

// A request's position in this list is its tag on the wire, so new ones go at the end. Each needs its
// lines in `peer_rpc/released.txt`.
requests! {
    /// A membership push-pull exchange. It carries the sender's full state, and the reply carries the receiver's.
    PushPull(Vec<u8>) -> Opaque;
    /// Asks for the receiver's record of the flow with this client, VIP and IP protocol number.
    Flow(SocketAddr, SocketAddr, u8) -> Option<HeldFlow>;
    /// Asks whether the receiver reaches backends of these services.
    Serves(Vec<ServiceKey>) -> phalanx_decisions::member::fitness::Serves;
    /// Carries all of the sender's overrides.
    Overrides(WireOverrides) -> OverridesReply;
    /// Asks for the receiver's vote on each of these backends.
    Votes(Vec<ServiceBackend>) -> Vec<Vote>;
    /// Asks which VIPs the receiver can advertise.
    Offer() -> phalanx_advertise::Offer;
    /// Asks for the receiver's connection counts, given the IDs of the members that send none.
    /// The flag says whether the receiver may count incrementally.
    Usage(Vec<u32>, bool) -> phalanx_status::MemberTotals;
    /// Synchronizes the service catalog.
    Catalog(phalanx_services::CatalogRequest) -> Opaque;
    /// Asks for the receiver's share of a selection of connections, given the IDs of the members that send none. The
    /// reply is `None` if the receiver is busy.
    Connections(Vec<u32>, phalanx_status::ConnectionFilter) -> Option<phalanx_status::Share>;
    /// Asks for the receiver's list of NAT backends, with its digest. It is sent only to members that gossip one.
    NatReplies() -> Option<(u32, Vec<NatReply>)>;
    /// Asks whether each backend that the receiver has a check result for is usable.
    CheckResults() -> Vec<(ServiceBackend, bool)>;
    /// Asks for the receiver's own problems.
    Problems() -> Json<Vec<phalanx_admin::ClusterProblem>>;
    /// Asks for the receiver's own events.
    Events(Json<phalanx_admin::EventQuery>) -> Json<Vec<phalanx_admin::Event>>;
    /// Asks what the receiver has counted since the member with this ID failed or left.
    Failover(u32) -> Option<phalanx_status::failover::FailoverShare>;
    /// Like [`Connections`], and also asks for the numbers of connections by the client's prefix.
    TopClients(Vec<u32>, phalanx_status::ConnectionFilter, phalanx_status::Grouping) -> Option<(phalanx_status::Share, phalanx_status::PrefixTally)>;
    /// Asks for the recent outcomes of the handshakes with these services' backends.
    Handshakes(std::collections::BTreeSet<ServiceKey>) -> Vec<(ServiceBackend, phalanx_decisions::handshakes::Evidence)>;
    /// Asks for the results of the receiver's `phalanx doctor` tests, at most this many milliseconds old.
    Examine(u64) -> Json<Option<(u64, Vec<phalanx_admin::DoctorCheck>)>>;
    /// Asks for the receiver's time and MAC addresses.
    DescribeHost() -> Json<phalanx_doctor::HostInfo>;
    /// Asks which of the sender's probes of a source address filter arrive.
    WatchProbes(phalanx_doctor::Watch) -> Option<[bool; 2]>;
    /// Has the receiver forget the failed member with this ID, and asks whether it was listed.
    Forget(u32) -> bool;
    /// Asks for the flows of this service that the receiver owns, by backend.
    CountFlows(ServiceKey) -> super::queries::FlowCount;
    /// Has the receiver evict some of its flows.
    Evict(super::queries::EvictionOrder) -> bool;
    /// Like [`Connections`], with the addresses and ports that backends see with source NAT.
    SourcedConnections(Vec<u32>, phalanx_status::ConnectionFilter, Option<SocketAddr>) -> Option<SourcedShare>;
    /// Has the receiver release the pins that this service had before this timestamp.
    ReleasePins(ServiceKey, u64) -> bool;
    /// Asks which of the sender's probes of a stateful filter arrive.
    WatchSegments(phalanx_doctor::Watch) -> Option<[bool; 2]>;
    /// Like [`Serves`]. The receiver serves one of the second list only if it also reaches its clients, and has a route to
    /// the one that is named.
    ServesClients(Vec<ServiceKey>, Vec<(ServiceKey, Option<IpAddr>)>) -> phalanx_decisions::member::fitness::Serves;
    /// Like [`PushPull`], for the directory of all sites.
    DirectoryState(Vec<u8>) -> Opaque;
    /// Has the receiver act for its site.
    AtSite(Json<super::site_requests::SiteRequest>) -> Json<super::site_requests::SiteReply>;
    /// Asks for the gateways of the receiver's default routes.
    Gateways() -> Vec<IpAddr>;
    /// Asks how the receiver itself sees each site.
    Sites() -> Json<Vec<phalanx_admin::SiteStatus>>;
    /// Withdraws the sender's votes against these backends, which it may be about to use.
    WithdrawVotes(Vec<ServiceBackend>) -> bool;
    /// Asks how long ago the receiver last forwarded a reply of each of these UDP services with NAT.
    ReplyAges(std::collections::BTreeSet<ServiceKey>) -> Vec<(ServiceKey, Duration)>;
    /// Asks which VIPs the receiver's firewall is closed for, and which clients it has admitted. Since 0.10.
    Firewall() -> super::firewall_tests::FirewallReport;
    /// Asks whether the receiver's firewall admits each of these clients. Since 0.10.
    FirewallAdmits(Vec<super::queries::firewalls::Trial>) -> Option<Vec<bool>>;
    /// Asks for the idle time and the age of the receiver's record of each of these flows. Since 0.10.
    FlowTimes(Vec<phalanx_status::Flow>) -> Vec<Option<phalanx_status::FlowTimes>>;
}

/// Decodes a request as [`Incoming::decode`] does, and encodes it again. Only the fuzzer `peer_request` calls this.
#[doc(hidden)]
pub fn reencode_request(body: &[u8]) -> postcard::Result<Vec<u8>> {
    postcard::to_stdvec(&postcard::from_bytes::<Tagged>(body)?)
}

/// A request to another member.
pub(super) trait Request {
    type Reply: Reply + Send + 'static;

    fn encode(self) -> postcard::Result<Vec<u8>>;
}

/// The reply to a [`Request`].
pub(super) trait Reply: Sized {
    fn decode(bytes: Vec<u8>) -> postcard::Result<Self>;
}

impl<T: DeserializeOwned> Reply for T {
    fn decode(bytes: Vec<u8>) -> postcard::Result<Self> {
        postcard::from_bytes(&bytes)
    }
}

/// A share of connections, with the source of each, and whether it has closed cleanly.
pub(super) type SourcedShare = (Vec<Option<SocketAddr>>, phalanx_status::Share, Vec<bool>);

/// A reply that another crate encodes and decodes.
pub(super) struct Opaque(pub(super) Vec<u8>);

impl Reply for Opaque {
    fn decode(bytes: Vec<u8>) -> postcard::Result<Self> {
        Ok(Self(bytes))
    }
}

/// A value of the admin API, encoded as JSON text, so that versions with different fields understand each other.
#[derive(Debug)]
pub(super) struct Json<T>(pub(super) T);

impl<T: Serialize> Serialize for Json<T> {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&serde_json::to_string(&self.0).map_err(serde::ser::Error::custom)?)
    }
}

impl<'de, T: DeserializeOwned> Deserialize<'de> for Json<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        serde_json::from_str(&String::deserialize(deserializer)?).map(Self).map_err(serde::de::Error::custom)
    }
}

/// Sends the reply to one request.
pub(super) struct Responder<T>(oneshot::Sender<Vec<u8>>, PhantomData<fn(T)>);

impl<T: Serialize> Responder<T> {
    pub(super) fn send(self, reply: &T) {
        match postcard::to_stdvec(reply) {
            Ok(bytes) => drop(self.0.send(bytes)),
            Err(error) => tracing::error!(%error, "cannot encode reply to peer"),
        }
    }
}

impl Responder<Opaque> {
    /// Returns the channel for the encoded reply.
    pub(super) fn into_sender(self) -> oneshot::Sender<Vec<u8>> {
        self.0
    }
}

/// How long a reply may take, and how large it may be.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    pub(super) timeout: Duration,
    pub(super) max_bytes: usize,
}

impl Limits {
    pub(super) const DEFAULT: Self = Self { timeout: REQUEST_TIMEOUT, max_bytes: MAX_FRAME_BYTES };
}

impl Peers {
    /// Sends a request to a peer, and returns its reply.
    pub(super) async fn ask<R: Request>(
        &self,
        to: MemberId,
        request: R,
        limits: Limits,
    ) -> Result<R::Reply, NoReply> {
        self.ask_encoded(to, &request.encode(), limits).await
    }

    /// Sends a request to several peers at once. The future completes when each has replied or timed out.
    pub(super) fn ask_all<R: Request>(
        &self,
        members: Vec<MemberId>,
        request: R,
        limits: Limits,
    ) -> impl Future<Output = Replies<R::Reply>> + Send + use<R> {
        let (body, mut requests) = (Arc::new(request.encode()), JoinSet::new());
        for to in members {
            let (peers, body) = (self.clone(), Arc::clone(&body));
            requests.spawn(async move { (to, peers.ask_encoded::<R::Reply>(to, &body, limits).await) });
        }
        async move {
            let mut replies = Replies::new();
            // A task fails only when the runtime shuts down.
            while let Some(Ok(reply)) = requests.join_next().await {
                replies.push(reply);
            }
            replies.sort_unstable_by_key(|(member, _)| *member);
            replies
        }
    }

    /// Sends a request to all peers of member `local`. Returns the replies, and the IDs of the peers that sent none.
    pub(super) async fn ask_view<R: Request>(
        &self,
        view: &phalanx_membership::ClusterView,
        local: MemberId,
        request: R,
    ) -> (Vec<(MemberId, R::Reply)>, Vec<u32>) {
        let replies = self.ask_all(view.live_peers(local), request, Limits::DEFAULT).await;
        let replies: Vec<_> = replies.into_iter().filter_map(|(id, reply)| Some((id, reply.ok()?))).collect();
        let members = view.members.iter().map(|member| member.id);
        let missing = members.filter(|id| *id != local && replies.iter().all(|(other, _)| other != id));
        let missing = missing.map(|id| id.0).collect();
        (replies, missing)
    }

    async fn ask_encoded<T: Reply>(
        &self,
        to: MemberId,
        body: &postcard::Result<Vec<u8>>,
        limits: Limits,
    ) -> Result<T, NoReply> {
        let body =
            body.as_ref().map_err(|error| NoReply::Silent(format!("cannot encode the request: {error}")))?;
        match self.request(to, body, limits.timeout, limits.max_bytes).await {
            // A member that is shutting down, or does not know a request, resets the stream, or finishes it without a reply.
            Ok(bytes) if bytes.is_empty() => Err(NoReply::Unsupported),
            Err(error) if is_unsupported(&error) => Err(NoReply::Unsupported),
            Ok(bytes) => T::decode(bytes).map_err(|error| {
                NoReply::Silent(format!("member {to} sent an invalid reply: {error}", to = named(to)))
            }),
            Err(error) => Err(NoReply::Silent(format!("{error:#}"))),
        }
    }
}

/// The reply to [`Overrides`], which the receiver sends once it has the sender's overrides in force.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct OverridesReply {
    records: Vec<WireOverride>,
    identities: Vec<Option<WireIdentity>>,
    not_stored: Option<String>,
    nat: Vec<WireNatOverride>,
    blocks: Vec<WireBlock>,
    sites: Vec<WireSite>,
    replaced_weights: Vec<WireReplacedWeight>,
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "absent_as_empty")]
    suspensions: Vec<WireSuspension>,
}

impl OverridesReply {
    pub(super) fn new(own: WireOverrides, not_stored: Option<String>) -> Self {
        let WireOverrides { records, identities, nat, blocks, sites, replaced_weights, suspensions } = own;
        Self { records, identities, not_stored, nat, blocks, sites, replaced_weights, suspensions }
    }

    /// The reason why the receiver could not store the overrides.
    pub(super) fn not_stored(&self) -> Option<&str> {
        self.not_stored.as_deref()
    }

    /// The receiver's overrides.
    pub(super) fn into_overrides(self) -> WireOverrides {
        let Self { records, identities, not_stored: _, nat, blocks, sites, replaced_weights, suspensions } =
            self;
        WireOverrides { records, identities, nat, blocks, sites, replaced_weights, suspensions }
    }
}

/// The reply of a flow's owner or backup to [`Flow`].
#[derive(Clone, Debug, Serialize, Deserialize)]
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
    /// The record is dormant.
    pub dormant: bool,
    /// The flow's source number with source NAT, or 0.
    pub source: u8,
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
            dormant: record.is_dormant(),
            source: record
                .backend
                .snat_endpoint()
                .map_or(0, |_| phalanx_flow::source_nat::number_of(record.created_at)),
        }
    }
}

#[cfg(test)]
mod tests;
