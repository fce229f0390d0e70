//! The output of `phalanx doctor`.

use std::fmt::Write as _;

use phalanx_admin::{DoctorCheck, DoctorOutcome, DoctorReport, MemberNames};

use super::on_call::members;
use super::{columns, rough_duration};

/// The most results with one outcome that are listed for a check, without `--all`.
const MAX_LISTED: usize = 5;

/// Older results are not taken for those of this request.
const FRESH_MS: u64 = 12_000;

/// Formats a table of the checks, and then what did not pass. With `all`, every result is listed.
pub(crate) fn report(report: &DoctorReport, names: &MemberNames, all: bool) -> String {
    let mut rows = vec![["check", "result", "passed", "what is tested"].map(str::to_owned).to_vec()];
    for check in &report.checks {
        let result = check.outcome().map_or("not needed", word).to_owned();
        let passed = format!("{} of {}", check.passed, total(check));
        rows.push(vec![check.name.clone(), result, passed, check.description.clone()]);
    }
    let mut out = columns(&rows);
    let listed = [DoctorOutcome::Failed, DoctorOutcome::Untested]
        .into_iter()
        .chain(all.then_some(DoctorOutcome::Passed));
    for outcome in listed {
        for check in &report.checks {
            list(&mut out, check, outcome, names, if all { usize::MAX } else { MAX_LISTED });
        }
    }
    for check in report.checks.iter().filter(|_| !all) {
        for finding in check.findings.iter().filter(|finding| finding.outcome == DoctorOutcome::Passed) {
            let Some(remedy) = &finding.remedy else { continue };
            let on = members(&finding.seen_by, names);
            let _ = writeln!(out, "\nnote {}, on {on}\n  {}\n  remedy: {remedy}", check.name, finding.detail);
        }
    }
    if !report.missing.is_empty() {
        let _ = writeln!(
            out,
            "\nuntested: everything on {}, which did not reply\n  remedy: run `phalanx doctor` there, and check that `phalanx members` shows it and its site as reachable, and that cluster.gossip_port and cluster.transfer_port pass to it",
            members(&report.missing, names)
        );
    }
    let sum = |count: fn(&DoctorCheck) -> u32| report.checks.iter().map(count).map(u64::from).sum::<u64>();
    let (passed, failed, untested) = (sum(|c| c.passed), sum(|c| c.failed), sum(|c| c.untested));
    let age = if report.age_ms > FRESH_MS {
        format!(", {} ago", rough_duration(report.age_ms))
    } else {
        String::new()
    };
    let on = members(&report.members, names);
    let _ = writeln!(out, "\n{passed} passed, {failed} failed, {untested} untested, on {on}{age}");
    out
}

fn list(out: &mut String, check: &DoctorCheck, outcome: DoctorOutcome, names: &MemberNames, limit: usize) {
    let mut findings = check.findings.iter().filter(|finding| finding.outcome == outcome);
    for finding in findings.by_ref().take(limit) {
        let on = members(&finding.seen_by, names);
        let _ = writeln!(out, "\n{} {}, on {on}\n  {}", word(outcome), check.name, finding.detail);
        if let Some(remedy) = &finding.remedy {
            let _ = writeln!(out, "  remedy: {remedy}");
        }
    }
    if findings.next().is_some() {
        let _ = writeln!(out, "\n{} {}: use --all to list more", word(outcome), check.name);
    }
}

fn total(check: &DoctorCheck) -> u64 {
    [check.passed, check.failed, check.untested].into_iter().map(u64::from).sum()
}

const fn word(outcome: DoctorOutcome) -> &'static str {
    match outcome {
        DoctorOutcome::Failed => "FAILED",
        DoctorOutcome::Untested => "untested",
        DoctorOutcome::Passed => "passed",
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use phalanx_admin::{AdminSource as _, Freshness};
    use phalanx_testkit::admin::Fake;

    use super::*;

    #[tokio::test]
    async fn failures_are_listed_with_their_remedy_up_to_a_limit() {
        let names = [(1, "lb1")].into_iter().collect();
        let mut result = Arc::new(Fake { ready: true }).doctor(Freshness::Current).await;
        let text = report(&result, &names, false);
        assert!(
            text.contains("\nFAILED quic, on member lb1\n  no reply\n  remedy: open the port\n"),
            "{text}"
        );
        assert!(text.contains("\nuntested: everything on member 2,"), "{text}");
        assert!(text.ends_with("\n0 passed, 1 failed, 1 untested, on member lb1\n"), "{text}");

        result.checks[0].findings = vec![result.checks[0].findings[0].clone(); 9];
        result.age_ms = 20_000;
        let text = report(&result, &names, false);
        assert_eq!(text.matches("no reply").count(), MAX_LISTED);
        assert!(text.contains("use --all") && text.ends_with(" ago\n"), "{text}");
        assert_eq!(report(&result, &names, true).matches("no reply").count(), 9);
    }
}
