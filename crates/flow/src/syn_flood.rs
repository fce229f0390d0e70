//! The SYN flood guard: above a configured rate, a forwarder stores no record for a SYN that needs none.
//!
//! The guard is not a rule of the decision. The SYN goes where the decision sends it, and the forwarder declines the
//! half-open record, as if it had been evicted at once. The client's ACK then gets the same backend by rule 4.
//!
//! ```text
//!   inactive ── a period has more SYNs than the rate allows ──► active
//!       ▲                                                         │
//!       └─────────────── a whole period has fewer ────────────────┘
//! ```

use crate::BackendIndex;
use crate::decide::{Action, Began, Decision, Outcome, Tables, Verdict};
use crate::forwarder_event::FlowEventKind;
use crate::packet::{Packet, PacketKind};

/// A period lasts 1,024 ms, which saves a division. That is long enough to average out the bursts of normal traffic.
const PERIOD_SHIFT: u32 = 10;

/// The number of the period that contains a time of the forwarder's clock.
#[inline(always)]
pub const fn period_of(now_ms: u64) -> u64 {
    now_ms >> PERIOD_SHIFT
}

/// A word that several CPUs share. No operation needs to order other memory accesses.
pub trait SharedWord {
    /// Reads the word.
    fn get(&self) -> u64;
    /// Overwrites the word.
    fn set(&self, value: u64);
    /// Adds to the word atomically, and returns the sum.
    fn add(&self, value: u64) -> u64;
}

/// Measures the rate of SYNs that start a connection at this member. All zeros is a disabled guard.
#[derive(Clone, Copy, Debug, Default)]
#[repr(C)]
pub struct SynMeter<W> {
    /// The most SYNs that a period may have, or 0 if the guard is disabled.
    budget: W,
    /// The current period in the upper half, and its SYNs in the lower half.
    count: W,
    /// The first period in which the guard is no longer active.
    active_until: W,
}

impl SynMeter<u64> {
    /// An inactive guard for this many SYNs per second. 0 disables it.
    pub const fn new(per_second: u32) -> Self {
        Self { budget: ((per_second as u64) << PERIOD_SHIFT).div_ceil(1_000), count: 0, active_until: 0 }
    }
}

impl<W: SharedWord> SynMeter<W> {
    /// Restarts the measurement with another rate, as [`SynMeter::new`] does.
    pub fn reset(&self, per_second: u32) {
        self.budget.set(SynMeter::new(per_second).budget);
        self.count.set(0);
        self.active_until.set(0);
    }

    /// Counts SYNs of `period`, and returns the first period in which the guard is no longer active.
    #[inline(always)]
    pub fn count(&self, period: u64, syns: u32) -> u64 {
        let budget = self.budget.get();
        if budget == 0 {
            return 0;
        }
        let mut count = self.count.add(syns.into());
        // CPUs that race here lose a few SYNs, which only delays the guard.
        if count >> 32 < period {
            count = period << 32 | u64::from(syns);
            self.count.set(count);
        }
        if count & 0xffff_ffff > budget {
            // The guard stays active while the next period is measured, so a steady flood has no gaps.
            self.active_until.set(period.wrapping_add(2));
        }
        self.active_until.get()
    }
}

/// Whether the decision creates a record for a SYN. Such SYNs count towards the rate.
#[inline(always)]
pub const fn creates_record(packet: &Packet, decision: &Decision) -> bool {
    matches!(packet.kind, PacketKind::TcpSyn)
        && matches!(decision.outcome, Outcome::New)
        && matches!(decision.action, Action::Insert)
}

/// Removes the record from a decision that [`creates_record`], if the connection can do without it. Returns whether it
/// did.
///
/// The record is kept if it is urgent: the SYN has met a record, which the new one must replace; this member is no
/// holder; the hash slot has just changed its backend; or the service replicates at the SYN. It is also kept if the
/// member has no authority (rule 10), which leaves the decision without an event.
#[inline(always)]
pub fn decline_record<T: Tables>(decision: &mut Decision, tables: &T) -> bool {
    let is_declined = !decision.urgent
        && !decision.has_source
        && matches!(decision.event, Some(FlowEventKind::New))
        && matches!(decision.verdict, Verdict::Forward(_))
        && is_recoverable(decision.service, decision.slot, decision.entry.backend, tables);
    if is_declined {
        (decision.action, decision.event) = (Action::Keep, None);
    }
    is_declined
}

/// Whether rule 4 would give the connection's next segment this backend.
///
/// With several sites or during a handover, an unknown segment visits further members, which may hash it differently
/// or drop it. After the loss of a member it is hashed over the earlier backends.
#[inline(always)]
pub fn is_recoverable<T: Tables>(service: u32, slot: u16, backend: BackendIndex, tables: &T) -> bool {
    tables.local().site == 0
        && !tables.is_in_handover()
        && tables.hashed_choice(service, slot, Began::Earlier).backend == backend
}

#[cfg(test)]
mod tests {
    use core::cell::Cell;

    use super::*;

    impl SharedWord for Cell<u64> {
        fn get(&self) -> u64 {
            Cell::get(self)
        }

        fn set(&self, value: u64) {
            Cell::set(self, value);
        }

        fn add(&self, value: u64) -> u64 {
            Cell::set(self, Cell::get(self) + value);
            Cell::get(self)
        }
    }

    fn meter(per_second: u32) -> SynMeter<Cell<u64>> {
        let meter = SynMeter::default();
        meter.reset(per_second);
        meter
    }

    /// Counts SYNs one by one, and returns how many of them found the guard active.
    fn guarded(meter: &SynMeter<Cell<u64>>, period: u64, syns: usize) -> usize {
        (0..syns).filter(|_| period < meter.count(period, 1)).count()
    }

    #[test]
    fn bursts_up_to_the_rate_never_activate_the_guard() {
        let meter = meter(1_000);
        for period in 7..20 {
            assert_eq!(guarded(&meter, period, 1_024), 0);
        }
        assert_eq!(guarded(&meter, 20, 1_025), 1);
    }

    #[test]
    fn guard_stays_active_until_a_whole_period_is_below_the_rate() {
        let meter = meter(1_000);
        assert_eq!(guarded(&meter, 7, 3_000), 3_000 - 1_024);
        assert_eq!(guarded(&meter, 8, 3_000), 3_000);
        assert_eq!(guarded(&meter, 9, 500), 500);
        assert_eq!(guarded(&meter, 10, 500), 0);
    }

    #[test]
    fn cpu_whose_clock_lags_does_not_restart_the_count() {
        let meter = meter(1_000);
        assert_eq!(guarded(&meter, 8, 1_000) + guarded(&meter, 7, 24), 0);
        assert_eq!(guarded(&meter, 8, 1), 1);
    }

    #[test]
    fn rate_zero_disables_an_active_guard() {
        let meter = meter(1);
        assert_eq!(guarded(&meter, 7, 100), 98);
        meter.reset(0);
        assert_eq!(guarded(&meter, 7, 100), 0);
    }
}
