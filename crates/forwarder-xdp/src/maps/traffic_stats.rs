//! Allocates the program's per-backend counters, and sums them into traffic totals.
//!
//! The counters only grow, and belong to one load of the program. Each read adds the increase to the totals of the
//! service and backend that own the counter at that time. Nothing is lost or counted twice when a row of counters
//! passes to another service.

use std::collections::{HashMap, HashSet};
use std::io;
use std::net::IpAddr;

use phalanx_flow::BackendId;
use phalanx_flow::key::{address, mapped, octets, unmapped};
use phalanx_forwarder::engine::CompiledPlan;
use phalanx_forwarder::{PlanService, Totals, Traffic, TrafficKey};

use crate::abi::ServiceMapKey;
use crate::abi::backend_stats::{BackendStats, MAX_PAIRS, NO_ROW, Pair, REPLIES, RowStarts, bucket_of};
use crate::maps::prefixes::words;
use crate::maps::syscalls::Map;

/// The maximum number of counters. Each takes 24 bytes per CPU.
const MAX_COUNTERS: usize = 1 << 16;
/// The most memory for the rows, and for `PAIRS`, on all CPUs together. The kernel allocates pairs only as they get traffic.
const MAX_ROW_BYTES: usize = 16 << 20;
const MAX_PAIR_BYTES: usize = 48 << 20;
/// If rows for all services would take more counters, few services would get one, and reading those rows at each change
/// would cost more than they save.
const MAX_WANTED: usize = 4 * MAX_COUNTERS;
/// The numbers of services and backends that reloads can add before the rows run out.
const SPARE_SERVICES: usize = 8;
const SPARE_BACKENDS: usize = 64;
/// The lengths of the services' rows of counters are multiples of this, so that a new backend rarely moves the rows.
const STEP: usize = 64;
/// The maximum number of hashes computed in the search for a multiplier. They take about ten milliseconds.
const MAX_HASHES: usize = 1 << 19;

/// Returns the number of counters to allocate for a member that starts with this many services and backends.
pub(crate) fn room(services: usize, backends: usize) -> u32 {
    if services * backends > MAX_WANTED {
        return 1;
    }
    let wanted = (services + SPARE_SERVICES) * (backends + backends / 2 + SPARE_BACKENDS);
    wanted.next_power_of_two().min(MAX_COUNTERS) as u32
}

/// Returns the most counters in rows on a host with this many possible CPUs.
pub(crate) const fn max_row_counters(cpus: usize) -> u32 {
    (MAX_ROW_BYTES / size_of::<BackendStats>() / cpus) as u32
}

/// Returns the size of `PAIRS` on a host with this many possible CPUs.
pub(crate) fn max_pairs(cpus: usize) -> u32 {
    MAX_PAIRS.min((MAX_PAIR_BYTES / size_of::<BackendStats>() / cpus) as u32)
}

/// The fields by which packets identify a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct ServiceId {
    pub(crate) address: IpAddr,
    pub(crate) port: u16,
    pub(crate) protocol: u8,
}

impl From<&PlanService> for ServiceId {
    fn from(service: &PlanService) -> Self {
        Self { address: service.address, port: service.port, protocol: service.protocol }
    }
}

impl ServiceId {
    /// Converts a key of `SERVICES`. Returns `None` for the key of a bare VIP.
    pub(crate) fn of_key(key: &ServiceMapKey) -> Option<Self> {
        let family = if key.address == mapped(unmapped(key.address)) { 4 } else { 6 };
        let port = u16::from_be_bytes(key.port_be);
        (key.protocol != 0).then(|| Self {
            address: address(key.address, family),
            port,
            protocol: key.protocol,
        })
    }

    fn of_pair(pair: &Pair) -> Self {
        let octets = std::array::from_fn(|byte| pair.address[byte / 8].to_ne_bytes()[byte % 8]);
        let [high, low, protocol, family] = pair.rest.to_ne_bytes();
        Self { address: address(octets, family), port: u16::from_be_bytes([high, low]), protocol }
    }

