//! Receive offloads that change what the sockets see.

pub(crate) mod big_tcp;
