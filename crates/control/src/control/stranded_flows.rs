//! Moves connections with source NAT to the main flow table once that has room.
//!
//! Members drop a SYN for which they expect no room. A handshake can still find the table full, if it was slow or other
//! services' flows have taken the room. Its record is then *stranded*: it changes and is replicated as usual, but stays in the
//! half-open table, where new flows may displace it. The client's next packet would move it, but the client may be silent.

use std::time::{Duration, Instant};

use phalanx_flow::Record;

use super::Control;
use super::interval_timer::Interval;
use super::source_nat::server_probes::is_open;

/// The time between two attempts. Each reads the half-open table.
const RETRY_EVERY: Duration = Duration::from_secs(1);

/// The search for stranded records.
#[derive(Debug, Default)]
pub(super) struct StrandedFlows {
    /// The forwarder's count of refused records at the last search.
    refused: Option<u64>,
    timer: Interval,
}

impl Control {
    /// Stores the stranded records again, if the forwarder's count of `refused` records has changed. An attempt that fails
    /// changes that count too, and so causes the next.
    pub(super) fn move_stranded_flows(&mut self, now: Instant, refused: u64) {
        if !self.has_sources
            || self.stranded.refused == Some(refused)
            || !self.stranded.timer.is_due(now, RETRY_EVERY)
        {
            return;
        }
        self.stranded.refused = Some(refused);
        let mut records = self.forwarder.half_open();
        records.retain(is_open);
        // The order decides which records get the room, and runs must be reproducible.
        records.sort_unstable_by_key(|record| record.key);
        if !records.is_empty() {
            self.update_records(now, records.iter().map(Record::next_version).collect());
        }
    }
}