    /// Adds the increase of the service's counter with this backend index.
    fn add_to(self, totals: &mut Totals, backends: &[BackendId], index: u32, traffic: Traffic) {
        let Self { address, port, protocol } = self;
        if index == REPLIES {
            totals.add_replies(phalanx_forwarder::ServiceKey { address, port, protocol }, traffic);
        } else if let Some(&backend) = backends.get(index as usize) {
            totals.add(TrafficKey { address, port, protocol, backend }, traffic);
        }
    }

    fn bucket(&self, multiplier: u64) -> usize {
        let ([first, second], (_, family)) = (words(self.address), octets(self.address));
        let [high, low] = self.port.to_be_bytes();
        bucket_of(
            multiplier,
            first,
            second,
            u64::from_ne_bytes([high, low, self.protocol, family, 0, 0, 0, 0]),
        )
    }
}

/// The range of counters that belongs to a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Row {
    service: ServiceId,
    start: usize,
    /// A service's row has one counter for its replies, and then one for each possible backend index.
    length: usize,
}

/// The counter maps, and the traffic totals since startup.
#[derive(Debug)]
pub(crate) struct TrafficStats {
    map: Map<u32, BackendStats>,
    starts: Map<u32, RowStarts>,
    pairs: Map<Pair, BackendStats>,
    cpus: usize,
    /// The value of each counter at the last read.
    read: Vec<Traffic>,
    /// The value of each counter in `PAIRS` at the last read.
    pairs_read: HashMap<Pair, Traffic>,
    /// The services' rows of counters in each of the two forwarding plans.
    rows: [Vec<Row>; 2],
    /// Whether each of the two forwarding plans has a service that is counted in `PAIRS`.
    uses_pairs: [bool; 2],
    multiplier: u64,
    totals: Totals,
}

impl TrafficStats {
    pub(crate) fn new(
        map: Map<u32, BackendStats>,
        room: u32,
        starts: Map<u32, RowStarts>,
        pairs: Map<Pair, BackendStats>,
    ) -> io::Result<Self> {
        let cpus = aya::util::nr_cpus().map_err(|(_, error)| error)?;
        let read = vec![Traffic::default(); room as usize];
        let rows = [Vec::new(), Vec::new()];
        Ok(Self {
            map,
            starts,
            pairs,
            cpus,
            read,
            pairs_read: HashMap::new(),
            rows,
            uses_pairs: [false; 2],
            multiplier: 1,
            totals: Totals::default(),
        })
    }

    /// Adds the increase since the last read to the totals. `backends` is indexed by the kernel's backend index.
    pub(crate) fn read(&mut self, backends: &[BackendId]) -> io::Result<&Totals> {
        self.read_rows(backends)?;
        // Walking this map takes longer than reading the rows, even while it is empty.
        if self.uses_pairs.contains(&true) {
            self.read_pairs(backends)?;
        }
        Ok(&self.totals)
    }

    /// Like [`Self::read`], but also finds the pairs that the last packets of a removed service have created.
    pub(crate) fn read_all(&mut self, backends: &[BackendId]) -> io::Result<()> {
        self.read_rows(backends)?;
        self.read_pairs(backends)
    }

    fn read_rows(&mut self, backends: &[BackendId]) -> io::Result<()> {
        let [one, other] = &self.rows;
        let only_one = one.iter().filter(|row| !other.contains(row));
        for row in other.iter().chain(only_one) {
            let known = row.length.min(1 + backends.len());
            let counted = self.map.per_cpu_range(row.start as u32, known, self.cpus)?;
            let per_cpu = counted.chunks_exact(self.cpus).zip(&mut self.read[row.start..]);
            for ((per_cpu, read), index) in per_cpu.zip(std::iter::once(REPLIES).chain(0..)) {
                let now = sum(per_cpu);
                row.service.add_to(&mut self.totals, backends, index, now - *read);
                *read = now;
            }
        }
        Ok(())
    }

