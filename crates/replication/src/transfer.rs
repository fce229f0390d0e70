//! The transfer rule: which records move when the row table changes (claims 19 and 20).
//!
//! *For each flow, the old owner sends the record to the new holders that are not old holders. If the old owner is
//! down, the old backup does.* With two backups, the first live old holder sends.
//!
//! Every member applies the rule independently to its own records. Exactly one member sends each flow, except that the
//! next holder also sends if it suspects that member. If no old holder is left, any member that still has the record
//! from an earlier table sends it, as a cache would (claim 20, \[750\]). A member that restarted without its flow table
//! counts as down in the old table and as new in the new one.
//!
//! The cases of the founding document follow from the rule. M is the local member, N has joined and F has left:
//!
//! | case | old holders | new holders | M sends to | M locally |
//! |------|-------------|-------------|------------|-----------|
//! | \[652\] | M, x | N, M | N, as owner | [`LocalAction::Demote`] |
//! | \[654\] | M, x | M, N | N, as backup | [`LocalAction::Keep`] |
//! | \[656\] | M, x | x, N | N, as backup | [`LocalAction::LoseRow`] |
//! | \[752\] | M, F | M, y | y, as backup | [`LocalAction::Keep`] |
//! | \[754\] | F, M | M, y | y, as backup | [`LocalAction::Promote`] |
//!
//! In case \[652\] the document does not specify what x does. It loses the row and keeps its record as a previous
//! holder. Unlike in \[656\], the record is not deleted at once but kept until the handover ends.

use std::collections::{BTreeMap, BTreeSet};

use phalanx_flow::{FlowKey, MemberId, Record};

use crate::ranking::{Holders, Ranking, Survivors, holders_of};

/// A change of the row table, as one member sees it.
#[derive(Clone, Copy)]
pub struct RowTableChange<'a> {
    /// The local member.
    pub local: MemberId,
    /// The row table before the change.
    pub old: &'a dyn Ranking,
    /// The row table after the change.
    pub new: &'a dyn Ranking,
    /// The live members, and which of them have lost their flow tables.
    pub survivors: &'a Survivors,
    /// Members with `cache = "all"`: they get the transfer tables too (claim 20, \[770\]).
    pub caches: &'a BTreeSet<MemberId>,
    /// The transfer that was already sent for a planned change that preceded this one.
    pub ahead: Option<Ahead<'a>>,
}

/// A transfer that was sent ahead of a planned change, and that replication has kept up to date since.
#[derive(Clone, Copy)]
pub struct Ahead<'a> {
    /// The row table that was current when the transfer was sent. Each row's owner in it sent the row's records.
    pub base: &'a dyn Ranking,
    /// The pending row table. Its holders (owner and backups) received the records.
    pub ranking: &'a dyn Ranking,
    /// The members that have not restarted since.
    pub members: &'a BTreeSet<MemberId>,
}

impl Ahead<'_> {
    fn has(&self, row: u32, member: MemberId) -> bool {
        self.members.contains(&member) && self.ranking.holders(row).contains(&Some(member))
    }
}

/// What the local member does with an entry of its flow table when the row table changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum LocalAction {
    /// The member keeps its role as owner or backup. This also applies to a new holder whose record arrived before the
    /// change.
    Keep,
    /// The backup becomes the owner \[764\].
    Promote,
    /// The owner becomes the backup \[662\].
    Demote,
    /// The member loses the row, and keeps the record as a previous owner or backup until the handover
    /// ends \[666\].
    LoseRow,
}

/// One member's transfer tables for a change, and the actions on its own records.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TransferPlan {
    /// The records for each new holder's flow table.
    pub holders: BTreeMap<MemberId, Vec<Record>>,
    /// The records for the flow cache of each member that has one and is not an owner or backup.
    pub caches: BTreeMap<MemberId, Vec<Record>>,
    /// The local action for each record of a changed row, in input order.
    pub local: Vec<(FlowKey, LocalAction)>,
}

impl TransferPlan {
    /// Whether nothing is to be sent.
    pub fn is_empty(&self) -> bool {
        self.holders.is_empty() && self.caches.is_empty()
    }

    /// The number of records to send, counted once per receiver.
    pub fn len(&self) -> usize {
        self.holders.values().chain(self.caches.values()).map(Vec::len).sum()
    }
}

