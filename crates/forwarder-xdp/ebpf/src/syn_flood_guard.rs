//! The kernel side of the SYN flood guard ([`phalanx_flow::syn_flood`]).
//!
//! Each CPU counts SYNs by itself, and adds them to the shared meter in batches. It learns there whether the guard is
//! active.

use core::arch::asm;
use core::cell::UnsafeCell;
use core::ptr::NonNull;

use phalanx_flow::syn_flood::{SharedWord, period_of};

use crate::abi::CpuSyns;
use crate::maps::{CPU_SYNS, SYN_METER};

/// The SYNs that a CPU counts before it touches the shared cache line. The meter misses fewer than this many per CPU
/// and period.
const BATCH: u64 = 32;

/// A word of `SYN_METER`.
#[repr(transparent)]
pub(crate) struct Word(UnsafeCell<u64>);

// SAFETY: the word is aligned, and is only read and written as a whole.
unsafe impl Sync for Word {}

impl SharedWord for Word {
    #[inline(always)]
    fn get(&self) -> u64 {
        // SAFETY: the pointer comes from a reference.
        unsafe { self.0.get().read_volatile() }
    }

    #[inline(always)]
    fn set(&self, value: u64) {
        // SAFETY: the pointer comes from a reference to a cell.
        unsafe { self.0.get().write_volatile(value) }
    }

    #[inline(always)]
    fn add(&self, value: u64) -> u64 {
        let mut before = value;
        // SAFETY: the pointer comes from a reference to a cell.
        unsafe {
            asm!("{0} = atomic_fetch_add((u64 *)({1} + 0), {0})", inout(reg) before, in(reg) self.0.get(), options(nostack));
        }
        before.wrapping_add(value)
    }
}

/// This CPU's part of the guard.
pub(crate) struct Guard(NonNull<CpuSyns>);

impl Guard {
    #[inline(always)]
    pub(crate) fn of_this_cpu() -> Option<Self> {
        CPU_SYNS.get_ptr_mut(0).and_then(NonNull::new).map(Self)
    }

    #[inline(always)]
    pub(crate) fn is_active(&self, now_ms: u64) -> bool {
        // SAFETY: the pointer is that of a value in a per-CPU map, and no reference to it outlives a method.
        period_of(now_ms) < unsafe { (*self.0.as_ptr()).active_until }
    }

    /// Counts a SYN that starts a connection.
    #[inline(always)]
    pub(crate) fn count(&mut self, now_ms: u64) {
        // SAFETY: the pointer is that of a value in a per-CPU map, and no reference to it outlives a method.
        let (syns, period) = (unsafe { self.0.as_mut() }, period_of(now_ms));
        // SYNs of an earlier period must not count towards this one.
        if syns.period != period {
            (syns.period, syns.pending) = (period, 0);
        }
        syns.pending = syns.pending.wrapping_add(1);
        if syns.pending >= BATCH
            && let Some(meter) = SYN_METER.get(0)
        {
            syns.pending = 0;
            syns.active_until = meter.count(period, BATCH as u32);
        }
    }

    /// Counts a SYN that is forwarded without a record.
    #[inline(always)]
    pub(crate) fn count_unrecorded(&mut self) {
        // SAFETY: the pointer is that of a value in a per-CPU map, and no reference to it outlives a method.
        unsafe { (*self.0.as_ptr()).unrecorded = (*self.0.as_ptr()).unrecorded.wrapping_add(1) }
    }
}
