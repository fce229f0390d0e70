//! Tracks which members hold each row, also while the membership changes.
//!
//! The *current* table applies now. The *pending* one is that of a planned change, whose records are sent ahead. The
//! *previous* ones name the members that may still have records during a handover.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::Hasher as _;
use std::net::IpAddr;
use std::sync::Arc;

use phalanx_flow::member::Liveness;
use phalanx_flow::row_table::{RankedMember, RankingError, RowTable};
use phalanx_flow::{FlowKey, FlowSeed, MemberId, MemberSlot, Row};
use phalanx_forwarder::PlanMember;
use phalanx_membership::{MemberState, MemberView, View};
use phalanx_replication::{Ranking as _, Survivors};
use siphasher::sip::SipHasher24;

use super::replicator_adapter::{SentAhead, TableChange, TableRanking};
use super::{Destination, PlannerSettings};
use crate::partition_guard::LostMembers;
use crate::row_table_cache::SharedTables;

mod previous_tables;
mod snapshot;

use previous_tables::{Past, PastTables};
pub use snapshot::Snapshot;

/// The row table of the pending membership view.
struct Pending {
    base: Arc<TableRanking>,
    ranking: Arc<TableRanking>,
    boots: BTreeMap<MemberId, u64>,
    /// We have finished all our transfers for it.
    sent: bool,
}

/// The active members on the other side of a healing partition, and their row table. Until the sides merge, each owns
/// every row, so each asks the other about flows that it does not know or is unsure of.
struct OtherSide {
    members: Vec<RankedMember>,
    rows: Arc<[Row]>,
}

/// The owner and backups of each row, in all row tables that apply. It knows members but not services.
pub struct Rows {
    local: MemberId,
    /// Our data address.
    address: IpAddr,
    seed: FlowSeed,
    backups: usize,
    /// The sites, numbered from 1, if owners are placed at the entry site.
    sites: Arc<[String]>,
    shared: Option<Arc<SharedTables>>,
    /// The members of the forwarding plan, indexed by member slot.
    members: Vec<PlanMember>,
    current: Arc<TableRanking>,
    /// The current row table in the forwarder's format.
    rows: Arc<[Row]>,
    past: PastTables,
    pending: Option<Pending>,
    lost: LostMembers,
    other_side: Option<OtherSide>,
    boots: BTreeMap<MemberId, u64>,
    /// Half of the other members are treated as suspected, which suggests that our site is partitioned.
    half_are_unresponsive: bool,
}

impl Rows {
    /// Creates an empty row table, in which no member is ranked.
    pub(super) fn new(fixed: &PlannerSettings) -> Result<Self, RankingError> {
        let table = RowTable::new(fixed.scoring, fixed.rows, fixed.site_rule, &[])?;
        Ok(Self {
            local: fixed.local,
            address: fixed.address,
            seed: fixed.seed,
            backups: fixed.backups,
            sites: Arc::clone(&fixed.sites),
            shared: None,
            members: vec![PlanMember {
                id: fixed.local,
                address: fixed.address,
                liveness: Liveness::Alive,
                is_remote: false,
            }],
            rows: table.to_rows(|_| MemberSlot::NONE).into(),
            current: Arc::new(TableRanking::new(Arc::new(table), fixed.seed, fixed.backups)),
            past: PastTables::default(),
            pending: None,
            lost: LostMembers::default(),
            other_side: None,
            boots: BTreeMap::new(),
            half_are_unresponsive: false,
        })
    }

    /// Shares computed row tables with the other planners in this process that use `tables`.
    pub(super) fn share(&mut self, tables: Arc<SharedTables>) {
        self.shared = Some(tables);
    }

    /// The current rows in the forwarder's format.
    pub(super) const fn current_rows(&self) -> &Arc<[Row]> {
        &self.rows
    }