    fn read_pairs(&mut self, backends: &[BackendId]) -> io::Result<()> {
        let mut add = |pair: &Pair, per_cpu: &[BackendStats]| {
            let now = sum(per_cpu);
            let before = self.pairs_read.insert(*pair, now).unwrap_or_default();
            ServiceId::of_pair(pair).add_to(&mut self.totals, backends, pair.backend, now - before);
        };
        let mut cursor = self.pairs.per_cpu_batch(None, self.cpus, &mut add)?;
        while cursor.is_some() {
            cursor = self.pairs.per_cpu_batch(cursor, self.cpus, &mut add)?;
        }
        Ok(())
    }

    /// See [`Totals::forget_removed`].
    pub(crate) fn forget_removed(&mut self, plan: &CompiledPlan) {
        self.totals.forget_removed(plan);
    }

    /// Frees the counters in `PAIRS` unless both their service and their backend index are among these. Call
    /// [`Self::read_all`] first.
    pub(crate) fn retain_pairs(&mut self, services: &[ServiceId], backends: &[u32]) {
        if self.pairs_read.is_empty() {
            return;
        }
        let services: HashSet<_> = services.iter().collect();
        let backends: HashSet<_> = backends.iter().chain(&[REPLIES]).collect();
        self.pairs_read.retain(|pair, _| {
            backends.contains(&pair.backend) && services.contains(&ServiceId::of_pair(pair))
                || self.pairs.delete(pair).is_err()
        });
    }

    /// Assigns counters to the services of `plan`, which must not be active yet. `backends` is the number of backend
    /// indexes in use. Call [`Self::read_all`] first, so that no counts are misattributed.
    pub(crate) fn write(&mut self, plan: u32, services: &[ServiceId], backends: usize) -> io::Result<()> {
        let active = &self.rows[plan as usize ^ 1];
        let room = if services.len() * backends > MAX_WANTED { 0 } else { self.read.len() };
        let rows = arrange(active, services, (1 + backends).next_multiple_of(STEP), room);
        // With many services the search runs to its limit, which a failover must not wait for.
        if rows != *active {
            self.multiplier = multiplier(self.multiplier, &rows);
        }
        let starts = starts(self.multiplier, services, &rows);
        self.starts.put(&plan, &starts)?;
        self.uses_pairs[plan as usize] =
            services.iter().any(|service| starts.starts[service.bucket(self.multiplier)] == NO_ROW);
        self.rows[plan as usize] = rows;
        Ok(())
    }
}

fn sum(per_cpu: &[BackendStats]) -> Traffic {
    per_cpu.iter().fold(Traffic::default(), |sum, &BackendStats { packets, bytes, connections }| {
        sum + Traffic { packets, bytes, connections }
    })
}

/// Allocates a row of `length` counters for each service, out of `room` counters. A service keeps its row in the active
/// forwarding plan if the length is unchanged, and new rows avoid the active ones. A service that does not fit gets no
/// row.
fn arrange(active: &[Row], services: &[ServiceId], length: usize, room: usize) -> Vec<Row> {
    let mut taken: Vec<&Row> = active.iter().collect();
    taken.sort_unstable_by_key(|row| row.start);
    let mut taken = taken.into_iter().peekable();
    // All new rows have the same length, so a gap that is too small for one is too small for the rest.
    let mut next = 0;
    let row_of = |service: &ServiceId| {
        if let Some(same) = active.iter().find(|row| row.service == *service && row.length == length) {
            return Some(*same);
        }
        while let Some(row) = taken.next_if(|row| row.start < next + length) {
            next = next.max(row.start + row.length);
        }
        let start = next;
        next += length;
        (next <= room).then_some(Row { service: *service, start, length })
    };
    services.iter().filter_map(row_of).collect()
}

