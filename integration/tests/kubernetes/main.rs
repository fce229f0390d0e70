//! Phalanx as the load balancer of a real Kubernetes control plane and real kube-proxies.
//!
//! `.ci/full kubernetes` installs their programs, builds Phalanx with the feature `kubernetes`, and runs these tests.

mod addresses;
mod client;
mod disruption;
mod members;
mod outside;
mod services;
mod workloads;
