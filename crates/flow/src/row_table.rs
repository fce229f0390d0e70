//! The row table, which assigns an owner and a backup to every row.
//!
//! Invariant: removing the best member of a ranking makes the second best the best. The backup is therefore the next
//! owner, and already has the records.
//!
//! With [`SiteRule::Other`] the backup is the best member of another site, which may not be the second best overall. If
//! it is not, the next owner is the row's third member, and asks the backup for the records that it lacks.

use alloc::vec::Vec;
use core::fmt;

use crate::entry::SITES;
use crate::hash::RowFunction;
use crate::member::{MemberId, MemberSlot};
use crate::rendezvous_ranking::{Candidate, Ranking};
use crate::row::{RANKS, Row};
use crate::score::{Score, Scorer, Scoring};

/// The influence of sites on the choice of a row's holders (owner and backups).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum SiteRule {
    /// Sites do not change the ranking.
    #[default]
    Any,
    /// The backup is the best member outside the owner's site, if there is one.
    Other,
    /// The owner is the best member of the site where the flow entered, and the backup is the best member outside that
    /// site. The low bits of a row number name its site: see [`RowFunction::row_of`].
    ///
    /// The best member overall, the global owner, is the owner or the backup in the rows of every site. It therefore
    /// knows a flow whose packets enter at another site.
    Entry,
}

/// A member's inputs to the ranking.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct RankedMember {
    /// The member's id.
    pub id: MemberId,
    /// The member's share of the rows, relative to the other members. 0 makes it a director, which never
    /// owns a row.
    pub weight: u32,
    /// The member's site. Sites are only compared for equality, except that [`SiteRule::Entry`] requires numbers from 1
    /// to 15.
    pub site: u32,
}

/// The reason why a row table could not be built or changed. The table is unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RankingError {
    /// The scoring does not support this number of rows, which is a configuration error.
    Rows(usize),
    /// Two members have this id. The code that builds the membership view must reject one of them.
    Duplicate(MemberId),
    /// No member has this id.
    Unknown(MemberId),
}

impl fmt::Display for RankingError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Rows(rows) => write!(
                f,
                "invalid row count {rows}: rendezvous needs a power of two up to 65,536, and crc8 needs exactly 256"
            ),
            Self::Duplicate(id) => write!(f, "two members have the id {id}"),
            Self::Unknown(id) => write!(f, "no member has the id {id}"),
        }
    }
}

impl core::error::Error for RankingError {}

/// The ranking of the members in every row. Members with the same view have the same row table, whatever
/// the order of the changes.
///
/// `add`, `remove` and `reweight` cost a few hashes per row, independent of the number of members. That takes
/// milliseconds with 1,000 members, so call them on a thread that may block.
#[derive(Clone, Debug)]
pub struct RowTable {
    scoring: Scoring,
    function: RowFunction,
    site_rule: SiteRule,
    ranking: Ranking<MemberId, RANKS>,
}

impl RowTable {
    /// Ranks `members` in `rows` rows (1 to 65,536: a power of two for rendezvous, 256 for `crc8`).
    pub fn new(
        scoring: Scoring,
        rows: usize,
        site_rule: SiteRule,
        members: &[RankedMember],
    ) -> Result<Self, RankingError> {
        let function = match (scoring.row_function(rows).ok_or(RankingError::Rows(rows))?, site_rule) {
            (RowFunction::Rendezvous { mask, .. }, SiteRule::Entry) => {
                RowFunction::Rendezvous { mask, sites: SITES & mask }
            }
            (function, _) => function,
        };
        let mut ids: Vec<MemberId> = members.iter().map(|member| member.id).collect();
        ids.sort_unstable();
        if let Some([id, _]) = ids.array_windows::<2>().find(|[a, b]| a == b) {
            return Err(RankingError::Duplicate(*id));
        }
        let scorer = Scorer::of(scoring);
        let candidates = members.iter().map(|member| (member.id, candidate(scorer, member)));
        let home_mask = match function {
            RowFunction::Rendezvous { sites, .. } => sites,
            RowFunction::Crc8 => 0,
        };
        let ranking = Ranking::new(scorer, rows, site_rule != SiteRule::Any, home_mask, candidates);
        Ok(Self { scoring, function, site_rule, ranking })
    }

    /// Adds a member. Fails if its id is taken.
    pub fn add(&mut self, member: RankedMember) -> Result<(), RankingError> {
        if self.ranking.get(member.id).is_some() {
            return Err(RankingError::Duplicate(member.id));
        }
        self.ranking.add(member.id, candidate(Scorer::of(self.scoring), &member));
        Ok(())
    }

    /// Removes a member. Fails if no member has this id.
    pub fn remove(&mut self, id: MemberId) -> Result<(), RankingError> {
        if self.ranking.remove(id) { Ok(()) } else { Err(RankingError::Unknown(id)) }
    }

    /// Changes a member's weight. Fails if no member has this id.
    pub fn reweight(&mut self, id: MemberId, weight: u32) -> Result<(), RankingError> {
        if self.ranking.reweight(id, weight) { Ok(()) } else { Err(RankingError::Unknown(id)) }
    }

