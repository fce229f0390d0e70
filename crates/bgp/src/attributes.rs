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
    /// The route is about to be withdrawn, so routers should prefer any other (RFC 8326).
    pub is_shutting_down: bool,
}
