//! Keeps the sources (addresses and ports of source NAT) that a missing member knows from being used again. Such a
//! source is *held*, which has nothing to do with a row's holders.
//!
//! That member may return and translate replies by its old records. If another client had such a source by then, the
//! record's client would receive that client's data.
//!
//! ```text
//!   the peers of a missing member      keep the records from before its loss ── it merges or reboots, or held_for ──► remove
//!   a member that is absent            drops its reset records ──────────────── ABSENCE_LIMIT ──► drops all idle ones
//! ```

use std::collections::{BTreeMap, HashSet};
use std::time::{Duration, Instant};

use phalanx_flow::{FlowKey, FlowState, MemberId, Method, Record};
use phalanx_forwarder::{Forwarder, RowSet, STALE_AFTER};
use phalanx_membership::{MemberState, MemberView, View};
use serde::{Deserialize, Serialize};

use super::discarded_ends::DiscardedEnds;
use crate::control::row_summary::version_of;
use crate::control::scans::{Action, Context};
use crate::control::{Discard, discarded};

/// The daemon's [`absence_limit`](crate::Settings::absence_limit).
pub const ABSENCE_LIMIT: Duration = Duration::from_secs(15 * 60);

/// The longest time for which sources are held for a missing member. It exceeds `absence_limit`, so that a member that
/// returns just within that limit has time to merge.
pub(in crate::control) fn held_for(absence_limit: Duration) -> Duration {
    absence_limit + absence_limit / 15
}

/// A record that has forwarded a client's packet this recently is current, however long the member was absent.
const RECENTLY: Duration = Duration::from_secs(60);

/// A member has received the updates that were made this long before it was suspected.
const REPLICATED_WITHIN: Duration = Duration::from_secs(2);

/// The missing members, and this member's own absence.
#[derive(Debug, Default)]
pub(in crate::control) struct HeldSources {
    holds: BTreeMap<MemberId, Hold>,
    /// The flows that lost members know. A client that reuses its tuple gets a new record, but keeps its source.
    tuples: HashSet<FlowKey>,
    /// See [`Control::set_cut_off`](crate::Control::set_cut_off).
    pub(in crate::control) is_cut_off: bool,
    absent_for: Duration,
    last_run: Option<Instant>,
    pub(in crate::control) ends: DiscardedEnds,
}

/// The records that one missing member may have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Hold {
    boot: u64,
    /// The latest creation time among them.
    created_by: u64,
    /// The time for which they have been held.
    age: Duration,
    /// The member is confirmed down, and receives no more records.
    is_lost: bool,
}

/// What a daemon that adopts the flow table must know of its predecessor's peers. The restart checkpoint stores it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedHolds {
    absent_for: Duration,
    holds: Vec<(u32, Hold)>,
    /// The ID and boot of each member of the view but this one.
    peers: Vec<(u32, u64)>,
}

impl HeldSources {
    /// Whether the record must stay, to keep its source from other clients.
    pub(in crate::control) fn holds(&self, record: &Record) -> bool {
        record.backend.uses(Method::Snat) && self.holds_version(&record.key, record.created_at)
    }

    /// [`Self::holds`] for a flow that is known to use source NAT.
    pub(in crate::control) fn holds_version(&self, key: &FlowKey, created_at: u64) -> bool {
        self.holds.values().any(|hold| created_at <= hold.created_by) || self.tuples.contains(key)
    }

    /// Whether sources are held for any member.
    pub(in crate::control) fn misses_members(&self) -> bool {
        !self.holds.is_empty()
    }

    /// Whether sources are held for a member that is confirmed down.
    pub(in crate::control) fn has_lost_member(&self) -> bool {
        self.holds.values().any(|hold| hold.is_lost)
    }

    /// Begins and ends holds. `before` is the previous view.
    ///
    /// A member that stays suspected, or returns without merging, extends no hold. The held records would otherwise take
    /// all sources.
    pub(in crate::control) fn handle_view(&mut self, context: &Context<'_>, before: &View) {
        let local = context.settings.local;
        let view = context.view;
        let is_in_force = view.get(local).is_some_and(MemberView::is_in_force);
        // A hold ends when its member has rebooted and so lost its records, has merged and answers again, or has left.
        self.holds.retain(|id, hold| match (view.get(*id), before.get(*id)) {
            (Some(member), _) if member.boot != hold.boot => false,
            (Some(member), _) => !is_in_force || !member.is_in_force() || member.is_unresponsive(),
            // A member that leaves removes its flow table.
            (None, Some(was)) => was.state != MemberState::Leaving,
            (None, None) => true,
        });
        let is_newly_suspected = |member: &&MemberView| {
            member.is_unresponsive() && !before.get(member.id).is_some_and(MemberView::is_unresponsive)
        };
        for member in view.members.iter().filter(is_newly_suspected) {
            self.holds.entry(member.id).or_insert_with(|| Hold::new(context.forwarder, member.boot, false));
        }
        // A suspected member may still have received records. Its loss therefore replaces its hold by one that covers
        // all records up to now.
        let is_gone = |was: &&MemberView| view.get(was.id).is_none() && was.state != MemberState::Leaving;
        let mut has_lost = false;
        for member in before.members.iter().filter(is_gone) {
            if !self.holds.get(&member.id).is_some_and(|hold| hold.is_lost) {
                self.holds.insert(member.id, Hold::new(context.forwarder, member.boot, true));
                has_lost = true;
            }
        }
        if has_lost {
            self.note_tuples(context);
        }
        self.forget_tuples_if_unheld();
    }