    /// The members in the order of their slots, and the rows of the previous owners and backups.
    pub(super) fn to_plan(&self) -> (Vec<PlanMember>, Option<Arc<[Row]>>) {
        let mut members = self.members.clone();
        let mut previous = self.past.asked_rows();
        // The partition guard: the lost members may be alive, so they are asked by the last table that included them.
        if let Some((suspected, rows)) = self.lost.suspected(self.boots.len()) {
            for member in members.iter_mut().filter(|member| suspected.contains(&member.id)) {
                member.liveness = Liveness::Suspect;
            }
            previous = Some(rows);
        }
        // On the smaller side of a partition, the other side is more likely to have an unknown flow than a previous
        // owner or backup is.
        if let Some(other_side) = &self.other_side
            && (previous.is_none() || other_side.members.len() >= self.boots.len())
        {
            previous = Some(&other_side.rows);
        }
        // While half of the peers are unresponsive, the current rows serve as previous ones too. Unknown flows go to
        // suspected previous holders, so a connection that began elsewhere waits for the link to return.
        let previous = previous.or(self.half_are_unresponsive.then_some(&self.rows));
        (members, previous.map(Arc::clone))
    }

    /// Whether the other side of a partition may have records.
    pub(super) fn may_be_partitioned(&self) -> bool {
        self.lost.suspected(self.boots.len()).is_some()
            || self.other_side.is_some()
            || self.half_are_unresponsive
    }

    /// The destinations of hand-offs, by member slot.
    pub(super) fn destinations(&self) -> Vec<Destination> {
        let destination = |member: &PlanMember| Destination {
            address: member.address,
            source: Some(self.address),
            backend: None,
            is_needed: member.liveness != Liveness::Down,
        };
        self.members.iter().map(destination).collect()
    }

    /// A member's position in the forwarding plan's member list.
    pub fn slot_of(&self, id: MemberId) -> MemberSlot {
        slot_of(&self.members, id)
    }

    fn ranked_member(&self, member: &MemberView, weight: u32) -> RankedMember {
        let name = &member.metadata.site;
        let site =
            if self.sites.is_empty() { site_digest(name) } else { site_number(&self.sites, name).into() };
        RankedMember { id: member.id, weight, site }
    }

    fn rank(&self, table: Arc<RowTable>) -> Arc<TableRanking> {
        Arc::new(TableRanking::new(table, self.seed, self.backups))
    }

    /// The row table of these members.
    fn row_table(&self, members: &[RankedMember]) -> Result<Arc<RowTable>, RankingError> {
        if let Some(shared) = &self.shared {
            return shared.rows(&self.current.table, members);
        }
        // A table is derived from the known one that differs by the fewest members. While members join together, that
        // is the last pending table.
        let distance = |table: &RowTable| {
            let known = table.members();
            known.len() + members.len() - 2 * known.iter().filter(|member| members.contains(member)).count()
        };
        let nearest = match &self.pending {
            Some(Pending { ranking, .. }) if distance(&ranking.table) < distance(&self.current.table) => {
                &ranking.table
            }
            _ => &self.current.table,
        };
        if distance(nearest) == 0 {
            return Ok(Arc::clone(nearest));
        }
        let mut table = RowTable::clone(nearest);
        table.set_members(members)?;
        Ok(Arc::new(table))
    }

    /// Applies a membership view. Returns a change if row ownership changed or a member lost its flow table.
    ///
    /// The old row table stays as a previous table until [`Self::end_handover`] ends the handover. `complete` means
    /// that all members have switched to the old table and that our transfers for it are done. [`Self::set_pending`]
    /// must follow.
    pub fn set_view(&mut self, view: &View, complete: bool) -> Result<Option<TableChange>, RankingError> {
        let change = self.take_view(view, complete);
        self.past.update_asked_rows(&self.members, &self.rows);
        change
    }

