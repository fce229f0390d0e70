//! Tests that need a distribution kernel with its modules: tunnels, bonds, VLANs and an older BPF verifier.
//!
//! They load modules and change global settings, so they run only in a throwaway guest:
//!
//! ```sh
//! integration/guest/test 6.1 [FILTER]
//! ```

mod address_families;
mod backend_setup;
mod failover;
mod interfaces;
mod many_vips;
mod migration;
mod network_fixture;
mod pairs;
mod rawsock;
mod reload;
mod smoke;
mod tc;
mod verifier;
