use super::*;
use crate::drains::manual_recovery::{CheckHistory, ManualRecovery};

/// Returns the indexes of the backends that the requests are about.
fn indexes(requests: &[OverrideRequest]) -> Vec<usize> {
    let is_named = |at: &usize| {
        requests.iter().any(|one| matches!(one.subject, Subject::Backend(_, key) if key == backend(*at)))
    };
    (0..3).filter(is_named).collect()
}

/// Returns the state after a change of health from `before` to `after`.
fn recovery(before: &str, after: &Cluster) -> ManualRecovery {
    let mut recovery = ManualRecovery::default();
    let before = Cluster::new(before).health;
    recovery.update(after.now, &after.services, &before, &after.health, after.overrides());
    recovery
}

#[test]
fn backend_stays_drained_only_if_it_failed_in_use_and_the_members_agree() {
    for (before, after, on_recovery, is_agreed, expected) in [
        ("...", "x..", OnRecovery::Manual, true, &[0][..]),
        ("...", "x..", OnRecovery::Manual, false, &[]),
        ("...", "x..", OnRecovery::Auto, true, &[]),
        (".x.", "xx.", OnRecovery::Manual, true, &[0]),
    ] {
        let cluster =
            Cluster::with(after, |service| service.health.as_mut().unwrap().on_recovery = on_recovery);
        let drains = recovery(before, &cluster).poll_drains(|_| is_agreed, false, Vec::new);
        assert_eq!(indexes(&drains), expected, "{before} to {after}");
    }
}

#[test]
fn member_that_may_be_cut_off_drains_only_a_backend_that_a_sibling_has_outlived() {
    let cluster = Cluster::new("x..");
    let failed_at = cluster.now + SECOND;
    let mut recovery = recovery("...", &cluster);
    for (failures, sibling_passed_at, is_drained) in [
        (9, cluster.now, false),
        (10, failed_at + SECOND, false),
        (11, failed_at + SECOND, false),
        (12, failed_at + SECOND, true),
    ] {
        let check = |at, failing_since, last_success_at| CheckHistory {
            backend: (cluster.service().key(), backend(at)),
            failures,
            failing_since,
            last_success_at,
        };
        let checks = || vec![check(0, Some(failed_at), None), check(1, None, Some(sibling_passed_at))];
        assert_eq!(
            recovery.poll_drains(|_| true, true, checks).len(),
            usize::from(is_drained),
            "after {failures} failures"
        );
    }
}