    /// Does the work of [`Self::set_view`]: updates the member list, and switches to a new row table if the owners or
    /// their boots have changed.
    fn take_view(&mut self, view: &View, complete: bool) -> Result<Option<TableChange>, RankingError> {
        // A departed member keeps its slot, because rows refer to members by slot. It only counts as down.
        for member in &mut self.members {
            member.liveness = Liveness::Down;
        }
        let own_site = view.get(self.local).map_or("", |local| &local.metadata.site);
        for member in &view.members {
            let seen = PlanMember {
                id: member.id,
                address: member.address.ip(),
                liveness: member.liveness,
                is_remote: are_different_sites(own_site, &member.metadata.site),
            };
            match self.members.iter_mut().find(|known| known.id == member.id) {
                Some(known) => *known = seen,
                None => self.members.push(seen),
            }
        }
        self.half_are_unresponsive = !view.assumes_isolated && view.half_are_unresponsive(self.local);
        self.lost.remove(|id| view.get(id).is_some_and(|member| member.known));
        self.track_other_side(view)?;

        // This process has had no row table with owners yet.
        let first = self.boots.is_empty();
        let mut owners: Vec<(&MemberView, u32)> = view.ranked().collect();
        if owners.is_empty() && first {
            // We joined while no member is ranked, so the leaving members have all the flows.
            owners.extend(view.leaving().filter(|(member, _)| member.id != self.local));
        }
        let ranked: Vec<RankedMember> =
            owners.iter().map(|(member, weight)| self.ranked_member(member, *weight)).collect();
        let boots: BTreeMap<MemberId, u64> =
            owners.iter().map(|(member, _)| (member.id, member.boot)).collect();
        let old_members = self.current.table.members();
        // If no member is ranked, keep the current row table, because its holders still have the flows.
        if ranked.is_empty() || same_members(&old_members, &ranked) && boots == self.boots {
            // A member that restarts with weight 0 changes no table, but must be removed from the previous ones. It
            // would be asked about flows that it has lost, and once it is suspected those packets would be dropped.
            if view.members.iter().any(|member| member.is_in_force() && !boots.contains_key(&member.id)) {
                let members = &self.members;
                self.past.remove_restarted(view, |id| slot_of(members, id));
            }
            return Ok(None);
        }
        let live: BTreeSet<MemberId> = view.members.iter().map(|member| member.id).collect();
        // A member that restarted without its flow table counts as down in the old row table as soon as it is seen,
        // whether joining or active.
        let without_flows = view
            .members
            .iter()
            .filter(|member| self.boots.get(&member.id) != Some(&member.boot))
            .map(|member| member.id);
        let survivors = Survivors { live, without_flows: without_flows.collect(), suspects: view.suspects() };
        let gone = old_members.iter().map(|member| member.id).filter(|id| view.get(*id).is_none());
        // The partition guard needs the last row table whose holders received all their records.
        let rows = self.past.asked_rows().filter(|_| !complete).unwrap_or(&self.rows);
        self.lost.add(gone, (Arc::clone(rows), old_members.len()));
        let departed = old_members.iter().any(|old| !ranked.iter().any(|member| member.id == old.id));

        let old = if first {
            // We have just joined, so the previous row table is that of the other members.
            self.without_local_member(&ranked)?
        } else {
            Arc::clone(&self.current)
        };
        let table = self.row_table(&ranked)?;
        let was_planned = self.pending.as_ref().is_some_and(|pending| {
            pending.boots == boots && same_members(&pending.ranking.table.members(), &ranked)
        });
        let ahead = self.ahead(view);
        let before = std::mem::replace(&mut self.boots, boots);
        self.current = self.rank(table);
        self.rows = self.current.to_rows(|id| self.slot_of(id));
        // The old table stays for the handover, so that its holders are asked about unknown flows.
        if !old.table.members().is_empty() {
            let rows = old.to_rows(|id| self.slot_of(id));
            let was_complete = complete || first;
            let boots = if first { self.boots.clone() } else { before };
            self.past.add(Past { ranking: Arc::clone(&old), rows, was_complete, boots });
        }
        let members = &self.members;
        self.past.remove_restarted(view, |id| slot_of(members, id));
        // A newcomer has no earlier boot numbers to compare with. Only its own flow table is empty.
        let survivors = if first {
            Survivors { without_flows: BTreeSet::from([self.local]), ..survivors }
        } else {
            survivors
        };
        let new = Arc::clone(&self.current);
        Ok(Some(TableChange { old, new, survivors, departed, was_planned, ahead }))
    }

    /// The row table of `ranked` without the local member.
    fn without_local_member(&self, ranked: &[RankedMember]) -> Result<Arc<TableRanking>, RankingError> {
        let others: Vec<RankedMember> =
            ranked.iter().copied().filter(|member| member.id != self.local).collect();
        Ok(self.rank(self.row_table(&others)?))
    }

