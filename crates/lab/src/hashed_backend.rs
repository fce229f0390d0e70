//! Computes each connection's hashed backend, to find the share of connections that would break without flow records.

use std::net::SocketAddr;

use phalanx_control::planner::{affinity_key, service_key};
use phalanx_flow::backend_slots::{BackendTable, RankedBackend};
use phalanx_flow::{Affinity, BackendId, FlowKey, FlowSeed, Method, flow_hash, key, slot_bits};

use super::member::{BackendLine, HASH_SEED};
use super::network::{host_prefix, site_of_client};
use super::traffic::Live;

/// The backend table that every member computes from the current configuration.
#[derive(Debug)]
pub struct HashedBackendTable {
    seed: FlowSeed,
    target: SocketAddr,
    has_affinity: bool,
    has_source: bool,
    /// One table per site, or a single table if the entry site does not affect the choice.
    tables: Vec<BackendTable>,
    numbers: Vec<(BackendId, u32)>,
}

impl HashedBackendTable {
    /// Builds the table for the lab's only service. `port` is the backends' port with methods `gue` and `nat`.
    pub fn new(
        target: SocketAddr,
        (method, port): (Method, u16),
        has_affinity: bool,
        backends: &[BackendLine],
    ) -> Self {
        let seed = u128::from_str_radix(HASH_SEED, 16).unwrap_or_default();
        let seed = FlowSeed([(seed >> 64) as u64, seed as u64]);
        let has_source = method == Method::Snat;
        // With affinity, backends are ranked by their address alone.
        let (method, port) = if has_affinity { (Method::L2, 0) } else { (method, port) };
        let id = |backend: &BackendLine| BackendId::new(backend.address, method, port);
        let service = if has_affinity {
            affinity_key(seed)
        } else {
            service_key(seed, target.ip(), target.port(), key::TCP)
        };
        let sites = backends.iter().filter_map(|backend| backend.site).max().map_or(1, |last| last + 1);
        let table = |site: usize| {
            let (near, usable) = (of_site(backends, site, false), of_site(backends, site, true));
            // The default of `local_percent`.
            let stays = usable > 0 && 2 * usable >= near;
            let takes = |backend: &BackendLine| !backend.drain && (!stays || backend.site == Some(site));
            let ranked: Vec<RankedBackend> = backends
                .iter()
                .map(|backend| RankedBackend {
                    id: id(backend),
                    weight: if takes(backend) { backend.weight } else { 0 },
                })
                .collect();
            BackendTable::new(service, &ranked)
        };
        Self {
            seed,
            target,
            has_affinity,
            has_source,
            tables: (0..sites).map(table).collect(),
            numbers: backends.iter().map(|backend| (id(backend), backend.number)).collect(),
        }
    }

    /// Returns the number of the hashed backend for a connection from `source`.
    pub fn backend_of(&self, source: SocketAddr) -> Option<u32> {
        let key =
            FlowKey::new(key::TCP, (source.ip(), source.port()), (self.target.ip(), self.target.port()))?;
        let affinity = Affinity::new(self.has_affinity.then(|| host_prefix(source.ip())), key.family);
        let slot = affinity.slot(self.seed, &key, slot_bits(flow_hash(self.seed, &key), self.has_source));
        let table = if self.tables.len() > 1 { site_of_client(source.ip()) } else { 0 };
        let best = self.tables.get(table)?.best(slot)?;
        self.numbers.iter().find(|(id, _)| *id == best).map(|(_, number)| *number)
    }

    /// Returns the share of connections that are not on their hashed backend, or `None` if no backend is known yet.
    pub fn deviating_share(&self, live: &[Live]) -> Option<f64> {
        let mut known = 0u32;
        let mut deviating = 0u32;
        for connection in live {
            let Some(backend) = connection.backend else { continue };
            known += 1;
            if self.backend_of(connection.source) != Some(backend) {
                deviating += 1;
            }
        }
        (known > 0).then(|| f64::from(deviating) / f64::from(known))
    }
}

/// Returns the total weight of a site's backends, excluding drained ones if `usable` is set.
fn of_site(backends: &[BackendLine], site: usize, usable: bool) -> u32 {
    let there = backends.iter().filter(|backend| backend.site == Some(site) && !(usable && backend.drain));
    there.map(|backend| backend.weight).sum()
}

#[cfg(test)]
mod tests {
    use super::super::traffic::Kind;
    use super::*;

    fn backends(count: u32) -> Vec<BackendLine> {
        (1..=count)
            .map(|number| BackendLine {
                number,
                address: format!("10.0.1.{}", 100 + number).parse().unwrap(),
                weight: 100,
                drain: false,
                site: None,
            })
            .collect()
    }

    #[test]
    fn draining_a_backend_makes_only_its_connections_deviate() {
        let target = "192.0.2.1:80".parse().unwrap();
        let mut lines = backends(3);
        let before = HashedBackendTable::new(target, (Method::L2, 6080), false, &lines);
        let live: Vec<Live> = (2000..5000)
            .map(|port| {
                let source = SocketAddr::from(([198, 18, 0, 2], port));
                Live {
                    kind: Kind::Long,
                    source,
                    backend: before.backend_of(source),
                    since: std::time::Instant::now(),
                    connected: std::time::Instant::now(),
                    previous: None,
                }
            })
            .collect();
        assert_eq!(before.deviating_share(&live), Some(0.0));
        lines[1].drain = true;
        let after = HashedBackendTable::new(target, (Method::L2, 6080), false, &lines);
        let drained = live.iter().filter(|live| live.backend == Some(2)).count() as f64 / live.len() as f64;
        assert!((0.28..0.39).contains(&drained), "{drained}");
        assert_eq!(after.deviating_share(&live), Some(drained));
        assert_eq!(after.deviating_share(&[]), None);
    }
}