impl RowTableChange<'_> {
    /// Whether the flows of `row` may have to move: its holders (owner and backups) or their order change, or a holder
    /// has lost its flow table.
    pub fn affects(&self, row: u32) -> bool {
        let old = self.old.holders(row);
        let new = self.new.holders(row);
        old != new || new.iter().flatten().any(|member| self.survivors.without_flows.contains(member))
    }

    /// The member that sends the flows of `row`: the first old holder (owner or backup) that still has its flow table.
    /// If there is none, every member sends the records that it has from an earlier row table.
    pub fn sender(&self, row: u32) -> Option<MemberId> {
        holders_of(self.old, row).find(|&member| self.survivors.keeps_state(member))
    }

    /// Whether we send the flows of `row`, either as [`Self::sender`] or in place of suspected holders (owners or
    /// backups).
    fn sends(&self, row: u32) -> bool {
        let is_counted_on =
            |member: &MemberId| *member == self.local || !self.survivors.suspects.contains(member);
        let mut holders = holders_of(self.old, row).filter(|&member| self.survivors.keeps_state(member));
        self.sender(row).is_none() || holders.find(is_counted_on) == Some(self.local)
    }

    /// The members that need the flows of `row`: new owners and backups that did not hold it or have lost their flow
    /// table, unless we sent it to them ahead of the change.
    pub fn receivers(&self, row: u32) -> impl Iterator<Item = MemberId> {
        let old = self.old.holders(row);
        holders_of(self.new, row).filter(move |&member| {
            self.survivors.live.contains(&member)
                && !(old.contains(&Some(member)) && self.survivors.keeps_state(member))
                && !self.was_sent_ahead(row, member)
        })
    }

    /// The other surviving backups of `row`, if we inherit it from a lost owner. The owner's last updates may have
    /// reached us but not them, and only their acknowledgement shows that they have them.
    fn other_backups(&self, row: u32) -> impl Iterator<Item = MemberId> {
        let (old, new) = (self.old.holders(row), self.new.holders(row));
        let inherits =
            new[0] == Some(self.local) && old[0].is_some_and(|owner| !self.survivors.keeps_state(owner));
        new.into_iter().flatten().filter(move |&member| {
            inherits
                && member != self.local
                && old.contains(&Some(member))
                && self.survivors.keeps_state(member)
        })
    }

    /// Whether we sent the flows of `row` to `member` ahead of the change. Transfers that other members should have
    /// sent do not count.
    fn was_sent_ahead(&self, row: u32, member: MemberId) -> bool {
        self.ahead
            .is_some_and(|ahead| ahead.base.holders(row)[0] == Some(self.local) && ahead.has(row, member))
    }

    /// The action on local records in `row`.
    pub fn local_action(&self, row: u32) -> LocalAction {
        let local = Some(self.local);
        let place = |holders: Holders| holders.iter().position(|holder| *holder == local);
        match (place(self.old.holders(row)), place(self.new.holders(row))) {
            (_, None) => LocalAction::LoseRow,
            (Some(1..), Some(0)) => LocalAction::Promote,
            (Some(0), Some(1..)) => LocalAction::Demote,
            _ => LocalAction::Keep,
        }
    }

    /// The members with a flow cache that are not holders (owner and backups) of `row`. They receive its records when
    /// it moves (claim 20, \[770\]).
    fn cache_receivers(&self, row: u32) -> impl Iterator<Item = MemberId> {
        let new = self.new.holders(row);
        self.caches.iter().copied().filter(move |&member| {
            member != self.local && self.survivors.live.contains(&member) && !new.contains(&Some(member))
        })
    }
}

/// The rows whose flows may have to move, sorted. The caller scans its flow table for these rows.
pub fn changed_rows(change: &RowTableChange<'_>) -> impl Iterator<Item = u32> {
    (0..change.new.row_count()).filter(|&row| change.affects(row))
}

/// Applies the transfer rule to the local records of the changed rows.
///
/// Records of unchanged rows are skipped, so a caller may pass its whole flow table. If a record arrived before the
/// local view changed, the new owner also sends it to the new backups, so that their acknowledgements protect it.
pub fn plan(change: &RowTableChange<'_>, records: impl IntoIterator<Item = Record>) -> TransferPlan {
    let mut plan = TransferPlan::default();
    for record in records {
        let row = change.new.row_of(&record.key, record.created_at);
        if !change.affects(row) {
            continue;
        }
        plan.local.push((record.key, change.local_action(row)));
        let [owner, backups @ ..] = change.new.holders(row);
        if change.sends(row) {
            for to in change.receivers(row).filter(|&to| to != change.local) {
                plan.holders.entry(to).or_default().push(record);
            }
            for to in change.other_backups(row) {
                plan.holders.entry(to).or_default().push(record);
            }
            for to in change.cache_receivers(row) {
                plan.caches.entry(to).or_default().push(record);
            }
        } else if owner == Some(change.local)
            && !change.old.holders(row).contains(&owner)
            && !change.ahead.is_some_and(|ahead| ahead.has(row, change.local))
        {
            for to in backups.into_iter().flatten().filter(|to| change.survivors.live.contains(to)) {
                plan.holders.entry(to).or_default().push(record);
            }
        }
    }
    plan
}

/// Plans a transfer from the flow cache after members have left: the cached flows of rows that lost all
/// their old holders (owner and backups) go to the new holders. If an old holder survives, it sends the row instead.
///
/// `cached` is the cache's content. With `flush_on_leave`, the caller also flushes the departed members' entries (claim
/// 20, \[750\]).
pub fn plan_cache_offers(
    change: &RowTableChange<'_>,
    cached: impl IntoIterator<Item = Record>,
) -> TransferPlan {
    let mut plan = TransferPlan::default();
    for record in cached {
        let row = change.new.row_of(&record.key, record.created_at);
        if change.sender(row).is_some() {
            continue;
        }
        for to in change.receivers(row).filter(|&to| to != change.local) {
            plan.holders.entry(to).or_default().push(record);
        }
    }
    plan
}

/// The cached flows to flush when members left: those whose old owner is gone (claim 20, \[750\]).
pub fn cache_entries_of_departed(
    change: &RowTableChange<'_>,
    cached: impl IntoIterator<Item = Record>,
) -> impl Iterator<Item = FlowKey> {
    let departed = cached.into_iter().filter(|record| {
        let [owner, ..] = change.old.holders(change.old.row_of(&record.key, record.created_at));
        owner.is_some_and(|owner| !change.survivors.keeps_state(owner))
    });
    departed.map(|record| record.key)
}

#[cfg(test)]
mod tests;
