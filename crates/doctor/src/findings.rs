//! Collects a check's results, and merges those of all members.

use std::collections::BTreeMap;

use phalanx_admin::{ClusterProblem, DoctorCheck, DoctorOutcome, DoctorReport, Finding, Subject};
use phalanx_flow::MemberId;

use crate::checks::{bgp, clients, source_prefix};

/// The most results with one outcome that a member lists for a check. It counts all of them.
const MAX_LISTED: u32 = 100;

/// The checks that a member leaves out if its configuration does not need them.
const ONLY_IF_NEEDED: [&str; 3] = [bgp::NAME, clients::NAME, source_prefix::NAME];

/// One member's results of one check.
pub(crate) struct Findings {
    member: MemberId,
    check: DoctorCheck,
}

impl Findings {
    pub(crate) fn new(member: MemberId, name: &str, description: &str) -> Self {
        let (name, description) = (name.to_owned(), description.to_owned());
        let check =
            DoctorCheck { name, description, passed: 0, failed: 0, untested: 0, findings: Vec::new() };
        Self { member, check }
    }

    pub(crate) fn pass(&mut self, subject: Subject, detail: String) {
        self.add(DoctorOutcome::Passed, subject, detail, None);
    }

    /// Adds something that may be intended, and therefore passes.
    pub(crate) fn note(&mut self, subject: Subject, detail: String, remedy: &str) {
        self.add(DoctorOutcome::Passed, subject, detail, Some(remedy));
    }

    pub(crate) fn fail(&mut self, subject: Subject, detail: String, remedy: &str) {
        self.add(DoctorOutcome::Failed, subject, detail, Some(remedy));
    }

    pub(crate) fn untested(&mut self, subject: Subject, detail: String, remedy: &str) {
        self.add(DoctorOutcome::Untested, subject, detail, Some(remedy));
    }

    /// Adds a fault that the daemon has already found.
    pub(crate) fn fail_by(&mut self, problem: &ClusterProblem) {
        let mut remedy = problem.remedy.clone();
        if let Some(first) = remedy.get_mut(..1) {
            first.make_ascii_lowercase();
        }
        self.fail(problem.subject.clone(), problem.detail.clone(), &remedy);
    }

    pub(crate) fn not_run(&mut self, error: &anyhow::Error) {
        let remedy = "remove the cause, such as a missing capability or too few open files";
        self.untested(Subject::default(), format!("the check could not run: {error:#}"), remedy);
    }

    pub(crate) const fn has_failed(&self) -> bool {
        self.check.failed > 0
    }

    pub(crate) fn into_check(self) -> DoctorCheck {
        self.check
    }

    fn add(&mut self, outcome: DoctorOutcome, subject: Subject, detail: String, remedy: Option<&str>) {
        let count = match outcome {
            DoctorOutcome::Passed => &mut self.check.passed,
            DoctorOutcome::Failed => &mut self.check.failed,
            DoctorOutcome::Untested => &mut self.check.untested,
        };
        *count += 1;
        if *count <= MAX_LISTED {
            let (seen_by, remedy) = (vec![self.member.0], remedy.map(str::to_owned));
            self.check.findings.push(Finding { outcome, seen_by, subject, detail, remedy });
        }
    }
}

/// Turns a check's failures into untested results, because another fault would cause them too.
pub(crate) fn void_failures(check: &mut DoctorCheck, remedy: &str) {
    check.untested += std::mem::take(&mut check.failed);
    for finding in check.findings.iter_mut().filter(|finding| finding.outcome == DoctorOutcome::Failed) {
        finding.outcome = DoctorOutcome::Untested;
        finding.remedy = Some(remedy.to_owned());
    }
}

