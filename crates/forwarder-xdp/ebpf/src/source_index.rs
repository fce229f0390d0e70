//! The daemon's batched operations on the source index.

use phalanx_flow::Method;
use phalanx_flow::source_nat::number_of;

use crate::abi::{FlowChange, Header};
use crate::flow_keys::{halves, in_map};
use crate::maps::SOURCE_INDEX;
use crate::stages::send::backend;
use crate::{entry_lookup, flow_tables};

/// Carries out [`IS_INDEXED`](crate::abi::change::IS_INDEXED).
#[inline(always)]
pub(crate) fn is_indexed(change: &FlowChange) -> bool {
    // SAFETY: the kernel keeps the element's memory valid. If it is reused during the read, the keys differ.
    let Some(indexed) = (unsafe { SOURCE_INDEX.get(change.source()) }) else { return false };
    // For arrays, LLVM would call a function that compares bytes.
    let pairs = in_map(indexed).into_iter().zip(in_map(&change.key));
    pairs.fold(0, |difference, (one, other)| difference | one ^ other) == 0
}

/// Carries out [`PRUNE_SOURCE`](crate::abi::change::PRUNE_SOURCE).
#[inline(always)]
pub(crate) fn prune(header: &Header, plan: u32, change: &FlowChange) -> bool {
    // A new flow that claims the source between the last two steps loses it, and its client retransmits the SYN.
    if has_source(header, plan, change)
        || !is_indexed(change)
        || SOURCE_INDEX.remove(change.source()).is_err()
    {
        return false;
    }
    // The first lookup misses a record that another CPU is replacing with a half-open one.
    if has_source(header, plan, change) {
        let _ = SOURCE_INDEX.insert(change.source(), &change.key, flow_tables::NO_EXIST);
        return false;
    }
    true
}

/// Whether the record of the change's flow has its source.
#[inline(always)]
fn has_source(header: &Header, plan: u32, change: &FlowChange) -> bool {
    let Some((entry, _)) = entry_lookup::find(header, &change.key, || false) else { return false };
    let Some(backend) = backend(plan, entry.backend) else { return false };
    let source = change.source();
    number_of(entry.created_at) == source.number
        && backend.method == Method::Snat as u8
        && u16::from_ne_bytes(backend.port_be) == u16::from_ne_bytes(source.backend.port)
        && halves(&backend.address) == halves(&source.backend.address)
}
