//! `service.balance`.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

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
