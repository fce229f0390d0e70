//! Building blocks for tests that start their members without a `Lab`.

use std::time::Duration;

use phalanx::lab::member::{ANSWER_ARP, BackendLine, CACHE, ClusterFile, SITE};
use phalanx::lab::network::{Host, INNER_MTU, INTERFACE, Topology, World, WorldOptions};
use phalanx::lab::services::NAME;
use phalanx_forwarder::ForwarderKind;
use tempfile::TempDir;

/// Returns options for a network with all hosts on one segment.
pub const fn hosts(members: u32, backends: u32) -> WorldOptions {
    WorldOptions {
        topology: Topology::Lan,
        sites: 1,
        site_delay: Duration::ZERO,
        site_loss: 0,
        site_mtu: INNER_MTU,
        reserve_site: None,
        members,
        backends,
        mtu: INNER_MTU,
        ipv6: false,
        client_offloads: false,
        xdp: false,
        filter_icmp: false,
        server_mss: None,
        backend_rps: true,
        nat: false,
    }
}

/// Returns the settings for a raw-socket cluster of all members and backends in `world`.
pub fn cluster_file(world: &World) -> ClusterFile {
    let WorldOptions { nat, ipv6, .. } = world.options;
    let backend = |host: &Host| BackendLine {
        number: host.number,
        address: host.address(nat && ipv6),
        weight: 100,
        drain: false,
        site: None,
    };
    ClusterFile {
        seeds: world.members.iter().map(|host| host.v4).collect(),
        replication: true,
        scoring: "rendezvous".to_owned(),
        cache: CACHE.to_owned(),
        method: if nat { "nat" } else { "l2" }.to_owned(),
        service: world.service(),
        name: NAME.to_owned(),
        added_services: Vec::new(),
        backends: world.backends.iter().map(backend).collect(),
        site: SITE.to_owned(),
        profile: "lan",
        member_lines: if nat { ANSWER_ARP } else { "" }.to_owned(),
        service_lines: String::new(),
        cluster_lines: String::new(),
        forwarder: ForwarderKind::Rawsock,
        interfaces: &[INTERFACE],
        forwarder_lines: "max_flows = 65536".to_owned(),
        pin_dir: None,
        protocol: "tcp",
        log_level: "info".to_owned(),
    }
}

/// Creates a temporary directory for a test's files.
///
/// # Panics
/// If it cannot be created.
pub fn directory() -> TempDir {
    tempfile::Builder::new().prefix("phalanx-integration-").tempdir().expect("a directory")
}
