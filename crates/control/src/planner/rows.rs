//! Who holds which rows: now, before, and once a planned change is in force.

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

use super::table::{SentAhead, TableChange, TableRanking};
use super::{Destination, Fixed};
use crate::lost::Lost;
use crate::shared::SharedTables;
use crate::versions;

mod past;
mod snapshot;

use past::{Past, PastTables};
pub use snapshot::Snapshot;

/// The table of the pending view.
struct Pending {
    base: Arc<TableRanking>,
    ranking: Arc<TableRanking>,
    boots: BTreeMap<MemberId, u64>,
    /// All that it moves has been sent by us.
    sent: bool,
}

/// The active members of another side, met when a partition heals, and their table. Until both sides are one, each owns every row for
/// itself, so what one side does not know, or would rather know better, the other is asked for.
struct Met {
    members: Vec<RankedMember>,
    rows: Arc<[Row]>,
}

/// Who holds which rows, by all tables that count. It knows members, and nothing of services.
pub struct Rows {
    local: MemberId,
    /// Our data address.
    address: IpAddr,
    seed: FlowSeed,
    backups: usize,
    /// By number, from 1 on, where owners stand at the site of entry.
    sites: Arc<[String]>,
    shared: Option<Arc<SharedTables>>,
    /// By slot.
    members: Vec<PlanMember>,
    current: Arc<TableRanking>,
    /// The same as forwarders read it.
    rows: Arc<[Row]>,
    past: PastTables,
    pending: Option<Pending>,
    lost: Lost,
    met: Option<Met>,
    boots: BTreeMap<MemberId, u64>,
    view_digest: u64,
    /// Whether members of version 0.1 are in the view.
    has_first: bool,
    /// Half of the others are suspected, and that is believed: rather our site is cut off.
    is_cut_off: bool,
}

