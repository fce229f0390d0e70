//! An owner or backup is away while clients reuse their tuples with other backends, and returns before replication has
//! caught up.

use std::time::Duration;

use phalanx_sim::faults::Fault;
use phalanx_sim::schedule::Change;
use phalanx_sim::settings::Settings;
use phalanx_sim::world::run_schedule;

const SECOND: Duration = Duration::from_secs(1);

/// Returns the number of connections that break in a sample of five runs, including excused ones.
fn broken(goes: &Change, away: Duration, comes: &Change, fault: Option<Fault>) -> u64 {
    let (gone, back) = (SECOND * 15, SECOND * 15 + away);
    let run = |seed| {
        let drawn = Settings::from_seed(seed, Some(4));
        let settings = Settings { fault, reuse: 0.9, backends: [2, 2], cramped: None, caches: 0.0, ..drawn };
        let schedule = vec![
            (gone - SECOND, Change::BackendAdd(2)),
            (gone, Change::BackendDrain(0)),
            (gone, Change::BackendDrain(1)),
            (gone, goes.clone()),
            (back - Duration::from_millis(1), Change::Slow(0, SECOND * 3 / 2, SECOND * 5)),
            (back, comes.clone()),
        ];
        let report = run_schedule(settings, schedule, false);
        report.broken() + report.lost()
    };
    phalanx_testkit::seeds(0..5).map(run).sum()
}

/// Rule 1.
#[test]
fn paused_holder_confirms_idle_record_before_use() {
    let away = SECOND * 8;
    let [marked, without_marks] = [None, Some(Fault::AbsenceIgnored)]
        .map(|fault| broken(&Change::Stall(0, away), away, &Change::Heal, fault));
    println!("{marked} break, and {without_marks} without marks");
    assert!(marked == 0 && without_marks > 0);
}

/// Rule 8.
#[test]
fn restarted_owner_confirms_ended_record_before_use() {
    assert_eq!(broken(&Change::CrashDaemon(0), SECOND * 3 / 2, &Change::Adopt(0), None), 0);
}
