//! A member's judgement of its own fitness, sans-io: whether it is cut off, and whether it steps aside for a peer.
//!
//! Gossip does not notice a member that is alive but has lost its path to the backends or the clients. Each member
//! therefore compares its *outage*, the services that it cannot serve, with its peers' reports. The result is its
//! *judgement*.
//!
//! ```text
//!   own observations ──► OwnCondition ──┐
//!                           │           ├──► judge ──► Judgement ──► holds, resets, the weight, the routes, problems
//!       Queries ◄───────────┘           │
//!          └──► peers ──► PeerServices ─┘
//! ```
//! The drivers only observe, and the judgement is never an observation. [`routers`] says what the tests of a router mean,
//! which [`router_watch`] and [`prober`] run.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Instant;

use phalanx_flow::MemberId;
use phalanx_forwarder::ServiceKey;
use phalanx_membership::View;

mod comparison;
mod isolation;
pub mod prober;
mod queries;
pub mod router_watch;
pub mod routers;

pub use comparison::{DemotionState, Outage, Serves};
pub use isolation::{Contact, Isolation, Silences};
pub use queries::{PeerServices, Queries, Query};

/// What a member observes.
#[derive(Clone, Copy, Debug)]
pub struct OwnCondition<'a> {
    /// The member.
    pub local: MemberId,
    /// Its view of the members that share its row table.
    pub view: &'a View,
    /// It is not leaving, and its configured weight is not 0.
    pub wants_flows: bool,
    /// Flows are owned at the site where they enter, so only a peer at this member's site can take its flows.
    pub owns_at_entry: bool,
    /// What it cannot serve.
    pub outage: &'a Outage,
    /// What it hears from outside the cluster.
    pub contact: Contact,
}

/// What a member concludes.
#[derive(Clone, Debug, Default)]
pub struct Judgement {
    /// Whether missing peers have failed, or this member is cut off.
    pub isolation: Isolation,
    /// Whether it leaves its flows to a peer.
    pub flows: DemotionState,
    /// The VIPs of which a peer serves more, each with that peer, and when it has last shown that.
    routes: BTreeMap<(IpAddr, MemberId), Instant>,
    /// See [`comparison::first_passes`].
    first_passes: BTreeMap<ServiceKey, Instant>,
    awaited_checks: Vec<ServiceKey>,
    silent_period: Option<isolation::SilentPeriod>,
}

impl Judgement {
    /// Lists the VIPs whose routes the member leaves to a peer, each with such a peer.
    pub fn better_served(&self) -> impl Iterator<Item = (IpAddr, MemberId)> {
        self.routes.keys().copied()
    }

    /// Lists the services for which a peer has just begun to report passed checks. The member's next checks decide whether it
    /// steps aside.
    pub fn awaited_checks(&self) -> impl Iterator<Item = ServiceKey> {
        self.awaited_checks.iter().copied()
    }
}

/// Decides whether a member is cut off, and which flows and routes it leaves to a peer. `last` is the previous judgement.
///
/// Call it several times per second, and when `peers` has the replies to a query.
pub fn judge(now: Instant, own: &OwnCondition<'_>, peers: &PeerServices, last: &Judgement) -> Judgement {
    let silent_period = isolation::track_silence(now, &own.contact, last.silent_period);
    let first_passes = comparison::first_passes(now, own.outage, peers, &last.first_passes);
    // Some member's check always finds a recovered backend first. So a peer's pass is ignored until this member has
    // failed a check that began later.
    let is_unconfirmed = |key: &ServiceKey| {
        first_passes
            .get(key)
            .zip(own.outage.failed_checks.get(key))
            .is_some_and(|(passed, failed)| failed < passed)
    };
    let peers = &peers.without_passes(is_unconfirmed);
    Judgement {
        awaited_checks: first_passes
            .keys()
            .filter(|key| !last.first_passes.contains_key(key))
            .copied()
            .collect(),
        isolation: isolation::isolation(now, &own.contact, silent_period),
        flows: comparison::flows(now, own, peers, last.flows),
        routes: comparison::routes(now, own, peers, &last.routes),
        first_passes,
        silent_period,
    }
}
