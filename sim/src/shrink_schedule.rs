//! Shrinks a failing schedule to the changes that cause the failure.

use crate::schedule::Schedule;
use crate::settings::Settings;
use crate::world::run_schedule;

/// Removes changes as long as `checker` still reports a violation: halves first, then smaller parts, then single
/// changes.
///
/// All other randomness comes from separate generators, so most of the run stays the same.
pub fn shrink(settings: &Settings, schedule: Schedule, checker: &str) -> Schedule {
    let fails = |schedule: &Schedule| {
        let report = run_schedule(settings.clone(), schedule.clone(), false);
        report.violations.iter().any(|violation| violation.checker == checker)
    };
    let mut schedule = schedule;
    let mut part = schedule.len().div_ceil(2);
    while part > 0 {
        let mut at = 0;
        while at < schedule.len() {
            let mut shorter = schedule.clone();
            shorter.drain(at..(at + part).min(schedule.len()));
            if fails(&shorter) {
                schedule = shorter;
            } else {
                at += part;
            }
        }
        part /= 2;
    }
    schedule
}
