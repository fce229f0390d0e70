//! A holder is away while clients use their tuples again, for other backends. It is back before it has been told.

use std::time::Duration;

use phalanx_sim::faults::Fault;
use phalanx_sim::runner::run_schedule;
use phalanx_sim::schedule::Change;
use phalanx_sim::settings::Settings;

const SECOND: Duration = Duration::from_secs(1);

/// Connections that break in five runs, excused or not.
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
    (0..5).map(run).sum()
}

/// Rule 1.
#[test]
fn a_holder_that_stood_still_asks_before_it_uses_a_silent_record() {
    let away = SECOND * 8;
    let [marked, twin] = [None, Some(Fault::AbsenceIgnored)]
        .map(|fault| broken(&Change::Stall(0, away), away, &Change::Heal, fault));
    println!("{marked} break, and {twin} without marks");
    assert!(marked == 0 && twin > 0);
}

/// Rule 8.
#[test]
fn an_owner_that_is_back_at_once_asks_before_it_uses_an_ended_record() {
    assert_eq!(broken(&Change::CrashDaemon(0), SECOND * 3 / 2, &Change::Adopt(0), None), 0);
}
