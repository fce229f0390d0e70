//! The methods of [`ControlDriver`](super::ControlDriver) that are not part of its main loop.

pub(super) mod apply;
mod fitness;
mod operator_requests;
mod other_sites;
mod peer_requests;
pub(in crate::daemon) mod suspensions;
mod verdicts;
