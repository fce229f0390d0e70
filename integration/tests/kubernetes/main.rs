//! Phalanx as the load balancer of a real Kubernetes control plane and real kubelets.
//!
//! `.ci/release kubernetes` installs their programs, builds the release, and runs these tests with its image and chart.

mod addresses;
mod bgp;
mod client;
mod configuration;
mod control_plane_vip;
mod disruption;
mod distributions;
mod kubeadm;
mod members;
mod networks;
mod outside;
mod resets;
mod services;
mod workloads;
