//! The routes that a speaker advertises.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

/// Host routes, each with its attributes.
pub type Routes = BTreeMap<IpAddr, Arc<Attributes>>;

/// The path attributes that an operator can choose.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Attributes {
    /// Standard communities (RFC 1997).
    pub communities: BTreeSet<u32>,
    /// Large communities (RFC 8092).
    pub large_communities: BTreeSet<[u32; 3]>,
    /// The local preference, which only an internal peer gets.
    pub local_pref: Option<u32>,
    /// The multi-exit discriminator.
    pub med: Option<u32>,
    /// The number of extra copies of the own AS number in the path, which only an external peer gets.
    pub prepend: u8,
    /// The route is about to be withdrawn, so routers should prefer another.
    pub shutdown: Option<Shutdown>,
}

/// The stages before a planned withdrawal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Shutdown {
    /// The path is one hop longer. That moves ECMP traffic away, but the adjacent router still prefers the route to the one
    /// from its upstream. Otherwise it would send packets back there, in a loop, until the upstream has its update.
    ///
    /// iBGP has no path, so it gets the next stage at once.
    Lengthened,
    /// The route has the graceful shutdown community (RFC 8326), and the worst path or local preference.
    Graceful,
}
