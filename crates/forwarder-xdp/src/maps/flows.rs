//! The flow tables, and the maps that index them. Both the programs and the daemon write these.

pub(crate) mod apply;
pub(crate) mod expiry_scan;
pub(crate) mod half_open_table;
pub(crate) mod operations;
pub(crate) mod room;
pub(crate) mod snapshot;
pub(crate) mod source_index;
pub(crate) mod tables;
pub(crate) mod tuple_filter;
