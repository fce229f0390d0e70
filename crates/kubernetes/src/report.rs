//! What the controller reports about a Service.

use std::fmt;

use crate::objects::{Key, Service};

/// The `reason` of an Event, which is the variant's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reason {
    /// The only reason that is no warning.
    AddressAssigned,
    AddressConflict,
    AddressOutsidePools,
    AllocationFailed,
    InvalidAnnotation,
    InvalidSourceRange,
    NoEligibleNode,
    UnsupportedProtocol,
}

/// A statement about one Service, which becomes an Event. Its message stays the same while its cause does.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Report {
    pub(crate) service: Key,
    pub(crate) uid: String,
    pub(crate) reason: Reason,
    pub(crate) message: String,
}

impl Report {
    pub(crate) fn new(service: &Service, reason: Reason, message: String) -> Self {
        Self { service: service.key.clone(), uid: service.uid.clone(), reason, message }
    }
}

impl fmt::Display for Report {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "Service {}: {}", self.service, self.message)
    }
}
