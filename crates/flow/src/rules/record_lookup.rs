//! Stage 2: finds the flow's records in the flow table, in the flow cache and in the hand-off, and picks the newest.

use core::cmp::Ordering;

use super::classify_packet::Env;
use super::hand_off_metadata::MAX_UPDATE;
use super::record_timestamp::{self, earlier_timestamp};
use crate::cache_fill::FRESH_MS;
use crate::decide::{Admission, Tables, must_evict};
use crate::entry::{FlowEntry, FlowFlags, FlowState, NO_ENTRY, low, picked};
use crate::packet::PacketKind;
use crate::row::Row;
use crate::{BackendIndex, Version};

/// Clients retransmit an unanswered SYN after this time (RFC 6298 §2.1).
const SYN_RETRANSMIT_MS: u64 = 1_000;

/// The flow's records that the lookup found.
#[derive(Clone, Copy, Debug)]
#[repr(C)]
pub(super) struct Records {
    /// This member's record, from the flow table or the flow cache.
    pub(super) own: Candidate,
    /// The newer of `own` and the hand-off's record.
    pub(super) newest: Candidate,
    /// The flow cache entry, which may hold only a token. Valid only if the flow table has no record, or an obsolete one.
    pub(super) cached: FlowEntry,
    /// Flows of this tuple are replicated to this member wherever they begin: it is the global owner, or rows
    /// do not depend on sites.
    pub(super) sees_all_sites: bool,
    /// The hand-off's record is newer than `own`, but the local forwarding plan lacks its backend.
    pub(super) backend_unknown: bool,
    /// The flow of `newest` is evicted, by itself or with all flows of its backend.
    pub(super) backend_evicted: bool,
    /// Rule 5: the packet is a SYN, and keeps the backend of `newest`.
    pub(super) binds_syn: bool,
}

/// A record with its source and age. It is not an `Option`, because the verifier rejects a copy of uninitialised bytes.
#[derive(Clone, Copy, Debug)]
#[repr(C)]
pub(super) struct Candidate {
    pub(super) entry: FlowEntry,
    pub(super) source: Source,
    /// The time since a packet of the flow last passed the member that has the record.
    pub(super) idle_time_ms: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum Source {
    None,
    FlowTable,
    Cache,
    HandOff,
}

impl Records {
    pub(super) const EMPTY: Self = Self {
        own: Candidate::NONE,
        newest: Candidate::NONE,
        cached: NO_ENTRY,
        sees_all_sites: true,
        backend_unknown: false,
        backend_evicted: false,
        binds_syn: false,
    };

    /// Reads the flow's records from the flow table, the flow cache and the hand-off, and determines the newest.
    #[inline(always)]
    pub(super) fn look_up<T: Tables>(&mut self, env: &Env<'_, T>) {
        self.sees_all_sites = sees_all_sites(env);
        self.read_flow_table(env);
        // A cache fill may have brought a newer record than an obsolete one in the flow table.
        if !self.own.is_some() || self.is_obsolete(&self.own) {
            self.read_cache(env);
        }
        (self.newest, self.backend_unknown) = (self.own, false);
        if env.input.meta_in.backend != 0 {
            self.merge_received(env);
        }
        self.backend_evicted =
            self.newest.is_some() && must_evict(&self.newest.entry, env.tables, &env.input.service);
        self.binds_syn =
            env.is_syn() && self.newest.is_live() && !self.backend_evicted && self.admits_syn(env);
    }

    /// Whether the backend of the newest record may receive a SYN on that record's tuple.
    ///
    /// The SYN may be a stray one of the open connection, or begin the next connection. A draining backend gets it for
    /// the sake of the open connection, unless that is dormant: it has then more likely ended unseen, and must not hold
    /// up the drain.
    #[inline(always)]
    fn admits_syn<T: Tables>(&self, env: &Env<'_, T>) -> bool {
        let entry = &self.newest.entry;
        match env.tables.admission(env.input.service.index, entry.backend) {
            Admission::Open => true,
            Admission::Draining => !entry.is_dormant(),
            Admission::Failed => false,
        }
    }

