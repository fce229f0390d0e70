//! Frees the forwarding plan's indexes of backends that have left the configuration, once no flow uses them.

use std::time::{Duration, Instant};

use super::Control;

/// Scan interval while there are unconfigured backends to free. Backend indexes are plentiful (32,767 with XDP), and a
/// scan of a populated flow table takes tenths of a second.
const FORGET_EVERY: Duration = Duration::from_secs(60);

impl Control {
    /// Frees the backend indexes that no flow needs any more.
    pub(super) fn forget_backends_if_due(&mut self, now: Instant) {
        if self.forget_backends.is_due(now, FORGET_EVERY) && self.planner.has_unlisted_backends() {
            let named = self.forwarder.referenced_backends();
            if self.planner.forget_backends(&named) > 0 {
                self.install();
            }
        }
    }
}
