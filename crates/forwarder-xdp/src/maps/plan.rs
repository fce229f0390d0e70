//! The maps that hold the forwarding plan: members, services, backends and next hops.

pub(crate) mod client_routes;
pub(crate) mod failed_backends;
pub(crate) mod nat_replies;
pub(crate) mod pick_lists;
pub(crate) mod port_ranges;
pub(crate) mod slot_preparation;
pub(crate) mod slot_table;
pub(crate) mod source_filter;
pub(crate) mod writer;
