//! Clusters of real processes under changes and faults. The library's documentation lists the prerequisites.

mod backend_failures;
mod changes;
mod failover;
mod formation;
mod http;
mod limits;
mod packets;
mod refusals;
mod rootless;
mod udp;