/// Merges the members' results, each with its age in milliseconds. A member without results is missing.
pub fn merge(results: BTreeMap<MemberId, Option<(u64, Vec<DoctorCheck>)>>) -> DoctorReport {
    let (mut members, mut missing, mut age_ms) = (Vec::new(), Vec::new(), 0);
    // Each check has the members that ran it, because versions may differ in their checks.
    let mut merged: Vec<(DoctorCheck, Vec<u32>)> = Vec::new();
    for (id, result) in results {
        let Some((age, checks)) = result else {
            missing.push(id.0);
            continue;
        };
        members.push(id.0);
        age_ms = age.max(age_ms);
        for check in checks {
            if let Some((sum, ran)) = merged.iter_mut().find(|(sum, _)| sum.name == check.name) {
                sum.passed = sum.passed.saturating_add(check.passed);
                sum.failed = sum.failed.saturating_add(check.failed);
                sum.untested = sum.untested.saturating_add(check.untested);
                sum.findings.extend(check.findings);
                ran.push(id.0);
            } else {
                merged.push((check, vec![id.0]));
            }
        }
    }
    let finish = |(mut check, ran): (DoctorCheck, Vec<u32>)| {
        check.untested = check.untested.saturating_add(missing.len() as u32);
        if !ONLY_IF_NEEDED.contains(&check.name.as_str()) {
            for id in members.iter().filter(|id| !ran.contains(id)) {
                check.untested = check.untested.saturating_add(1);
                check.findings.push(not_in_version(*id));
            }
        }
        check.findings.sort_by(|a, b| key(a).cmp(&key(b)));
        check.findings.dedup_by(|later, first| {
            let is_equal = key(later) == key(first);
            if is_equal {
                first.seen_by.append(&mut later.seen_by);
                first.seen_by.dedup();
            }
            is_equal
        });
        check
    };
    let checks: Vec<DoctorCheck> = merged.into_iter().map(finish).collect();
    let outcome = checks.iter().filter_map(DoctorCheck::outcome).min().unwrap_or(DoctorOutcome::Untested);
    DoctorReport { outcome, age_ms, members, missing, checks }
}

/// The result of a member whose version lacks a check.
fn not_in_version(member: u32) -> Finding {
    Finding {
        outcome: DoctorOutcome::Untested,
        seen_by: vec![member],
        subject: Subject::default(),
        detail: "this member runs a version that does not have this check".to_owned(),
        remedy: Some("test again when all members run the same version".to_owned()),
    }
}

const fn key(finding: &Finding) -> (DoctorOutcome, &Subject, &String) {
    (finding.outcome, &finding.subject, &finding.detail)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn passes(member: u32, count: u32) -> (MemberId, Option<(u64, Vec<DoctorCheck>)>) {
        let mut findings = Findings::new(MemberId(member), "mtu", "");
        (0..count).for_each(|peer| findings.pass(Subject::member(peer), "fits".to_owned()));
        (MemberId(member), Some((u64::from(member), vec![findings.into_check()])))
    }

    #[test]
    fn equal_results_merge_and_all_are_counted() {
        let report = merge([passes(1, 500), passes(2, 1)].into());
        let check = &report.checks[0];
        assert_eq!((report.outcome, report.age_ms, check.passed), (DoctorOutcome::Passed, 2, 501));
        assert_eq!(check.findings.len(), MAX_LISTED as usize);
        assert_eq!((&check.findings[0].seen_by[..], &check.findings[1].seen_by[..]), (&[1, 2][..], &[1][..]));
    }

    #[test]
    fn missing_results_never_pass() {
        for other in [None, Some((0, Vec::new()))] {
            let report = merge([passes(1, 1), (MemberId(2), other)].into());
            assert_eq!((report.outcome, report.checks[0].untested), (DoctorOutcome::Untested, 1));
        }
        assert_eq!(merge([(MemberId(1), None)].into()).outcome, DoctorOutcome::Untested);
    }

    #[test]
    fn check_that_a_member_leaves_out_is_untested_with_a_reason_or_not_needed() {
        let without = (MemberId(2), Some((0, Vec::new())));
        let report = merge([passes(1, 1), without.clone()].into());
        assert_eq!(report.checks[0].findings[0], not_in_version(2));

        let mut findings = Findings::new(MemberId(1), bgp::NAME, "");
        findings.pass(Subject::default(), "established".to_owned());
        let report = merge([(MemberId(1), Some((0, vec![findings.into_check()]))), without].into());
        assert_eq!((report.outcome, report.checks[0].untested), (DoctorOutcome::Passed, 0));
    }
}
