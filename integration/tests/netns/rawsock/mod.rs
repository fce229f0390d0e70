//! The raw-socket forwarder over real sockets and real interfaces, in network namespaces.

mod bulk_transfer;
mod conformance;
mod drop_on_ingress;
mod egress;
mod nat_replies;
mod pauses;
mod startup_errors;
