//! The methods of [`ControlDriver`](super::ControlDriver) that are not part of its main loop.

mod operator_requests;
mod peer_requests;
mod rebuilds;
