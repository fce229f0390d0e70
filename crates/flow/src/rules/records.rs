//! What is known of a connection: here, and beside its packets.

use core::cmp::Ordering;

use super::Rules;
use super::carried::{earlier_timestamp, told_update, whole};
use crate::decide::{Tables, is_gone};
use crate::entry::{FlowEntry, FlowFlags, FlowState, NO_ENTRY, low, picked};
use crate::key::{FlowKey, UDP};
use crate::learn::FRESH_MS;
use crate::packet::PacketKind;
use crate::{BackendIndex, Version};

/// Clients send a SYN again that has had no answer for so long (RFC 6298 §2.1).
const SYN_AGAIN_MS: u64 = 1_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum Source {
    Nowhere,
    Flow,
    Cache,
    Carried,
}

/// A record that a packet has met. It is no `Option`: the kernel's verifier must see a value wherever one is copied.
#[derive(Clone, Copy, Debug)]
#[repr(C)]
pub(super) struct Met {
    pub(super) entry: FlowEntry,
    pub(super) source: Source,
    /// For how long none of its packets has passed here.
    pub(super) idle_time_ms: u64,
}

impl Met {
    pub(super) const NOTHING: Self =
        Self { entry: NO_ENTRY, source: Source::Nowhere, idle_time_ms: u64::MAX };

    #[inline(always)]
    pub(super) const fn is_some(&self) -> bool {
        !matches!(self.source, Source::Nowhere)
    }

    #[inline(always)]
    pub(super) const fn is_live(&self) -> bool {
        self.is_some() && self.entry.flow_state().is_live()
    }

    /// Its member may have missed what became of the connection: whatever is cached counts as marked.
    #[inline(always)]
    pub(super) const fn is_marked(&self) -> bool {
        self.entry.flags.has(FlowFlags::STALE) || matches!(self.source, Source::Cache)
    }

    /// Its connection has ended and is silent: the tuple may be in use again.
    #[inline(always)]
    pub(super) const fn is_over(&self) -> bool {
        self.is_some() && !self.is_live() && !self.is_fresh()
    }

    /// Its connection has just begun.
    #[inline(always)]
    pub(super) const fn is_begun(&self) -> bool {
        self.is_fresh() && matches!(self.entry.flow_state(), FlowState::HalfOpen)
    }

    /// Nobody has used the tuple again since its last packet.
    #[inline(always)]
    pub(super) const fn is_fresh(&self) -> bool {
        self.idle_time_ms < FRESH_MS
    }
}

impl<T: Tables> Rules<'_, T> {
    /// Whether others may know better what becomes of the connection.
    #[inline(always)]
    pub(super) const fn is_former_entry(&self, met: &Met) -> bool {
        met.is_marked() || !self.case.hears_all
    }

    /// It says nothing that others do not know better, and its member has not forwarded the connection of late.
    #[inline(always)]
    pub(super) const fn is_left_behind(&self, met: &Met) -> bool {
        self.is_former_entry(met) && !met.is_fresh()
    }

    /// Whether a segment may follow a later SYN than the record's, which has long had no answer. That one went to whoever acted then.
    #[inline(always)]
    pub(super) const fn may_have_begun_anew(&self) -> bool {
        let met = &self.case.newest;
        matches!(self.packet.kind, PacketKind::Tcp { .. })
            && met.is_some()
            && matches!(met.entry.flow_state(), FlowState::HalfOpen)
            && met.idle_time_ms >= SYN_AGAIN_MS
    }

    /// Whether the record that a packet carries takes the place of ours.
    #[inline(always)]
    fn is_replaced(&self, key: &FlowKey, own: &Met, told: &Met) -> bool {
        let (ours, theirs) = (&own.entry, &told.entry);
        if key.protocol == UDP && ours.backend != theirs.backend && own.is_fresh() != told.is_fresh() {
            // Datagrams have no beginning that would tell: what is used counts.
            return told.is_fresh();
        }
        let backends = if theirs.is_known() {
            self.tables.compare(ours.backend, theirs.backend)
        } else {
            Ordering::Greater
        };
        let version = Version {
            created_at: whole(ours.created_at),
            update: told_update(ours.update),
            ..Version::of(key, ours)
        };
        version.is_replaced_by(Version::of(key, theirs), backends)
    }

    /// Looks into the flow table, and into the cache if that has nothing to go by.
    #[inline(always)]
    pub(super) fn find_own(&mut self, key: &FlowKey) {
        let now_ms = self.case.local.now_ms;
        let mut own = Met::NOTHING;
        if let Some(entry) = self.tables.flow(key)
            && !entry.flags.has(FlowFlags::PRESUMED)
        {
            let idle_time_ms = u64::from(low(now_ms).wrapping_sub(entry.last_passed_ms));
            own = Met { entry, source: Source::Flow, idle_time_ms };
        }
        if !own.is_some() || self.is_left_behind(&own) {
            self.case.cached = match self.tables.cached(key) {
                Some(entry) => entry,
                None => picked(BackendIndex::NONE, now_ms),
            };
            let entry = self.case.cached;
            let idle_time_ms = now_ms.saturating_sub(entry.last_seen_ms);
            let learned = Met { entry, source: Source::Cache, idle_time_ms };
            let is_known = entry.is_known() && (!own.is_some() || learned.is_fresh());
            if is_known && self.is_confirmed(&own, &entry) {
                own.idle_time_ms = idle_time_ms;
            } else if is_known {
                own = learned;
            }
        }
        (self.case.own, self.case.newest, self.case.is_strange) = (own, own, false);
    }

    /// Whether what a member has learned says that its own record is right still.
    #[inline(always)]
    const fn is_confirmed(&self, own: &Met, learned: &FlowEntry) -> bool {
        own.is_some()
            && own.entry.update >= learned.update
            && own.entry.created_at == learned.created_at
            && own.entry.backend.0 == learned.backend.0
    }

    #[inline(always)]
    pub(super) fn find_backend(&mut self) {
        let (service, newest) = (&self.case.service, &self.case.newest);
        self.case.is_gone = newest.is_some() && is_gone(&newest.entry, self.tables, service);
    }

    /// Of what is known here and what the packet carries the newer one counts.
    #[inline(always)]
    pub(super) fn find_newest(&mut self, key: &FlowKey) {
        let (carried, own) = (&self.case.carried, &self.case.own);
        if carried.backend == 0 {
            return;
        }
        let idle_time_ms = carried.idle_time_ms();
        let entry = FlowEntry {
            created_at: carried.born(self.tables.timestamp()),
            state: carried.state,
            update: carried.update.into(),
            flags: FlowFlags(0).with(FlowFlags::RECOVERED, carried.guessed),
            ..picked(self.tables.named(carried.backend), self.case.local.now_ms.saturating_sub(idle_time_ms))
        };
        let mut told = Met { entry, source: Source::Carried, idle_time_ms };
        if own.is_some() && !self.is_replaced(key, own, &told) {
            return;
        }
        // Of two records of datagrams the earlier stays, here and at the other holder.
        if own.is_some() && key.protocol == UDP && own.entry.backend != entry.backend {
            told.entry.created_at = entry.created_at.min(earlier_timestamp(own.entry.created_at));
            // As a guess it would yield to ours, however early it is.
            let is_guess = carried.guessed && own.entry.flags.has(FlowFlags::RECOVERED);
            told.entry.flags = entry.flags.with(FlowFlags::RECOVERED, is_guess);
        }
        told.entry.created_at |= u64::from(carried.site);
        if entry.is_known() { self.case.newest = told } else { self.case.is_strange = true }
    }
}
