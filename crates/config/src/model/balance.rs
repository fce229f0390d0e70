//! `service.balance`.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::ServiceSpec;

/// The values of `service.balance`: what chooses the backend of a new connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Balance {
    /// A hash of the connection, or with affinity of its client.
    #[default]
    Hash,
    /// The backend with the fewest connections for its weight.
    LeastConnections,
}

/// Returns one sentence, without a full stop, if one of `services` cannot work with `owner_site = "entry"`.
pub fn conflict_with_entry_sites(services: &[ServiceSpec]) -> Option<String> {
    let service = services.iter().find(|service| service.balance == Balance::LeastConnections)?;
    Some(format!(
        "service {} has balance = \"least_connections\", which does not work with owner_site = \"entry\", because most \
         SYNs would cross to another site and back: remove it",
        service.name
    ))
}