    /// Replaces the member list, by incremental changes or by a rebuild if that is cheaper.
    pub fn set_members(&mut self, members: &[RankedMember]) -> Result<(), RankingError> {
        let mut wanted = members.to_vec();
        wanted.sort_unstable_by_key(|member| member.id);
        if let Some([a, _]) = wanted.array_windows::<2>().find(|[a, b]| a.id == b.id) {
            return Err(RankingError::Duplicate(a.id));
        }
        let present = self.members();
        let find = |list: &[RankedMember], id: MemberId| -> Option<RankedMember> {
            list.binary_search_by_key(&id, |member| member.id).ok().and_then(|at| list.get(at).copied())
        };
        // A member that changed its site is removed and added again.
        let same = |a: &RankedMember, b: RankedMember| a.site == b.site;
        let gone: Vec<MemberId> = present
            .iter()
            .filter(|member| !find(&wanted, member.id).is_some_and(|new| same(member, new)))
            .map(|member| member.id)
            .collect();
        let (kept, new): (Vec<RankedMember>, Vec<RankedMember>) =
            wanted.iter().partition(|member| find(&present, member.id).is_some_and(|old| same(member, old)));
        let reweighted: Vec<RankedMember> =
            kept.into_iter().filter(|member| find(&present, member.id) != Some(*member)).collect();
        // Per row, a change costs about `RANKS` + 1 hashes, and a rebuild one hash for each member.
        let changes = gone.len().saturating_add(new.len()).saturating_add(reweighted.len());
        if changes.saturating_mul(RANKS) > wanted.len() {
            *self = Self::new(self.scoring, self.row_count(), self.site_rule, &wanted)?;
            return Ok(());
        }
        gone.into_iter().try_for_each(|id| self.remove(id))?;
        reweighted.into_iter().try_for_each(|member| self.reweight(member.id, member.weight))?;
        new.into_iter().try_for_each(|member| self.add(member))
    }

    /// The number of rows, 1 to 65,536.
    pub fn row_count(&self) -> usize {
        self.ranking.row_count()
    }

    /// The scoring that ranks the members.
    pub const fn scoring(&self) -> Scoring {
        self.scoring
    }

    /// The rule for the sites of owner and backup.
    pub const fn site_rule(&self) -> SiteRule {
        self.site_rule
    }

    /// The function that maps a flow to its row.
    pub const fn row_function(&self) -> RowFunction {
        self.function
    }

    /// All members, including those of weight 0, sorted by id.
    pub fn members(&self) -> Vec<RankedMember> {
        let mut members: Vec<RankedMember> = self
            .ranking
            .candidates()
            .map(|(id, candidate)| RankedMember { id, weight: candidate.weight, site: candidate.site })
            .collect();
        members.sort_unstable_by_key(|member| member.id);
        members
    }

    /// A row's owner, backup and third member. Ranks are `None` if there are too few members or the row
    /// does not exist.
    pub fn ranking(&self, row: u32) -> [Option<MemberId>; RANKS] {
        self.ranking.best(row as usize)
    }

    /// Every member that can own the row, best first and with its score, for display to operators. With
    /// [`SiteRule::Other`] the backup comes second whatever its score.
    pub fn full_ranking(&self, row: u32) -> Vec<(MemberId, Score)> {
        let mut ranked: Vec<(MemberId, Score)> = self
            .ranking
            .candidates()
            .filter_map(|(id, candidate)| {
                Some((id, self.scoring.score(row & !self.ranking.home_mask(), id, candidate.weight)?))
            })
            .collect();
        let is_home =
            |id: MemberId| self.ranking.get(id).is_some_and(|member| self.ranking.is_home(row, &member));
        ranked.sort_by(|(a_id, a), (b_id, b)| {
            let by_score = b.partial_cmp(a).unwrap_or(core::cmp::Ordering::Equal);
            is_home(*b_id).cmp(&is_home(*a_id)).then(by_score).then(b_id.cmp(a_id))
        });
        if self.site_rule != SiteRule::Any
            && let [_, backup, _] = self.ranking(row)
            && let Some(at) = ranked.iter().position(|(id, _)| Some(*id) == backup)
            && let Some(rest) = ranked.get_mut(1..=at)
        {
            rest.rotate_right(1);
        }
        ranked
    }

    /// The rows whose owner, backup or third member differ between the two row tables. If their row
    /// functions differ, that is all rows.
    pub fn changed_rows<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = u32> + 'a {
        let alike = self.function == other.function;
        let rows = self.function.row_count().max(other.function.row_count());
        (0..rows).filter(move |row| !alike || self.ranking(*row) != other.ranking(*row))
    }

    /// The rows as a forwarder reads them. `slot_of` returns a member's index in the forwarding plan,
    /// and is called once per member.
    pub fn to_rows(&self, slot_of: impl Fn(MemberId) -> MemberSlot) -> Vec<Row> {
        let slots = self.ranking.map_positions(slot_of, || MemberSlot::NONE);
        let home_mask = self.ranking.home_mask();
        let site = |id| self.ranking.get(id).map_or(0, |member| member.site);
        let ids = self.ranking.map_positions(|id| id, || MemberId(0));
        let sites = if home_mask == 0 { Vec::new() } else { self.ranking.map_positions(site, || 0) };
        (0..self.row_count())
            .map(|row| {
                let positions = self.ranking.positions(row);
                let ranks = positions
                    .map(|position| slots.get(position as usize).copied().unwrap_or(MemberSlot::NONE));
                let [owner, _, third] = positions.map(|position| sites.get(position as usize).copied());
                let is_home = |site: Option<u32>| site == Some(row as u32 & home_mask) && site != Some(0);
                let row = Row {
                    ranks,
                    flags: if is_home(owner) && is_home(third) { Row::SITE_STANDBY } else { 0 },
                };
                row.with_names(
                    positions.map(|position| ids.get(position as usize).copied().unwrap_or(MemberId(0))),
                )
            })
            .collect()
    }
}

fn candidate(scorer: Scorer, member: &RankedMember) -> Candidate {
    Candidate { name: scorer.member_name(member.id), weight: member.weight, site: member.site }
}

#[cfg(test)]
mod tests;
