//! The cluster's own summaries of its failovers, which the lab shows beside what the clients saw.

use std::fmt;
use std::time::Duration;

use phalanx_admin::Events;
use serde::Serialize;

use super::metrics::ask_within;
use super::netns::Netns;

/// Longer than a member waits for its peers' events.
const TIMEOUT: Duration = Duration::from_secs(5);

/// What the members report about one failover. They write it 7 s afterwards.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct FailoverReport {
    /// The member that failed.
    pub member: u32,
    /// The time until the other members served its connections, in milliseconds.
    pub resumed_after_ms: Option<u64>,
    /// Its connections that continued from a record on another member.
    pub continued: u64,
    /// Its connections that had no record, and went to their hashed backend.
    pub hashed: u64,
    /// Those of the hashed connections that may have broken.
    pub may_have_broken: u64,
}

impl FailoverReport {
    /// Asks a member for the cluster's failovers. Returns `None` if it does not respond.
    pub(crate) fn fetch(member: &Netns) -> Option<Vec<Self>> {
        let Events { events, .. } = ask_within(member, "/v1/events?kind=failover", TIMEOUT)?;
        let reports = events.into_iter().filter_map(|event| {
            let summary = event.summary?;
            Some(Self {
                member: event.subject.member?,
                resumed_after_ms: summary.duration_ms,
                continued: summary.continued?,
                hashed: summary.hashed?,
                may_have_broken: summary.may_have_broken?,
            })
        });
        Some(reports.collect())
    }
}

impl fmt::Display for FailoverReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { member, resumed_after_ms, continued, hashed, may_have_broken } = self;
        let after = resumed_after_ms.map(|ms| format!(" in {ms} ms")).unwrap_or_default();
        write!(
            f,
            "member {member} failed over{after}: {continued} connections continued, {hashed} hashed, {may_have_broken} may have broken"
        )
    }
}
