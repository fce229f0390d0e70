//! Cluster tests on a simulated network, in virtual time. One binary links faster than several, and runs all tests in
//! parallel.

mod failure_detection;
mod incompatible_peers;
mod invalid_datagrams;
mod lifecycle;
mod old_members;
mod planned_changes;
mod starting;
