//! Limits the rate at which packets of unknown flows are handed to other members that may have a record.
//!
//! Such a packet crosses three members before it is forwarded, and costs four times as much as any other. A flood for
//! flows that do not exist must not starve real connections. Above the limit a member therefore decides as if no other
//! member were reachable: a datagram starts a flow, and a segment goes to the hashed backend.
//!
//! During a handover, or with several sites, another member may have a record that this one never received. A segment
//! above the limit is then dropped instead, and the client retransmits it.

use phalanx_flow::decide::Outcome;
use phalanx_flow::{Decision, Verdict};

/// The hand-offs per second that take about a tenth of one thread's time.
pub(super) const MISSES_PER_SECOND: u32 = 16_384;

/// Whether the packet has met no record, and is handed off only because another member may have one.
#[inline]
pub(super) fn is_miss(decision: &Decision) -> bool {
    // The upper half of `meta` is the short name of the record's backend, or 0 without a record.
    matches!((decision.outcome, decision.verdict), (Outcome::Asked, Verdict::HandOff(to)) if to.meta >> 32 == 0)
}
