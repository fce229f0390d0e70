//! Measures how many connections survive the simultaneous loss of owner and backup, with caches or a second backup.

use std::time::Duration;

use crate::consistency_comparison;
use crate::schedule::{Change, PACED};
use crate::settings::{Balancer, Settings};
use crate::world::run_schedule;

/// A configuration under test: its name, the number of backups, the share of members with `cache = "all"`, and whether
/// cache fill is on.
pub type Case = (&'static str, usize, f64, bool);

/// The rows of the printed table.
pub const CASES: [Case; 4] = [
    ("`backups = 1`, `cache = \"off\"`", 1, 0.0, false),
    ("`backups = 1`, `cache = \"learned\"`", 1, 0.0, true),
    ("`backups = 1`, `cache = \"all\"`", 1, 1.0, true),
    ("`backups = 2`, `cache = \"off\"`", 2, 0.0, false),
];

/// The connection counts of one case.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Loss {
    /// Connections that were open when two of four members died.
    pub open: u64,
    /// Open connections that lost both their owner and their first backup.
    pub orphans: u64,
    /// Connections that lost both owner and backup, and broke.
    pub broken_orphans: u64,
    /// All connections that broke.
    pub broken: u64,
}

/// Runs `count` seeds of one case. Two of four members die at once, while most connections are not on their hashed
/// backend.
pub fn loss((_, backups, caches, uses_cache_fill): Case, from: u64, count: u64) -> Loss {
    let mut loss = Loss::default();
    for seed in from..from + count {
        let settings = Settings {
            backups,
            caches,
            uses_cache_fill,
            ..consistency_comparison::settings(seed, Balancer::Phalanx)
        };
        let mut schedule = consistency_comparison::schedule(&settings, Vec::new());
        let at = Duration::from_secs(9) + PACED;
        schedule.extend([(at, Change::Crash(1)), (at, Change::Crash(2))]);
        let report = run_schedule(settings, schedule, false);
        let [orphans, broken_orphans] = report.orphans;
        loss.open += report.live as u64;
        loss.orphans += orphans;
        loss.broken_orphans += broken_orphans;
        loss.broken += report.broken_since(at);
    }
    loss
}
