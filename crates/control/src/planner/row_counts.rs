//! Counts each member's rows (hash buckets of flows), for the admin API.

use std::collections::HashMap;

use phalanx_flow::MemberId;

use super::TableRanking;

/// The number of rows (hash buckets of flows) in which a member is the owner or a backup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RowCounts {
    /// The rows that the member owns.
    pub owned: u32,
    /// The rows in which it is a backup.
    pub backed_up: u32,
    /// The rows that it owns and that have no backup at another site.
    pub single_site: u32,
}

impl RowCounts {
    /// Estimates how many flows would be lost with the member's site. The member holds `flows`, of which `unprotected`
    /// are not replicated yet.
    ///
    /// Flows are spread evenly over a member's rows, so the share of single-site rows gives the share of single-site
    /// flows.
    pub fn lost_with_site(&self, flows: u64, unprotected: u64) -> u64 {
        let [owned, backed_up, single_site] = [self.owned, self.backed_up, self.single_site].map(u64::from);
        flows * single_site / (owned + backed_up).max(1) + unprotected * (owned - single_site) / owned.max(1)
    }
}

impl TableRanking {
    /// Counts the rows of each member. `site_of` is called once per member, and the walk over the rows only indexes
    /// arrays, because every request for the members or the metrics needs it.
    pub fn row_counts<S: PartialEq>(&self, site_of: impl Fn(MemberId) -> S) -> HashMap<MemberId, RowCounts> {
        let sites: Vec<S> = self.ids.iter().copied().map(site_of).collect();
        let number = |site| sites.iter().position(|other| other == site).unwrap_or_default();
        let counts = self.count_rows(&sites.iter().map(number).collect::<Vec<_>>());
        self.ids.iter().copied().zip(counts).collect()
    }

    /// Counts the rows of each member. `sites` has a number for each member's site. It and the result are in the order
    /// of the table's members.
    fn count_rows(&self, sites: &[usize]) -> Vec<RowCounts> {
        let mut counts = vec![RowCounts::default(); sites.len()];
        for row in self.used_rows() {
            let [owner, backups @ ..] = self.holders[row as usize].map(usize::from);
            // A position without a member has an index beyond the members.
            let Some(site) = sites.get(owner) else { continue };
            let mut is_single_site = true;
            for backup in backups.into_iter().filter(|backup| *backup < sites.len()) {
                counts[backup].backed_up += 1;
                is_single_site &= sites[backup] == *site;
            }
            counts[owner].owned += 1;
            counts[owner].single_site += u32::from(is_single_site);
        }
        counts
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use phalanx_flow::{FlowSeed, RankedMember, RowTable, Scoring, SiteRule};
    use phalanx_replication::Ranking as _;

    use super::*;

    #[test]
    fn counts_agree_with_the_holders_of_every_row() {
        for (members, backups) in [(1, 1), (4, 1), (5, 2)] {
            let listed: Vec<_> =
                (1..=members).map(|id| RankedMember { id: MemberId(id), weight: id, site: 0 }).collect();
            let table = RowTable::new(Scoring::Rendezvous { key: [1, 2] }, 256, SiteRule::Any, &listed);
            let table = TableRanking::new(Arc::new(table.expect("a table")), FlowSeed([1, 2]), backups);
            let mut expected = HashMap::<MemberId, RowCounts>::new();
            for [owner, backups @ ..] in (0..256).map(|row| table.holders(row)) {
                let owner = owner.expect("an owner");
                let backups = backups.into_iter().flatten();
                let counts = expected.entry(owner).or_default();
                counts.owned += 1;
                counts.single_site += u32::from(backups.clone().all(|backup| backup.0 % 2 == owner.0 % 2));
                backups.for_each(|backup| expected.entry(backup).or_default().backed_up += 1);
            }
            assert_eq!(table.row_counts(|member| member.0 % 2), expected);
        }
    }

    #[test]
    fn site_loss_breaks_flows_without_a_remote_copy() {
        let rows = |single_site| RowCounts { owned: 100, backed_up: 100, single_site };
        assert_eq!(rows(0).lost_with_site(1000, 3), 3, "all but three are held elsewhere");
        assert_eq!(rows(100).lost_with_site(1000, 3), 500, "only owned rows count");
        assert_eq!(rows(50).lost_with_site(1000, 4), 250 + 2);
        assert_eq!(RowCounts::default().lost_with_site(0, 0), 0, "a director");
    }
}