    /// Makes the row table without us the previous one, because the other members continued without us. Returns whether
    /// it did.
    pub fn note_absence(&mut self) -> Result<bool, RankingError> {
        // The sides of a partition have their own row tables.
        let were_apart = self.lost_half() || self.other_side.is_some();
        if were_apart || !self.boots.contains_key(&self.local) || self.boots.len() < 2 {
            return Ok(false);
        }
        let ranking = self.without_local_member(&self.current.table.members())?;
        let rows = ranking.to_rows(|id| self.slot_of(id));
        self.past.add(Past { ranking, rows, was_complete: true, boots: self.boots.clone() });
        self.past.update_asked_rows(&self.members, &self.rows);
        Ok(true)
    }

    /// Tracks the members on the other side of a healing partition.
    fn track_other_side(&mut self, view: &View) -> Result<(), RankingError> {
        let others = view.members.iter().filter(|member| {
            member.state == MemberState::Active && !member.admitted && member.metadata.weight > 0
        });
        let members: Vec<RankedMember> =
            others.map(|member| self.ranked_member(member, member.metadata.weight)).collect();
        if members.is_empty() || !view.ranked().any(|(member, _)| member.id == self.local) {
            self.other_side = None;
        } else if !self
            .other_side
            .as_ref()
            .is_some_and(|other_side| same_members(&other_side.members, &members))
        {
            let rows = self.row_table(&members)?.to_rows(|id| self.slot_of(id)).into();
            self.other_side = Some(OtherSide { members, rows });
        }
        Ok(())
    }

    /// Applies the pending part of a membership view. Returns the planned change if it needs new transfers.
    ///
    /// Until the switch, the pending row table only adds recipients for replication.
    pub fn set_pending(&mut self, view: &View) -> Result<Option<TableChange>, RankingError> {
        if view.pending.is_none() {
            self.pending = None;
            return Ok(None);
        }
        let wanted: Vec<RankedMember> =
            view.pending_ranked().map(|(member, weight)| self.ranked_member(member, weight)).collect();
        let boots: BTreeMap<MemberId, u64> =
            view.pending_ranked().map(|(member, _)| (member.id, member.boot)).collect();
        // The transfers for this pending table have begun already.
        if let Some(pending) = &self.pending
            && pending.boots == boots
            && same_members(&pending.ranking.table.members(), &wanted)
        {
            return Ok(None);
        }
        let table = self.row_table(&wanted)?;
        let new = self.rank(table);
        let without_flows =
            view.members.iter().filter(|member| self.boots.get(&member.id) != Some(&member.boot));
        let change = TableChange {
            old: Arc::clone(&self.current),
            new: Arc::clone(&new),
            survivors: Survivors {
                live: view.members.iter().map(|member| member.id).collect(),
                without_flows: without_flows.map(|member| member.id).collect(),
                suspects: view.suspects(),
            },
            departed: false,
            was_planned: false,
            ahead: self.ahead(view),
        };
        self.pending = Some(Pending { base: Arc::clone(&self.current), ranking: new, boots, sent: false });
        Ok(Some(change))
    }

    /// The row table that would result if we joined the ranked members of `view`.
    pub fn joined(&self, view: &View) -> Result<Arc<TableRanking>, RankingError> {
        let us = view.get(self.local).map(|own| (own, own.metadata.weight));
        let us = us.filter(|(_, weight)| *weight > 0);
        let members: Vec<RankedMember> =
            view.ranked().chain(us).map(|(member, weight)| self.ranked_member(member, weight)).collect();
        Ok(self.rank(self.row_table(&members)?))
    }

    /// Notes that our transfers for the pending row table are done. Replication keeps the records up to date.
    pub fn pending_is_sent(&mut self) {
        if let Some(pending) = &mut self.pending {
            pending.sent = true;
        }
    }

    /// Describes the transfer that this member has completed for the pending table, so that a later change need not
    /// repeat it.
    fn ahead(&self, view: &View) -> Option<SentAhead> {
        let pending = self.pending.as_ref().filter(|pending| pending.sent)?;
        let same = view.members.iter().filter(|member| pending.boots.get(&member.id) == Some(&member.boot));
        Some(SentAhead {
            base: Arc::clone(&pending.base),
            ranking: Arc::clone(&pending.ranking),
            members: same.map(|member| member.id).collect(),
        })
    }

