//! Combines the members' problems into the cluster's list.

use std::collections::BTreeMap;

use phalanx_admin::ClusterProblem;

/// The most problems with one code that a member reports. A failed rack can make thousands of backends unhealthy.
const MAX_PER_CODE: usize = 100;

/// Keeps the first `MAX_PER_CODE` problems of each code.
pub fn limited(mut problems: Vec<ClusterProblem>) -> Vec<ClusterProblem> {
    let mut counts: BTreeMap<String, usize> = BTreeMap::new();
    problems.retain(|problem| {
        let count = counts.entry(problem.code.clone()).or_default();
        *count += 1;
        *count <= MAX_PER_CODE
    });
    problems
}

/// Lists each problem once with all members that report it, the critical ones first.
pub fn merged(problems: impl IntoIterator<Item = ClusterProblem>) -> Vec<ClusterProblem> {
    let mut all = BTreeMap::new();
    for problem in problems {
        let key = (problem.severity, problem.code.clone(), problem.subject.clone(), problem.detail.clone());
        all.entry(key)
            .and_modify(|known: &mut ClusterProblem| {
                known.since_ms = known.since_ms.min(problem.since_ms);
                // For a member that reaches the site, the problem has another cause.
                known.unreachable_site.take_if(|_| problem.unreachable_site.is_none());
                known.seen_by.extend(&problem.seen_by);
                known.seen_by.sort_unstable();
                known.seen_by.dedup();
            })
            .or_insert(problem);
    }
    all.into_values().collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use phalanx_admin::{Code, Subject};

    use super::*;

    fn seen(by: u32, code: Code, detail: &str) -> ClusterProblem {
        ClusterProblem {
            code: code.name().to_owned(),
            severity: code.definition().severity,
            seen_by: vec![by],
            subject: Subject::default(),
            since_ms: by.into(),
            detail: detail.to_owned(),
            remedy: String::new(),
            unreachable_site: None,
            peer: None,
        }
    }

    #[test]
    fn equal_problems_are_listed_once_after_the_critical_ones() {
        let list = merged([
            seen(2, Code::MemberDown, "member 3 is down"),
            seen(1, Code::MemberDown, "member 3 is down"),
            seen(1, Code::MemberDown, "member 4 is down"),
            seen(2, Code::VipConflict, "a host claims the VIP"),
        ]);
        let list: Vec<_> = list.iter().map(|one| (&*one.code, &one.seen_by[..], one.since_ms)).collect();
        assert_eq!(
            list,
            [("vip_conflict", &[2][..], 2), ("member_down", &[1, 2], 1), ("member_down", &[1], 1)]
        );
    }

    #[test]
    fn many_problems_of_one_code_do_not_hide_another() {
        let mut many = vec![seen(1, Code::BackendUnhealthy, ""); 5000];
        many.push(seen(1, Code::MemberDown, ""));
        let kept = limited(many);
        assert_eq!((kept.len(), &*kept[MAX_PER_CODE].code), (MAX_PER_CODE + 1, "member_down"));
    }

    #[test]
    fn codes_are_distinct() {
        assert_eq!(Code::ALL.iter().map(|code| code.name()).collect::<BTreeSet<_>>().len(), Code::ALL.len());
    }
}
