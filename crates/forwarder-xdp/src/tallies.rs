//! What the program has counted of the packets that go to backends, added up.
//!
//! Tallies only grow, and belong to this load of the program. Each reading adds what is new to the totals, by the names that service and
//! backend have then; so nothing is lost or counted twice when a row of tallies becomes another service's.

use std::io;
use std::net::IpAddr;

use phalanx_flow::BackendId;
use phalanx_flow::key::{address, mapped, octets, unmapped};
use phalanx_forwarder::{PlanService, Route, Totals, Traffic};

use crate::abi::ServiceKey;
use crate::map::Map;
use crate::tally::{Starts, Tally, UNCOUNTED, place_of};

/// Tallies at the most: 24 bytes on each CPU.
const MOST: usize = 1 << 16;
/// Services and backends that a reload may add before there is no room.
const SPARE_SERVICES: usize = 8;
const SPARE_BACKENDS: usize = 64;
/// Rows grow by steps, so that a new backend seldom moves them.
const STEP: usize = 64;
/// So often a service's place is looked for to find a multiplier: some ten milliseconds.
const MOST_PLACES: usize = 1 << 19;

/// How many tallies a member has room for that starts with so many services and backends.
pub(crate) fn room(services: usize, backends: usize) -> u32 {
    let wanted = (services + SPARE_SERVICES) * (backends + backends / 2 + SPARE_BACKENDS);
    wanted.next_power_of_two().min(MOST) as u32
}

/// A service, as its packets name it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Name {
    pub(crate) address: IpAddr,
    pub(crate) port: u16,
    pub(crate) protocol: u8,
}

impl From<&PlanService> for Name {
    fn from(service: &PlanService) -> Self {
        Self { address: service.address, port: service.port, protocol: service.protocol }
    }
}

impl Name {
    /// That of a key in the kernel; `None` for an address alone.
    pub(crate) fn of_key(key: &ServiceKey) -> Option<Self> {
        let family = if key.address == mapped(unmapped(key.address)) { 4 } else { 6 };
        let port = u16::from_be_bytes(key.port_be);
        (key.protocol != 0).then(|| Self {
            address: address(key.address, family),
            port,
            protocol: key.protocol,
        })
    }

    fn place(&self, multiplier: u64) -> usize {
        let (address, family) = octets(self.address);
        let [first, second] =
            [0, 8].map(|at| u64::from_ne_bytes(std::array::from_fn(|byte| address[at + byte])));
        let [high, low] = self.port.to_be_bytes();
        place_of(
            multiplier,
            first,
            second,
            u64::from_ne_bytes([high, low, self.protocol, family, 0, 0, 0, 0]),
        )
    }
}

/// The tallies of a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Row {
    service: Name,
    start: usize,
    /// One for each number that a backend may have.
    length: usize,
}

/// All that was counted since the start.
#[derive(Debug)]
pub(crate) struct Tallies {
    map: Map<u32, Tally>,
    starts: Map<u32, Starts>,
    cpus: usize,
    /// What each tally was when it was read last.
    read: Vec<Traffic>,
    /// Of each of the two plans.
    rows: [Vec<Row>; 2],
    multiplier: u64,
    totals: Totals,
}

impl Tallies {
    pub(crate) fn new(map: Map<u32, Tally>, room: u32, starts: Map<u32, Starts>) -> io::Result<Self> {
        let cpus = aya::util::nr_cpus().map_err(|(_, error)| error)?;
        let read = vec![Traffic::default(); room as usize];
        let rows = [Vec::new(), Vec::new()];
        Ok(Self { map, starts, cpus, read, rows, multiplier: 1, totals: Totals::default() })
    }

    /// Adds what is new. `backends` are those that the kernel's numbers mean.
    pub(crate) fn read(&mut self, backends: &[BackendId]) -> io::Result<&Totals> {
        let [one, other] = &self.rows;
        let only_one = one.iter().filter(|row| !other.contains(row));
        for row in other.iter().chain(only_one) {
            let known = row.length.min(backends.len());
            let counted = self.map.per_cpu_range(row.start as u32, known, self.cpus)?;
            let tallies = counted.chunks_exact(self.cpus).zip(&mut self.read[row.start..]);
            for ((tallies, read), backend) in tallies.zip(backends) {
                let now = tallies.iter().fold(Traffic::default(), |sum, tally| {
                    let Tally { packets, bytes, connections } = *tally;
                    sum + Traffic { packets, bytes, connections }
                });
                let Name { address, port, protocol } = row.service;
                self.totals.add(Route { address, port, protocol, backend: *backend }, now - *read);
                *read = now;
            }
        }
        Ok(&self.totals)
    }