    /// This member may have missed updates of the record.
    #[inline(always)]
    pub(super) const fn may_miss_updates(&self, candidate: &Candidate) -> bool {
        candidate.is_stale() || !self.sees_all_sites
    }

    /// This member may have missed updates of the record, and has not forwarded the flow recently.
    #[inline(always)]
    pub(super) const fn is_obsolete(&self, candidate: &Candidate) -> bool {
        self.may_miss_updates(candidate) && !candidate.is_fresh()
    }

    /// The packet may belong to a retransmitted SYN, which could have created another record on another member.
    #[inline(always)]
    pub(super) const fn may_follow_retransmitted_syn<T>(&self, env: &Env<'_, T>) -> bool {
        matches!(env.packet.kind, PacketKind::Tcp { .. })
            && self.newest.is_some()
            && matches!(self.newest.entry.flow_state(), FlowState::HalfOpen)
            && self.newest.idle_time_ms >= SYN_RETRANSMIT_MS
    }

    /// Reads this member's record from the flow table.
    #[inline(always)]
    fn read_flow_table<T: Tables>(&mut self, env: &Env<'_, T>) {
        self.own = match env.tables.flow(&env.input.key) {
            Some(entry) => {
                let idle_time_ms = u64::from(low(env.input.local.now_ms).wrapping_sub(entry.last_passed_ms));
                Candidate { entry, source: Source::FlowTable, idle_time_ms }
            }
            None => Candidate::NONE,
        };
    }

    /// Reads the flow cache. An entry that was used recently (is fresh) confirms or replaces the flow table's record.
    #[inline(always)]
    fn read_cache<T: Tables>(&mut self, env: &Env<'_, T>) {
        let now_ms = env.input.local.now_ms;
        self.cached = match env.tables.cached(&env.input.key) {
            Some(entry) => entry,
            None => picked(BackendIndex::NONE, now_ms),
        };
        let (own, entry) = (&mut self.own, &self.cached);
        let idle_time_ms = now_ms.saturating_sub(entry.last_seen_ms);
        if !entry.is_known() || own.is_some() && idle_time_ms >= FRESH_MS {
            return;
        }
        // If both are the same connection, the flow table's record stays, and the cache entry only shows that it is in
        // use.
        let confirms = own.is_some()
            && own.entry.update >= entry.update
            && own.entry.created_at == entry.created_at
            && own.entry.backend == entry.backend;
        if !confirms {
            (own.entry, own.source) = (*entry, Source::Cache);
        }
        own.idle_time_ms = idle_time_ms;
    }

    /// Makes the hand-off's record the newest one if it supersedes this member's.
    #[inline(always)]
    fn merge_received<T: Tables>(&mut self, env: &Env<'_, T>) {
        let (meta, own) = (&env.input.meta_in, &self.own);
        let idle_time_ms = meta.idle_time_ms();
        let entry = FlowEntry {
            created_at: record_timestamp::from_wire(meta.created_at, env.tables.timestamp()),
            state: meta.state,
            update: meta.update.into(),
            flags: FlowFlags(0).with(FlowFlags::RECOVERED, meta.guessed),
            ..picked(
                env.tables.backend_by_name(meta.backend),
                env.input.local.now_ms.saturating_sub(idle_time_ms),
            )
        };
        let mut received = Candidate { entry, source: Source::HandOff, idle_time_ms };
        if own.is_some() && !supersedes(env, &received, own) {
            return;
        }
        // Replication keeps the earlier of two UDP records. Backdate the winner, so that the other holder keeps it too.
        if own.is_some() && env.is_udp() && own.entry.backend != entry.backend {
            received.entry.created_at = entry.created_at.min(earlier_timestamp(own.entry.created_at));
            // A guess loses against any record that is not a guess, however early it is. So the winner stays a guess
            // only if both records are.
            let is_guess = meta.guessed && own.entry.flags.has(FlowFlags::RECOVERED);
            received.entry.flags = entry.flags.with(FlowFlags::RECOVERED, is_guess);
        }
        // The hand-off's timestamp lacks the low bits, which hold the flow's site or its source number.
        received.entry.created_at |= u64::from(meta.row_site);
        if entry.is_known() { self.newest = received } else { self.backend_unknown = true }
    }
}

impl Candidate {
    pub(super) const NONE: Self = Self { entry: NO_ENTRY, source: Source::None, idle_time_ms: u64::MAX };

