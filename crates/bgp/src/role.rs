//! The roles of RFC 9234 that suit a speaker which passes no route on.

/// The speaker's relation to a router in another AS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The router is a provider.
    Customer,
    /// The router is a lateral peer.
    Peer,
    /// The router is a route server.
    RouteServerClient,
}

impl Role {
    /// The code of the capability (§4.1).
    pub(crate) const CAPABILITY: u8 = 9;

    /// Returns the value of the capability. The codec's own type numbers the roles differently from §4.1.
    pub(crate) const fn value(self) -> u8 {
        match self {
            Self::RouteServerClient => 2,
            Self::Customer => 3,
            Self::Peer => 4,
        }
    }

    /// Returns the value and the name of the role that the router must have (§4.2).
    pub(crate) const fn counterpart(self) -> (u8, &'static str) {
        match self {
            Self::Customer => (0, "provider"),
            Self::RouteServerClient => (1, "route server"),
            Self::Peer => (4, "peer"),
        }
    }
}