    /// Gives the services of `plan`, which nobody reads yet, their tallies; `backends` have numbers. What was there must have been
    /// [read](Self::read).
    pub(crate) fn write(&mut self, plan: u32, services: &[Name], backends: usize) -> io::Result<()> {
        let in_force = &self.rows[plan as usize ^ 1];
        let rows = arrange(in_force, services, backends.next_multiple_of(STEP), self.read.len());
        self.multiplier = multiplier(self.multiplier, &rows);
        self.starts.put(&plan, &starts(self.multiplier, &rows))?;
        self.rows[plan as usize] = rows;
        Ok(())
    }
}

/// Rows of a `length` for services, among so many tallies: those that they have in the plan in force, and new ones where nobody counts. What
/// finds no room has none.
fn arrange(in_force: &[Row], services: &[Name], length: usize, room: usize) -> Vec<Row> {
    let mut taken: Vec<&Row> = in_force.iter().collect();
    taken.sort_unstable_by_key(|row| row.start);
    let mut taken = taken.into_iter().peekable();
    // All new rows have one length, so a gap that is too small for one is too small for the rest.
    let mut next = 0;
    let row_of = |service: &Name| {
        if let Some(same) = in_force.iter().find(|row| row.service == *service && row.length == length) {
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

/// Where the program finds the rows. Services that share a place are not counted: nobody could tell them apart.
fn starts(multiplier: u64, rows: &[Row]) -> Box<Starts> {
    let mut starts = Box::new(Starts { multiplier, starts: [UNCOUNTED; _] });
    let mut shared = Vec::new();
    for row in rows {
        let place = row.service.place(multiplier);
        if starts.starts[place] != UNCOUNTED {
            shared.push(place);
        }
        starts.starts[place] = row.start as u32;
    }
    for place in shared {
        starts.starts[place] = UNCOUNTED;
    }
    starts
}

/// A multiplier by which no two services have one place, or as few as can be; the one `before` if it will do.
fn multiplier(before: u64, rows: &[Row]) -> u64 {
    let shared = |multiplier: u64| {
        let mut places: Vec<usize> = rows.iter().map(|row| row.service.place(multiplier)).collect();
        places.sort_unstable();
        places.array_windows::<2>().filter(|[a, b]| a == b).count()
    };
    let (mut best, mut fewest) = (before, shared(before));
    let mut next = before;
    for _ in 0..MOST_PLACES / rows.len().max(1) {
        if fewest == 0 {
            break;
        }
        // Knuth's (The Art of Computer Programming, volume 2, §3.3.4); it keeps odd numbers odd with an even increment.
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

    fn services(count: u16) -> Vec<Name> {
        let name =
            |n: u16| Name { address: [192, 0, 2, (n / 8) as u8].into(), port: 80 + n % 8, protocol: 6 };
        (0..count).map(name).collect()
    }

    fn overlap(rows: &[Row]) -> bool {
        let mut rows = rows.to_vec();
        rows.sort_unstable_by_key(|row| row.start);
        rows.array_windows::<2>().any(|[a, b]| a.start + a.length > b.start)
    }

    #[test]
    fn rows_stay_where_they_are_and_new_ones_take_what_nobody_counts_in() {
        let all = services(5);
        let first = arrange(&[], &all[..3], 64, 320);
        assert!(first.len() == 3 && !overlap(&first));
        // One goes, two come: its row is still counted in.
        let second = arrange(&first, &all[1..], 64, 320);
        assert_eq!(second[..2], first[1..]);
        assert!(second.len() == 4 && !overlap(&[&first[..1], &second].concat()));
        // Then it is free. Longer rows have to find room beside those in force.
        assert_eq!(arrange(&second, &all, 64, 320).len(), 5);
        let longer = arrange(&second, &all, 128, 320);
        assert!(longer.is_empty() && arrange(&longer, &all, 128, 640).len() == 5);
    }

    #[test]
    fn every_service_has_a_place_of_its_own_and_those_that_cannot_are_not_counted() {
        for count in [1, 50, 300] {
            let rows = arrange(&[], &services(count), 64, usize::from(count) * 64);
            let multiplier = multiplier(1, &rows);
            let starts = starts(multiplier, &rows);
            for row in &rows {
                assert_eq!(starts.starts[row.service.place(multiplier)], row.start as u32, "{count}");
            }
            assert_eq!(starts.starts.iter().filter(|start| **start != UNCOUNTED).count(), rows.len());
        }
        // The twin: by this number all have one place.
        let rows = arrange(&[], &services(2), 64, 128);
        assert!(starts(0, &rows).starts.iter().all(|start| *start == UNCOUNTED));
    }
}