    /// Ends the handover.
    pub fn end_handover(&mut self) {
        self.past = PastTables::default();
        self.lost.end_handover(self.boots.len());
    }

    /// Whether at least half of the members are lost and have not returned.
    pub fn lost_half(&self) -> bool {
        self.lost.is_half(self.boots.len())
    }

    /// Whether a single owner is left after the loss of the others. A graceful leave is not a loss.
    pub fn has_sole_survivor(&self) -> bool {
        self.lost_half() && self.current.table.members().len() == 1
    }

    /// Sets whether lost members are treated as suspected, so that unknown flows are handed off to them. Returns
    /// whether the forwarding plan changed.
    pub fn suspect_lost(&mut self, suspected: bool) -> bool {
        self.lost.set_suspected(suspected) && self.lost_half()
    }

    /// The previous row tables during a handover, oldest first.
    pub fn previous(&self) -> impl Iterator<Item = Arc<TableRanking>> {
        self.past.rankings().map(Arc::clone)
    }

    /// Whether `member` is the flow's owner or backup in the current row table.
    pub fn is_current_holder(&self, member: MemberId, key: &FlowKey, created_at: u64) -> bool {
        self.current.is_holder(member, self.current.row_of(key, created_at))
    }

    /// Whether `member` is the flow's owner or backup in the current or a previous row table.
    pub fn is_holder(&self, member: MemberId, key: &FlowKey, created_at: u64) -> bool {
        // A flow has the same row number in all row tables.
        let row = self.current.row_of(key, created_at);
        self.current.is_holder(member, row) || self.past.rankings().any(|table| table.is_holder(member, row))
    }

    /// Whether `member` is the flow's owner or backup in the current or the pending row table.
    pub fn is_current_or_pending_holder(&self, member: MemberId, key: &FlowKey, created_at: u64) -> bool {
        let row = self.current.row_of(key, created_at);
        let pending = self.pending.as_ref().map(|pending| &pending.ranking);
        [&self.current].into_iter().chain(pending).any(|table| table.is_holder(member, row))
    }

    /// Whether `member` is the flow's owner or backup in the current, pending or a previous row table.
    pub fn is_holder_in_any_table(&self, member: MemberId, key: &FlowKey, created_at: u64) -> bool {
        self.is_holder(member, key, created_at) || self.is_current_or_pending_holder(member, key, created_at)
    }

    /// The row table of the pending membership view, while a change is planned.
    pub fn pending(&self) -> Option<Arc<TableRanking>> {
        self.pending.as_ref().map(|pending| Arc::clone(&pending.ranking))
    }

    /// The previous row table whose holders (owner and backups) are asked about unknown flows during a handover.
    pub fn asked(&self) -> Option<Arc<TableRanking>> {
        self.past.asked().map(Arc::clone)
    }

    /// The current row table.
    pub fn current(&self) -> Arc<TableRanking> {
        Arc::clone(&self.current)
    }
}

fn slot_of(members: &[PlanMember], id: MemberId) -> MemberSlot {
    members.iter().position(|member| member.id == id).map_or(MemberSlot::NONE, |at| MemberSlot(at as u16))
}

fn same_members(old: &[RankedMember], new: &[RankedMember]) -> bool {
    old.len() == new.len() && old.iter().all(|member| new.contains(member))
}

/// Whether two sites are known and not the same.
pub fn are_different_sites(site: &str, other: &str) -> bool {
    !site.is_empty() && !other.is_empty() && site != other
}

/// The number of `site` in `sites`, starting at 1, or 0 if it is not listed.
pub(super) fn site_number(sites: &[String], site: &str) -> u8 {
    sites.iter().position(|known| known == site).map_or(0, |place| place as u8 + 1)
}

/// A hash of a site's name, for uses that only compare sites. It must be equal on all members.
fn site_digest(site: &str) -> u32 {
    let mut hasher = SipHasher24::new();
    hasher.write(site.as_bytes());
    hasher.finish() as u32
}
