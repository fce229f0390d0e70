//! Cluster tests on a simulated network, in virtual time. One binary links faster than several, and runs all tests in
//! parallel.

mod changes;
mod datagrams;
mod detection;
mod incompatible_peers;
mod lifecycle;
