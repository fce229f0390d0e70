//! Decides which backends take connections, from their handshakes, pins and roles, and warns before they run out of sources.

pub mod ejection;
pub mod handshakes;
pub mod health_events;
pub mod missing_replies;
pub mod pins;
pub mod server_roles;
pub mod server_start;
pub mod sources;
pub mod unserved_clients;