/// Builds the table in which the program finds the rows. The services in a bucket with a collision use `PAIRS`, since it
/// cannot tell them apart.
fn starts(multiplier: u64, services: &[ServiceId], rows: &[Row]) -> Box<RowStarts> {
    let mut starts = Box::new(RowStarts { multiplier, starts: [NO_ROW; _] });
    for row in rows {
        starts.starts[row.service.bucket(multiplier)] = row.start as u32 + 1;
    }
    let mut taken = HashSet::new();
    for bucket in services.iter().map(|service| service.bucket(multiplier)) {
        if !taken.insert(bucket) {
            starts.starts[bucket] = NO_ROW;
        }
    }
    starts
}

/// Finds a multiplier with which no services collide, or as few as possible. Keeps `before` if it has no collisions.
fn multiplier(before: u64, rows: &[Row]) -> u64 {
    let shared = |multiplier: u64| {
        let mut buckets: Vec<usize> = rows.iter().map(|row| row.service.bucket(multiplier)).collect();
        buckets.sort_unstable();
        buckets.array_windows::<2>().filter(|[a, b]| a == b).count()
    };
    let (mut best, mut fewest) = (before, shared(before));
    let mut next = before;
    for _ in 0..MAX_HASHES / rows.len().max(1) {
        if fewest == 0 {
            break;
        }
        // Knuth's linear congruential generator (The Art of Computer Programming, volume 2, §3.3.4). An even increment
        // keeps the multiplier odd.
        next = next.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_406);
        let found = shared(next);
        if found < fewest {
            (best, fewest) = (next, found);
        }
    }
    best
}

#[cfg(test)]
mod tests {
    use super::*;

    fn services(count: u16) -> Vec<ServiceId> {
        let name =
            |n: u16| ServiceId { address: [192, 0, 2, (n / 8) as u8].into(), port: 80 + n % 8, protocol: 6 };
        (0..count).map(name).collect()
    }

    fn overlap(rows: &[Row]) -> bool {
        let mut rows = rows.to_vec();
        rows.sort_unstable_by_key(|row| row.start);
        rows.array_windows::<2>().any(|[a, b]| a.start + a.length > b.start)
    }

    #[test]
    fn rows_are_stable_and_new_rows_use_free_counters() {
        let all = services(5);
        let first = arrange(&[], &all[..3], 64, 320);
        assert!(first.len() == 3 && !overlap(&first));
        // One service is removed and two are added. The active forwarding plan still counts in the removed service's row.
        let second = arrange(&first, &all[1..], 64, 320);
        assert_eq!(second[..2], first[1..]);
        assert!(second.len() == 4 && !overlap(&[&first[..1], &second].concat()));
        // That row is free in the next forwarding plan. Longer rows must fit beside the active ones.
        assert_eq!(arrange(&second, &all, 64, 320).len(), 5);
        let longer = arrange(&second, &all, 128, 320);
        assert!(longer.is_empty() && arrange(&longer, &all, 128, 640).len() == 5);
    }

    #[test]
    fn services_get_distinct_buckets_or_no_row() {
        for count in [1, 50, 300] {
            let rows = arrange(&[], &services(count), 64, usize::from(count) * 64);
            let multiplier = multiplier(1, &rows);
            let starts = starts(multiplier, &services(count), &rows);
            for row in &rows {
                assert_eq!(starts.starts[row.service.bucket(multiplier)], row.start as u32 + 1, "{count}");
            }
            assert_eq!(starts.starts.iter().filter(|start| **start != NO_ROW).count(), rows.len());
        }
        // Negative control: with a multiplier of 0, all services collide.
        for room in [128, 64] {
            let rows = arrange(&[], &services(2), 64, room);
            assert!(starts(0, &services(2), &rows).starts.iter().all(|start| *start == NO_ROW), "{room}");
        }
    }

    #[test]
    fn counters_take_at_most_64_mib_with_any_number_of_cpus() {
        for cpus in [1, 32, 256, 8192] {
            let counters = (max_row_counters(cpus) + max_pairs(cpus)) as usize;
            assert!((1..=64 << 20).contains(&(counters * cpus * size_of::<BackendStats>())), "{cpus}");
        }
        assert_eq!([32, 256].map(max_pairs), [MAX_PAIRS, 8192]);
    }
}