    /// Ages the holds, and drops the records that this member's own absence has outdated. `paused_for` is the time for which
    /// the process did not run, at most. Call this before anything resets the records' idle times.
    pub(in crate::control) fn handle_timeout(&mut self, context: &mut Context<'_>, paused_for: Duration) {
        let last_run = self.last_run.replace(context.now);
        let elapsed = last_run.map_or(Duration::ZERO, |at| context.now.saturating_duration_since(at));
        let view = context.view;
        let has_peers = view.members.len() > 1 || !self.holds.is_empty();
        let was_paused = paused_for >= STALE_AFTER;
        let is_in_force = view.get(context.settings.local).is_some_and(MemberView::is_in_force);
        let is_isolated = self.is_cut_off && self.misses_members();
        let is_absent = was_paused || !is_in_force || is_isolated;
        self.age_holds(context, elapsed);
        if is_absent && has_peers {
            self.note_absence(context, elapsed, was_paused);
        } else {
            self.absent_for = Duration::ZERO;
        }
    }

    /// Returns the state for a successor.
    pub(in crate::control) fn save(&self, local: MemberId, view: &View) -> SavedHolds {
        let peers = view.members.iter().filter(|member| member.id != local);
        SavedHolds {
            absent_for: self.absent_for,
            holds: self.holds.iter().map(|(id, hold)| (id.0, *hold)).collect(),
            peers: peers.map(|member| (member.id.0, member.boot)).collect(),
        }
    }

    /// Takes over the state that a predecessor has saved `age` ago. Its peers are missing until this member has joined them.
    pub(in crate::control) fn restore(
        &mut self,
        context: &mut Context<'_>,
        saved: &SavedHolds,
        age: Duration,
    ) {
        if saved.holds.is_empty() && saved.peers.is_empty() {
            return;
        }
        self.holds = saved.holds.iter().map(|(id, hold)| (MemberId(*id), *hold)).collect();
        self.absent_for = saved.absent_for;
        self.age_holds(context, age);
        self.note_absence(context, age, true);
        for (id, boot) in &saved.peers {
            self.holds.entry(MemberId(*id)).or_insert_with(|| Hold::new(context.forwarder, *boot, true));
        }
        self.note_tuples(context);
    }

    /// Adds `by` to the age of each hold, and ends the holds that have lasted too long.
    fn age_holds(&mut self, context: &Context<'_>, by: Duration) {
        for hold in self.holds.values_mut() {
            hold.age += by;
        }
        self.holds.retain(|_, hold| hold.age < held_for(context.settings.absence_limit));
        self.forget_tuples_if_unheld();
    }

    /// Adds `length` to this member's own absence, and discards the records whose sources its peers may have reused.
    ///
    /// `has_slept` is true if the process did not run, so that no record has expired meanwhile.
    fn note_absence(&mut self, context: &mut Context<'_>, length: Duration, has_slept: bool) {
        let has_begun = self.absent_for.is_zero();
        self.absent_for += length;
        // The peers' holds are about to end, so they may give any idle connection's source to a new client.
        if self.absent_for > context.settings.absence_limit {
            self.absent_for = Duration::ZERO;
            self.discard(context, Discard::LongAbsence, |_, record| idle_time(record) >= RECENTLY);
        }
        if has_begun || has_slept {
            // The peers may have removed their copies of reset records just before they missed this member, and then do
            // not hold those sources. A record stays if a missing member may still know its connection as open.
            let oldest_hold = self.holds.values().map(|hold| hold.age + REPLICATED_WITHIN).max();
            self.discard(context, Discard::Absence, |held, record| {
                let is_needed = held.holds(record) && oldest_hold.is_some_and(|age| idle_time(record) < age);
                record.state == FlowState::Reset && !is_needed
            });
        }
    }

    /// Removes the records with source NAT that `select` accepts, and remembers the ends among them.
    fn discard(
        &mut self,
        context: &mut Context<'_>,
        cause: Discard,
        select: impl Fn(&Self, &Record) -> bool,
    ) {
        if !context.planner.has_sources() {
            return;
        }
        let mut versions = Vec::new();
        context.forwarder.visit(&RowSet::All, &mut |record| {
            if record.backend.uses(Method::Snat) && select(self, record) {
                versions.push((version_of(record), Duration::ZERO));
                self.ends.insert(context.now, record);
            }
        });
        context.forwarder.remove_versions(&versions);
        context.actions.extend(discarded(versions.len(), cause).map(Action::Report));
    }

    /// Remembers the tuples of the held records, so that a source stays held if its client reuses the tuple.
    fn note_tuples(&mut self, context: &Context<'_>) {
        if context.planner.has_sources() {
            context.forwarder.visit(&RowSet::All, &mut |record| {
                if self.holds(record) {
                    self.tuples.insert(record.key);
                }
            });
        }
    }

    fn forget_tuples_if_unheld(&mut self) {
        if !self.has_lost_member() {
            self.tuples = HashSet::new();
        }
    }
}

impl Hold {
    fn new(forwarder: &dyn Forwarder, boot: u64, is_lost: bool) -> Self {
        Self { boot, created_by: forwarder.timestamp(), age: Duration::ZERO, is_lost }
    }
}

fn idle_time(record: &Record) -> Duration {
    Duration::from_millis(record.idle_ms.into())
}
