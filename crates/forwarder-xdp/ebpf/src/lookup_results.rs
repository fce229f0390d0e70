//! The lookup results that are kept for the rest of a packet's decision.

use core::cell::Cell;

use crate::abi::NO_BLOCK;

/// The flow table in which an entry was found.
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum FoundIn {
    Nowhere,
    Flows,
    HalfOpen,
    Cache,
}

/// The lookup results for one packet that later lookups and [`crate::stages`] need.
///
/// The full decision keeps it in a map. On the stack its values would be part of the verifier's state, and the verifier would follow
/// each later stage of the decision once for each combination of them.
#[repr(C)]
pub(crate) struct Lookups {
    /// The service's current block in the slot table (hash slot to backend).
    pub(crate) block: Cell<u32>,
    /// The service's block for flows that began earlier.
    pub(crate) earlier: Cell<u32>,
    /// The [`phalanx_flow::FlowEntry::last_passed_ms`] of the entry that was found.
    pub(crate) passed_ms: Cell<u32>,
    /// The flow table that has that entry.
    pub(crate) found_in: Cell<FoundIn>,
    /// The service's `ServiceValue::refuses`.
    pub(crate) refuses: Cell<u8>,
}

// SAFETY: each CPU has its own, and an XDP program runs to its end on the CPU where it began.
unsafe impl Sync for Lookups {}

impl Lookups {
    #[inline(always)]
    pub(crate) const fn new() -> Self {
        Self {
            block: Cell::new(NO_BLOCK),
            earlier: Cell::new(NO_BLOCK),
            passed_ms: Cell::new(0),
            found_in: Cell::new(FoundIn::Nowhere),
            refuses: Cell::new(0),
        }
    }
}
