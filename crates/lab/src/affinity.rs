//! Verifies client affinity: while the backends are unchanged, all new connections of a client reach one backend.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::ops::Range;
use std::time::Instant;

use serde::Serialize;

use super::traffic::Assignment;

/// The number of client addresses in a run with affinity. At the default rates, each connects every five seconds.
pub(crate) const CLIENTS: u16 = 250;

/// The result of the affinity check.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct AffinityReport {
    /// The number of client addresses that connected.
    pub clients: u64,
    /// Connections that followed another one of their client, with no change of the backends in between.
    pub compared: u64,
    /// The clients that reached two backends while the backends were unchanged.
    pub split_clients: BTreeSet<IpAddr>,
}

impl AffinityReport {
    /// Describes the violations of affinity, if there are any.
    pub(crate) fn problem(&self) -> Option<String> {
        let first = self.split_clients.first()?;
        Some(format!(
            "{} of {} clients, such as {first}, reached two backends while the backends were unchanged",
            self.split_clients.len(),
            self.clients
        ))
    }
}

/// The times at which the members may have been changing the backends that take new connections.
#[derive(Debug, Default)]
pub(crate) struct BackendChanges {
    /// Sorted and disjoint.
    times: Vec<Range<Instant>>,
}

impl BackendChanges {
    /// Records a change. It must not end before an earlier one begins.
    pub(crate) fn note(&mut self, mut time: Range<Instant>) {
        while let Some(last) = self.times.pop_if(|last| last.end >= time.start) {
            time = last.start.min(time.start)..last.end.max(time.end);
        }
        self.times.push(time);
    }

    /// Compares the backends of each client's connections between the changes.
    pub(crate) fn check(&self, assignments: &[Assignment]) -> AffinityReport {
        let clients: BTreeSet<IpAddr> = assignments.iter().map(|assignment| assignment.client).collect();
        let mut report = AffinityReport { clients: clients.len() as u64, ..AffinityReport::default() };
        let mut latest = HashMap::new();
        for Assignment { client, backend, connecting } in assignments {
            let Some(period) = self.stable_period(connecting) else { continue };
            if let Some(earlier) = latest.insert((period, client), backend) {
                report.compared += 1;
                if earlier != backend {
                    report.split_clients.insert(*client);
                }
            }
        }
        report
    }

    /// Returns the number of changes before `time`, or `None` if it overlaps one.
    fn stable_period(&self, time: &Range<Instant>) -> Option<usize> {
        let before = self.times.partition_point(|change| change.end < time.start);
        self.times.get(before).is_none_or(|next| time.end < next.start).then_some(before)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn only_connections_between_the_same_changes_are_compared() {
        let start = Instant::now();
        let time = |from, to| start + Duration::from_secs(from)..start + Duration::from_secs(to);
        let client = |number| IpAddr::from([198, 19, 0, number]);
        let connection =
            |number, backend, connecting| Assignment { client: client(number), backend, connecting };
        let mut changes = BackendChanges::default();
        for change in [time(10, 12), time(14, 16), time(11, 15), time(30, 32)] {
            changes.note(change);
        }
        assert_eq!(changes.times, [time(10, 16), time(30, 32)]);

        let mut assignments = vec![
            connection(1, 1, time(0, 1)),
            connection(2, 2, time(0, 1)),
            connection(1, 1, time(5, 6)),
            connection(1, 2, time(9, 17)),
            connection(1, 3, time(13, 13)),
            connection(1, 4, time(20, 21)),
            connection(1, 5, time(40, 41)),
        ];
        let report = changes.check(&assignments);
        assert_eq!((report.clients, report.compared, report.problem()), (2, 1, None));

        assignments.push(connection(1, 5, time(22, 23)));
        let report = changes.check(&assignments);
        assert_eq!((report.compared, &report.split_clients), (2, &BTreeSet::from([client(1)])));
        assert!(report.problem().unwrap().starts_with("1 of 2 clients, such as 198.19.0.1,"));
    }
}
