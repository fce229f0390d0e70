//! Backend health and overrides in a running cluster: across reloads, between members, and on unusual hosts.

mod checks;
mod failures;
mod kinds;
mod protocols;
mod reloads;
mod spares;
