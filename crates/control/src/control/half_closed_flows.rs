//! Keeps the records of half-closed connections with source NAT, whose clients may wait long for a reply.
//!
//! ```text
//!   half-closed ── the client acknowledges the server's FIN, or resets a probe ──► reset
//!        └──────── the idle timeout passes ──────────────────────────────────────► dormant
//! ```
//! Only the acting owner sees the server's FIN, and a failover can hide it. The owner therefore probes the client after each
//! linger time of silence. It must not probe the server: that host's connection tracking may regard the connection as
//! closed, take the SYN for a new one, and then find the client's segments invalid.

use std::time::{Duration, Instant};

use phalanx_forwarder::FlowVersion;
use phalanx_forwarder::engine::entry::with_report_delay;
use phalanx_membership::{Release, View};

use super::Control;
use super::pick_lists::owner;
use super::row_summary::version_of;

/// The least time between two reviews of a record, however short the linger time is.
const MIN_INTERVAL: Duration = Duration::from_secs(1);

/// Whether the members keep half-closed records, and send harmless probes.
///
/// An owner of 0.9 removes its record after the linger time and reuses the source. A backup that still had the record would
/// drop the SYNs from that source.
pub(super) fn keeps_half_closed(view: &View) -> bool {
    !view.members.iter().any(|member| member.predates(Release::V0_10))
}

impl Control {
    /// Handles a half-closed record whose linger time may have passed. Returns the time until its next review, or `None` if
    /// the flow table no longer has this version.
    pub(super) fn review_half_closed(&mut self, now: Instant, version: FlowVersion) -> Option<Duration> {
        let record = self.forwarder.get(&version.0).filter(|record| version_of(record) == version)?;
        let linger = self.planner.service_of(&record.key)?.linger;
        let idle = Duration::from_millis(record.idle_ms.into());
        if let Some(left) = with_report_delay(linger).checked_sub(idle) {
            return Some(left);
        }
        let local = self.settings.local;
        // Repair leaves closing flows out. This restores a lost copy, and an owner that has ended the flow replies so.
        if self.planner.rows.is_current_holder(local, &record.key, record.created_at) {
            self.replay(now, record);
        }
        if !record.is_dormant() && owner(&*self.planner.rows.current(), &record) == Some(local) {
            self.source_nat.probes.ask_client(now, &record);
        }
        Some(linger.max(MIN_INTERVAL))
    }
}
