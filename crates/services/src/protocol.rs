//! The messages by which members synchronize their catalogs. They are encoded with postcard.

use phalanx_catalog::{Delta, Pull};
use serde::{Deserialize, Serialize};

/// A request to another member's catalog. Variants may only be appended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CatalogRequest {
    /// Keeps the numbers of the later variants. It gets no reply.
    Reserved,
    /// Asks the receiver to pull from the sender. It replies when the result is in force and stored, or has failed.
    Sync,
    /// Asks for records. The reply is a [`phalanx_catalog::Answer`].
    Fetch(Pull),
    /// Asks why the receiver could not hold the catalog after this change, if so.
    Check(Delta),
}

/// The identities of the applied services that a member does not have in force as written, each with the reason.
pub(crate) type LeftOut = Vec<(String, String)>;

/// How far a member got with its latest catalog. The reply to [`CatalogRequest::Sync`] is this, and a [`LeftOut`]
/// after it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Progress {
    /// Why the catalog is not in force.
    pub(crate) not_in_force: Option<String>,
    /// Why the catalog could not be written to the state directory.
    pub(crate) not_stored: Option<String>,
    pub(crate) has_state_directory: bool,
}

impl Progress {
    pub(crate) const fn has_failure(&self) -> bool {
        self.not_in_force.is_some() || self.not_stored.is_some()
    }

    /// Decodes the reply to [`CatalogRequest::Sync`].
    pub(crate) fn decode(reply: &[u8]) -> postcard::Result<(Self, LeftOut)> {
        postcard::from_bytes(reply)
    }
}
