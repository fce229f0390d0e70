//! Background scans of the flow table. Each turn reads one slice, so that events and frames never wait for long.

use phalanx_flow::Record;
use phalanx_forwarder::{Forwarder, ScanCursor};

/// The normal number of records in a slice, which takes about 3 ms to read from the kernel.
pub const SCAN_SLICE: usize = 8_192;

/// The progress of one scan.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct TableScan(ScanCursor);

impl TableScan {
    /// Calls `visitor` for about `slice` more records. Returns whether the scan is complete.
    pub(super) fn advance(
        &mut self,
        forwarder: &dyn Forwarder,
        slice: usize,
        mut visitor: impl FnMut(&Record),
    ) -> bool {
        let mut visited = 0;
        while visited < slice {
            let next = forwarder.visit_slice(self.0, &mut |record| {
                visited += 1;
                visitor(record);
            });
            let Some(next) = next else { return true };
            self.0 = next;
        }
        false
    }
}
