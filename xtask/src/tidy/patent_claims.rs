//! Checks that `docs/claims.md` names a test for each claim. The `manual` module checks that those tests exist.

use super::Problems;
use super::manual::tests_named;

/// The number of claims in the patent application that Phalanx implements.
const CLAIMS: usize = 22;

pub(super) fn check(page: &str) -> Problems {
    let mut problems = Problems::new();
    for claim in 1..=CLAIMS {
        let heading = format!("## Claim {claim}:");
        let Some(start) = page.lines().position(|line| line.starts_with(&heading)) else {
            problems.push(format!("docs/claims.md: a section \"{heading} ..\" is missing"));
            continue;
        };
        let section = page.lines().skip(start + 1).take_while(|line| !line.starts_with("## "));
        if section.flat_map(tests_named).count() == 0 {
            problems.push(format!("docs/claims.md: claim {claim} names no test"));
        }
    }
    problems
}
