//! The JSON types of `/v1/doctor`.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::problem_types::Subject;

/// The response of `/v1/doctor`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DoctorReport {
    /// The worst outcome of any check.
    pub outcome: DoctorOutcome,
    /// How long ago the oldest of the tests ended, in milliseconds. A read-only client may get earlier results.
    pub age_ms: u64,
    /// The members that ran the tests.
    pub members: Vec<u32>,
    /// The members that ran none, because they did not reply. Each counts as one untested
    /// item in every check.
    pub missing: Vec<u32>,
    /// The checks. Later versions may add some.
    pub checks: Vec<DoctorCheck>,
}

/// The results of one kind of test, on all members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DoctorCheck {
    /// `gossip`, `quic`, `handoffs`, `mtu`, `source_filter`, `stateful_filter`, `backends`, `source_prefix`, `vips`,
    /// `clients`, `bgp`, `clocks`, `firewall` or `host`.
    pub name: String,
    /// What the check tests, for people.
    pub description: String,
    /// The number of tests that passed. If all three numbers are 0, the cluster does not depend on what is checked.
    pub passed: u32,
    /// The number of tests that failed.
    pub failed: u32,
    /// The number of tests that could not be run, or had no clear result.
    pub untested: u32,
    /// The results, the worst first. Each member reports up to 100 with one outcome, and equal ones are merged.
    pub findings: Vec<Finding>,
}

/// The result of one test.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Finding {
    /// Whether the test passed.
    pub outcome: DoctorOutcome,
    /// The members that had this result. "This member" in `detail` means them.
    pub seen_by: Vec<u32>,
    /// What was tested.
    pub subject: Subject,
    /// What the test showed, as a sentence for people.
    pub detail: String,
    /// What to do, as a sentence for people. Null if the test passed, unless the finding is a note on something that may be intended.
    pub remedy: Option<String>,
}

/// Whether a test passed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
#[schema(as = Outcome)]
pub enum DoctorOutcome {
    /// The test found a fault.
    Failed,
    /// The test could not be run, or had no clear result.
    Untested,
    /// The test found no fault.
    Passed,
}

impl DoctorCheck {
    /// The worst outcome, or `None` if there was nothing to test.
    pub fn outcome(&self) -> Option<DoctorOutcome> {
        [
            (self.failed, DoctorOutcome::Failed),
            (self.untested, DoctorOutcome::Untested),
            (self.passed, DoctorOutcome::Passed),
        ]
        .into_iter()
        .find_map(|(count, outcome)| (count > 0).then_some(outcome))
    }
}
