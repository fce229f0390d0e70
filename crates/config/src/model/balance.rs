//! `service.balance` and `service.spares`.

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

/// The values of `service.spares`: which spare backends stand in for the regular ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Spares {
    /// All that are usable.
    #[default]
    All,
    /// The first usable one, in the order of their definition.
    First,
}
