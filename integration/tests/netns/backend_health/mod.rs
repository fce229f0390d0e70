//! Backend health and overrides in a running cluster: across reloads, between members, and on unusual hosts.

mod checks;
mod connections;
mod failures;
mod kinds;
mod protocols;
mod postgresql;
mod reloads;
mod spares;
