//! What the controller reports about a Service, about this member's Node, and about the ConfigMap.

use std::fmt;

use crate::objects::{Key, Service};

/// The `reason` of an Event, which is the variant's name. Of a Service's problems, its condition names the first in
/// this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reason {
    AddressConflict,
    InvalidAnnotation,
    AllocationFailed,
    NotInForce,
    NotAdvertised,
    NodeUnreachable,
    NoEligibleNode,
    InvalidSourceRange,
    NoSourceRange,
    UnsupportedProtocol,
    NoEndpoints,
    Advertised,
    AddressAssigned,
    AddressOutsidePools,
    /// Each member reports what it sees, so the allocator's condition cannot have this.
    TrafficProblem,
    // The reasons of other objects.
    NodeOffSegment,
    InvalidConfiguration,
    RestartRequired,
}

impl Reason {
    /// Returns false for what is normal. That includes a Service without pods.
    pub(crate) const fn is_warning(self) -> bool {
        !matches!(self, Self::AddressAssigned | Self::Advertised | Self::NoEndpoints)
    }

    /// Returns the kind of the object that has this reason.
    pub(crate) const fn kind(self) -> &'static str {
        match self {
            Self::NodeOffSegment => "Node",
            Self::InvalidConfiguration | Self::RestartRequired => "ConfigMap",
            _ => "Service",
        }
    }

    /// Returns the `error` in the status of a port. The API asks for a prefix in values that are not its own.
    pub(crate) fn port_error(self) -> String {
        format!("phalanx/{self:?}")
    }
}

/// A statement about one object, which becomes an Event. Its message stays the same while its cause does.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Report {
    pub(crate) object: Key,
    pub(crate) uid: String,
    pub(crate) reason: Reason,
    pub(crate) message: String,
}

impl Report {
    pub(crate) fn new(service: &Service, reason: Reason, message: String) -> Self {
        Self { object: service.key.clone(), uid: service.uid.clone(), reason, message }
    }
}

impl fmt::Display for Report {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} {}: {}", self.reason.kind(), self.object, self.message)
    }
}
