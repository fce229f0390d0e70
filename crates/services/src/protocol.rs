//! The messages by which members synchronize their catalogs. They are encoded with postcard.

use phalanx_catalog::Pull;
use serde::{Deserialize, Serialize};

/// A request to another member's catalog. Variants may only be appended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CatalogRequest {
    /// Asks for records. The reply is a [`phalanx_catalog::Delta`].
    Pull(Pull),
    /// Asks the receiver to pull from the sender. It replies when the result is in force and stored, or has failed.
    Sync,
}

/// How far a member got with its latest catalog. This is also the reply to [`CatalogRequest::Sync`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Progress {
    /// Why the catalog is not in force.
    pub(crate) not_in_force: Option<String>,
    /// Why the catalog could not be written to the state directory.
    pub(crate) not_stored: Option<String>,
    pub(crate) has_state_directory: bool,
}
