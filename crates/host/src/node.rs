//! What a member does for the Kubernetes node that it runs on (docs/contributing/design/kubernetes.md).

mod links;
mod reset_relay;
mod tunnel_end;

pub use links::{accept_forwarded_clients, default_gateways, is_behind_router, is_on_link};
pub use reset_relay::ResetRelay;
pub use tunnel_end::TunnelEnd;
