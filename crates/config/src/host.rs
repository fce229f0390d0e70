//! What the host reveals: its interfaces, routes and files, and the checks of a configuration against them.

pub(crate) mod accounts;
pub(crate) mod checks;
pub(crate) mod environment;
pub(crate) mod member_identity;
pub(crate) mod request_file;
pub(crate) mod reserved_addresses;
pub mod source_address;
pub(crate) mod uplinks;