impl Rows {
    /// Nobody ranks yet.
    pub(super) fn new(fixed: &Fixed) -> Result<Self, RankingError> {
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
                is_abroad: false,
            }],
            rows: table.to_rows(|_| MemberSlot::NONE).into(),
            current: Arc::new(TableRanking::new(Arc::new(table), fixed.seed, fixed.backups)),
            past: PastTables::default(),
            pending: None,
            lost: Lost::default(),
            met: None,
            boots: BTreeMap::new(),
            view_digest: 0,
            has_first: false,
            is_cut_off: false,
        })
    }

    /// What is computed is shared with the other planners of this process that have been given `tables`.
    pub(super) fn share(&mut self, tables: Arc<SharedTables>) {
        self.shared = Some(tables);
    }

    /// The rows in force, as forwarders read them.
    pub(super) const fn in_force(&self) -> &Arc<[Row]> {
        &self.rows
    }

    /// Whether members of version 0.1 are in the view.
    pub(super) const fn has_first(&self) -> bool {
        self.has_first
    }

    /// The members by slot, and the rows whose holders are asked besides.
    pub(super) fn to_plan(&self) -> (Vec<PlanMember>, Option<Arc<[Row]>>) {
        let mut members = self.members.clone();
        let mut previous = self.past.asked_rows();
        if let Some((doubted, rows)) = self.lost.doubted(self.boots.len()) {
            for member in members.iter_mut().filter(|member| doubted.contains(&member.id)) {
                member.liveness = Liveness::Suspect;
            }
            previous = Some(rows);
        }
        // The smaller side rather lacks what the larger one has than what its own table before still moves.
        if let Some(met) = &self.met
            && (previous.is_none() || met.members.len() >= self.boots.len())
        {
            previous = Some(&met.rows);
        }
        // Suspected holders of before are asked for what nobody else knows. So a connection that began elsewhere waits for the link.
        let previous = previous.or(self.is_cut_off.then_some(&self.rows));
        (members, previous.map(Arc::clone))
    }

    /// Whom hand-offs go to, by slot.
    pub(super) fn destinations(&self) -> Vec<Destination> {
        let destination = |member: &PlanMember| Destination {
            address: member.address,
            source: Some(self.address),
            backend: None,
            is_needed: member.liveness != Liveness::Down,
        };
        self.members.iter().map(destination).collect()
    }

    /// A member's position in the plan.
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
        let mut table = RowTable::clone(&self.current.table);
        table.set_members(members)?;
        Ok(Arc::new(table))
    }

    /// Takes over a view. `Some` if who owns what changed, or if somebody lost its flow table.
    ///
    /// The old table stays as a previous one: the handover window is open until [`Self::close_window`]. `complete`: everybody has
    /// switched to the old table, and we have sent all it moved. [`Self::set_pending`] must follow.
    pub fn set_view(&mut self, view: &View, complete: bool) -> Result<Option<TableChange>, RankingError> {
        let change = self.take_view(view, complete);
        self.past.ask_who_lives(&self.members, &self.rows);
        change
    }

    fn take_view(&mut self, view: &View, complete: bool) -> Result<Option<TableChange>, RankingError> {
        for member in &mut self.members {
            member.liveness = Liveness::Down;
        }
        let own_site = view.get(self.local).map_or("", |local| &local.metadata.site);
        for member in &view.members {
            let seen = PlanMember {
                id: member.id,
                address: member.address.ip(),
                liveness: member.liveness,
                is_abroad: are_apart(own_site, &member.metadata.site),
            };
            match self.members.iter_mut().find(|known| known.id == member.id) {
                Some(known) => *known = seen,
                None => self.members.push(seen),
            }
        }
        self.has_first = view.members.iter().any(versions::is_first);
        self.is_cut_off = !view.distrusts_itself && view.doubts_half(self.local);
        self.view_digest = view.digest.0;
        self.lost.remove(|id| view.get(id).is_some_and(|member| member.known));
        self.meet(view)?;

        let first = self.boots.is_empty();
        let mut owners: Vec<(&MemberView, u32)> = view.ranked().collect();
        if owners.is_empty() && first {
            // We have come when nobody ranks: those that leave have all the flows.
            owners.extend(view.leaving().filter(|(member, _)| member.id != self.local));
        }
        let ranked: Vec<RankedMember> =
            owners.iter().map(|(member, weight)| self.ranked_member(member, *weight)).collect();
        let boots: BTreeMap<MemberId, u64> =
            owners.iter().map(|(member, _)| (member.id, member.boot)).collect();
        let old_members = self.current.table.members();
        // Where nobody ranks, the table in force stands until somebody does: those it names still have its flows.
        if ranked.is_empty() || same_members(&old_members, &ranked) && boots == self.boots {
            return Ok(None);
        }
        let live: BTreeSet<MemberId> = view.members.iter().map(|member| member.id).collect();
        // A member that came back without its flow table counts as dead in the old table from the moment it is seen, joining or active.
        let blank = view
            .members
            .iter()
            .filter(|member| self.boots.get(&member.id) != Some(&member.boot))
            .map(|member| member.id);
        let survivors = Survivors { live, blank: blank.collect(), suspects: view.suspects() };
        let gone = old_members.iter().map(|member| member.id).filter(|id| view.get(*id).is_none());
        // The last table whose holders have got all there is.
        let rows = self.past.asked_rows().filter(|_| !complete).unwrap_or(&self.rows);
        self.lost.add(gone, (Arc::clone(rows), old_members.len()));
        let departed = old_members.iter().any(|old| !ranked.iter().any(|member| member.id == old.id));

        let old = if first {
            // We have just come: what was before us is everybody else's table.
            self.without_us(&ranked)?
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
        if !old.table.members().is_empty() {
            let rows = old.to_rows(|id| self.slot_of(id));
            let was_complete = complete || first;
            let boots = if first { self.boots.clone() } else { before };
            self.past.add(Past { ranking: Arc::clone(&old), rows, was_complete, boots });
        }
        let members = &self.members;
        self.past.leave_out_reborn(view, |id| slot_of(members, id));
        // A newcomer's own idea of who was blank before it came is wrong: only it is.
        let survivors =
            if first { Survivors { blank: BTreeSet::from([self.local]), ..survivors } } else { survivors };
        let new = Arc::clone(&self.current);
        Ok(Some(TableChange { old, new, survivors, departed, was_planned, ahead }))
    }

    /// The table of the others among these.
    fn without_us(&self, ranked: &[RankedMember]) -> Result<Arc<TableRanking>, RankingError> {
        let others: Vec<RankedMember> =
            ranked.iter().copied().filter(|member| member.id != self.local).collect();
        Ok(self.rank(self.row_table(&others)?))
    }

    /// The others have gone on without us: theirs is the one before, whatever ours were. Whether it was taken note of.
    pub fn note_absence(&mut self) -> Result<bool, RankingError> {
        // Sides that were apart have tables of their own.
        let were_apart = self.lost_half() || self.met.is_some();
        if were_apart || !self.boots.contains_key(&self.local) || self.boots.len() < 2 {
            return Ok(false);
        }
        let ranking = self.without_us(&self.current.table.members())?;
        let rows = ranking.to_rows(|id| self.slot_of(id));
        self.past.add(Past { ranking, rows, was_complete: true, boots: self.boots.clone() });
        self.past.ask_who_lives(&self.members, &self.rows);
        Ok(true)
    }

    /// Takes note of another side's members.
    fn meet(&mut self, view: &View) -> Result<(), RankingError> {
        let others = view.members.iter().filter(|member| {
            member.state == MemberState::Active && !member.admitted && member.metadata.weight > 0
        });
        let members: Vec<RankedMember> =
            others.map(|member| self.ranked_member(member, member.metadata.weight)).collect();
        if members.is_empty() || !view.ranked().any(|(member, _)| member.id == self.local) {
            self.met = None;
        } else if !self.met.as_ref().is_some_and(|met| same_members(&met.members, &members)) {
            let rows = self.row_table(&members)?.to_rows(|id| self.slot_of(id)).into();
            self.met = Some(Met { members, rows });
        }
        Ok(())
    }

    /// Takes over what of the view is pending. `Some`, the change to come, if something is to be sent for it.
    ///
    /// Until a change is in force, the pending table only says who else is told of flows.
    pub fn set_pending(&mut self, view: &View) -> Result<Option<TableChange>, RankingError> {
        if view.pending.is_none() {
            self.pending = None;
            return Ok(None);
        }
        let wanted: Vec<RankedMember> =
            view.pending_ranked().map(|(member, weight)| self.ranked_member(member, weight)).collect();
        let boots: BTreeMap<MemberId, u64> =
            view.pending_ranked().map(|(member, _)| (member.id, member.boot)).collect();
        if let Some(pending) = &self.pending
            && pending.boots == boots
            && same_members(&pending.ranking.table.members(), &wanted)
        {
            return Ok(None);
        }
        let table = self.row_table(&wanted)?;
        let new = self.rank(table);
        let blank = view.members.iter().filter(|member| self.boots.get(&member.id) != Some(&member.boot));
        let change = TableChange {
            old: Arc::clone(&self.current),
            new: Arc::clone(&new),
            survivors: Survivors {
                live: view.members.iter().map(|member| member.id).collect(),
                blank: blank.map(|member| member.id).collect(),
                suspects: view.suspects(),
            },
            departed: false,
            was_planned: false,
            ahead: self.ahead(view),
        };
        self.pending = Some(Pending { base: Arc::clone(&self.current), ranking: new, boots, sent: false });
        Ok(Some(change))
    }

    /// Who would own what if we joined those who rank in this view.
    pub fn joined(&self, view: &View) -> Result<Arc<TableRanking>, RankingError> {
        let us = view.get(self.local).map(|own| (own, own.metadata.weight));
        let us = us.filter(|(_, weight)| *weight > 0);
        let members: Vec<RankedMember> =
            view.ranked().chain(us).map(|(member, weight)| self.ranked_member(member, weight)).collect();
        Ok(self.rank(self.row_table(&members)?))
    }

    /// All that the pending table moves has been sent by us, and is kept up to date.
    pub fn pending_is_sent(&mut self) {
        if let Some(pending) = &mut self.pending {
            pending.sent = true;
        }
    }

    fn ahead(&self, view: &View) -> Option<SentAhead> {
        let pending = self.pending.as_ref().filter(|pending| pending.sent)?;
        let same = view.members.iter().filter(|member| pending.boots.get(&member.id) == Some(&member.boot));
        Some(SentAhead {
            base: Arc::clone(&pending.base),
            ranking: Arc::clone(&pending.ranking),
            members: same.map(|member| member.id).collect(),
        })
    }

    /// Ends the handover window.
    pub fn close_window(&mut self) {
        self.past = PastTables::default();
        self.lost.close_window(self.boots.len());
    }

    /// Whether half of the members or more are lost, and not met again.
    pub fn lost_half(&self) -> bool {
        self.lost.is_half(self.boots.len())
    }

    /// Whether those that are lost may live after all: then they are asked for flows that nobody here knows. Says whether the plan has
    /// changed.
    pub fn doubt_lost(&mut self, doubted: bool) -> bool {
        self.lost.doubt(doubted) && self.lost_half()
    }

    /// The tables before, oldest first, while the handover window is open.
    pub fn previous(&self) -> impl Iterator<Item = Arc<TableRanking>> {
        self.past.rankings().map(Arc::clone)
    }

    /// Whether the table in force gives `member` the flow.
    pub fn gives_now(&self, member: MemberId, key: &FlowKey, created_at: u64) -> bool {
        self.current.gives(member, self.current.row_of(key, created_at))
    }

    /// Whether the table in force gives `member` the flow, or one before it that still counts.
    pub fn gives(&self, member: MemberId, key: &FlowKey, created_at: u64) -> bool {
        // All tables have the same rows.
        let row = self.current.row_of(key, created_at);
        self.current.gives(member, row) || self.past.rankings().any(|table| table.gives(member, row))
    }

    /// Whether the table in force gives `member` the flow, or that of the pending view.
    pub fn gives_from_now_on(&self, member: MemberId, key: &FlowKey, created_at: u64) -> bool {
        let row = self.current.row_of(key, created_at);
        let pending = self.pending.as_ref().map(|pending| &pending.ranking);
        [&self.current].into_iter().chain(pending).any(|table| table.gives(member, row))
    }

    /// Whether any table that counts gives `member` the flow: as [`Self::gives`], or that of the pending view.
    pub fn gives_or_will(&self, member: MemberId, key: &FlowKey, created_at: u64) -> bool {
        self.gives(member, key, created_at) || self.gives_from_now_on(member, key, created_at)
    }

    /// The table of the pending view, while a change is planned.
    pub fn pending(&self) -> Option<Arc<TableRanking>> {
        self.pending.as_ref().map(|pending| Arc::clone(&pending.ranking))
    }

    /// The table whose holders are asked for flows that the present ones do not know, while the handover window is open.
    pub fn asked(&self) -> Option<Arc<TableRanking>> {
        self.past.asked().map(Arc::clone)
    }

    /// The table in force.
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
pub fn are_apart(site: &str, other: &str) -> bool {
    !site.is_empty() && !other.is_empty() && site != other
}

/// The number of a site among these, from 1 on; 0 if it is none of them.
pub(super) fn site_number(sites: &[String], site: &str) -> u8 {
    sites.iter().position(|known| known == site).map_or(0, |place| place as u8 + 1)
}

/// What stands for a site where only equality counts: every member must find the same.
fn site_digest(site: &str) -> u32 {
    let mut hasher = SipHasher24::new();
    hasher.write(site.as_bytes());
    hasher.finish() as u32
}
