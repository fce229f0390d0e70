//! Remembers the ends of connections whose reset records an absent member has discarded.
//!
//! The kernel goes on recording ends while the daemon is dead or paused, so the peers may still know such a connection as
//! open. Its reset record cannot wait in the flow table for the merge, because its source [may be in use
//! again](super::held_sources). The peers send their open record back, since this member lacks it. That shows that the source
//! is still the connection's, and the member then stores and replicates the end.

use std::collections::HashMap;
use std::time::Instant;

use phalanx_flow::{FlowFlags, FlowKey, FlowState, Record};

use super::held_sources::held_for;
use crate::control::scans::{Action, Context};

/// The most ends that are remembered, in about 50 MB. That is `reset_linger` of 50,000 connections per second.
const MAX_ENDS: usize = 1 << 18;

/// The reset records that the peers may lack.
#[derive(Debug, Default)]
pub(in crate::control) struct DiscardedEnds {
    ends: HashMap<FlowKey, Record>,
    /// The time of the latest discard.
    discarded_at: Option<Instant>,
    /// The ends whose open records have returned.
    due: Vec<Record>,
}

impl DiscardedEnds {
    /// Remembers a discarded record, if it has an end that no backup has acknowledged.
    pub(super) fn insert(&mut self, now: Instant, record: &Record) {
        let is_unshared = record.state == FlowState::Reset && !record.flags.has(FlowFlags::PROTECTED);
        if is_unshared && self.ends.len() < MAX_ENDS {
            self.ends.insert(record.key, *record);
            self.discarded_at = Some(now);
        }
    }

    /// Handles a record that the daemon has stored. An event from before the discard must not come here, because it shows
    /// nothing about the source.
    pub(in crate::control) fn handle_stored(&mut self, record: &Record) {
        if let Some(end) = self.ends.remove(&record.key)
            && record.state != FlowState::Reset
            && record.created_at == end.created_at
            && record.is_replaced_by(&end)
        {
            // With its old idle time, the record could expire here before the other holders have it.
            self.due.push(Record { flags: end.flags.with(FlowFlags::LOCAL, false), idle_ms: 0, ..end });
        }
    }

    /// Ends the records that have returned, and forgets the other ends once no peer waits for this member any more.
    pub(super) fn handle_timeout(&mut self, context: &mut Context<'_>) {
        if !self.due.is_empty() {
            context.actions.push(Action::Update(std::mem::take(&mut self.due)));
        }
        let lifetime = held_for(context.settings.absence_limit);
        if self.discarded_at.take_if(|at| context.now >= *at + lifetime).is_some() {
            self.ends = HashMap::new();
        }
    }
}
