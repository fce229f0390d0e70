//! Backend health and overrides in a running cluster: across reloads, between members, and on unusual hosts.

mod checks;
pub(crate) mod connections;
mod databases;
mod failures;
mod kinds;
mod one_way;
mod patroni;
mod postgresql;
mod protocols;
mod reloads;
mod spares;
