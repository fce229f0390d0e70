//! Finds a flow's entry in the main flow table or the half-open table, while other CPUs may move it.

use phalanx_flow::{FlowEntry, FlowKey};

use crate::abi::Header;
use crate::lookup_results::FoundIn;
use crate::{flow_tables, half_open_table};

/// Returns a copy of the entry of a flow whose key is in a map, and the table that has it. `is_ruled_out` may spare the
/// lookups in the main table.
#[inline(always)]
pub(crate) fn find(
    header: &Header,
    key: &FlowKey,
    is_ruled_out: impl Fn() -> bool,
) -> Option<(FlowEntry, FoundIn)> {
    let mut found = if is_ruled_out() { None } else { flow_tables::find_in_map(key) };
    if found.is_none() {
        if let Some((entry, _)) = half_open_table::find(header, key) {
            return Some((entry, FoundIn::HalfOpen));
        }
        // Another CPU may have moved the entry to the main table since the first lookup. It inserts before it removes.
        found = if is_ruled_out() { None } else { flow_tables::find_in_map(key) };
    }
    // SAFETY: the kernel keeps the element's memory valid. Other CPUs may write individual fields concurrently.
    Some((unsafe { *found? }, FoundIn::Flows))
}