    #[inline(always)]
    pub(super) const fn is_some(&self) -> bool {
        !matches!(self.source, Source::None)
    }

    /// The flow is half-open or established.
    #[inline(always)]
    pub(super) const fn is_live(&self) -> bool {
        self.is_some() && self.entry.flow_state().is_live()
    }

    /// Replication does not keep the record up to date. That is true of every flow cache entry.
    #[inline(always)]
    pub(super) const fn is_stale(&self) -> bool {
        self.entry.flags.has(FlowFlags::STALE) || matches!(self.source, Source::Cache)
    }

    /// The last packet is so recent that the client cannot have reused the tuple.
    #[inline(always)]
    pub(super) const fn is_fresh(&self) -> bool {
        self.idle_time_ms < FRESH_MS
    }

    /// The connection has ended and is idle, so the client may have reused the tuple.
    #[inline(always)]
    pub(super) const fn is_reusable(&self) -> bool {
        self.is_some() && !self.is_live() && !self.is_fresh()
    }

    /// See [`FlowEntry::awaits_answer`].
    #[inline(always)]
    pub(super) const fn awaits_answer(&self) -> bool {
        self.is_some() && self.entry.awaits_answer()
    }

    /// The connection's handshake is under way.
    #[inline(always)]
    pub(super) const fn is_opening(&self) -> bool {
        self.is_fresh() && matches!(self.entry.flow_state(), FlowState::HalfOpen)
    }
}

/// Whether this member receives the tuple's records wherever its flows begin.
///
/// A client may reuse a tuple through another site. Only the global owner, which holds the flow's row at every site, is
/// sure to receive that record, and only if it was the global owner before the current handover too.
#[inline(always)]
fn sees_all_sites<T: Tables>(env: &Env<'_, T>) -> bool {
    // Called even without sites: `Tables::row_of` must precede `Tables::flow`.
    let number = env.row_number(0);
    if env.input.local.site == 0 {
        return true;
    }
    let acts_in = |row: Row| env.is_local(env.first_alive([row.owner(), row.backup()]));
    env.tables.previous_row(number).is_none_or(acts_in) && acts_in(env.tables.row(number))
}

/// Whether the hand-off's record supersedes this member's, compared at the resolution of a hand-off.
#[inline(always)]
fn supersedes<T: Tables>(env: &Env<'_, T>, received: &Candidate, own: &Candidate) -> bool {
    let (key, ours, theirs) = (&env.input.key, &own.entry, &received.entry);
    if env.is_udp() && ours.backend != theirs.backend && own.is_fresh() != received.is_fresh() {
        // UDP has no handshake that would order the two records, so the one in use wins.
        return received.is_fresh();
    }
    let backends =
        if theirs.is_known() { env.tables.compare(ours.backend, theirs.backend) } else { Ordering::Greater };
    // The hand-off has a coarser timestamp and a capped update counter. Ours are reduced likewise, so that two copies
    // of one record compare as equal.
    let version = Version {
        created_at: record_timestamp::truncate(ours.created_at),
        update: ours.update.min(MAX_UPDATE),
        ..Version::of(key, ours)
    };
    version.is_replaced_by(Version::of(key, theirs), backends)
}
