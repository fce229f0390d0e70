//! Clusters of real processes under changes and faults. The library's documentation lists the prerequisites.

mod backend_failures;
mod failover;
mod formation;
mod full_flow_table;
mod http;
mod invalid_input;
mod join_leave_reload;
mod overload;
mod packets;
mod rootless;
mod starting;
mod table_rebuild;
mod udp;
mod young_flows;
