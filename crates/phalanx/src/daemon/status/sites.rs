//! Counts each member's rows, and estimates how many connections the loss of a whole site would break.

use std::collections::{BTreeMap, HashMap};

use phalanx_admin::SiteStatus;
use phalanx_flow::MemberId;
use phalanx_replication::Ranking as _;

use super::Status;

/// The number of rows (hash buckets of flows) in which a member is the owner or a backup.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Rows {
    pub(super) owned: u32,
    pub(super) backed_up: u32,
    /// The rows (hash buckets of flows) that the member owns and that have no backup at another site.
    single_site: u32,
}

impl Rows {
    /// Estimates how many flows would be lost with the member's site. The member holds `flows`, of which `unprotected`
    /// are not replicated yet.
    ///
    /// Flows are spread evenly over a member's rows, so the share of single-site rows gives the share of single-site
    /// flows.
    fn lost_with_site(&self, flows: u64, unprotected: u64) -> u64 {
        let [owned, backed_up, single_site] = [self.owned, self.backed_up, self.single_site].map(u64::from);
        flows * single_site / (owned + backed_up).max(1) + unprotected * (owned - single_site) / owned.max(1)
    }
}

impl Status {
    /// Counts the rows (hash buckets of flows) in which each member is currently the owner or a backup.
    pub(super) fn rows(&self) -> HashMap<MemberId, Rows> {
        let members = self.view.members.iter();
        let sites: HashMap<MemberId, &str> =
            members.map(|member| (member.id, &*member.metadata.site)).collect();
        let mut rows: HashMap<MemberId, Rows> = HashMap::new();
        for row in self.table.used_rows() {
            let [owner, backups @ ..] = self.table.holders(row);
            let backups = backups.into_iter().flatten();
            if let Some(owner) = owner {
                let site = sites.get(&owner);
                let is_single_site = backups.clone().all(|backup| sites.get(&backup) == site);
                let of_owner = rows.entry(owner).or_default();
                of_owner.owned += 1;
                of_owner.single_site += u32::from(is_single_site);
            }
            for backup in backups {
                rows.entry(backup).or_default().backed_up += 1;
            }
        }
        rows
    }

    /// Returns the status of each site, as the member `local` sees it.
    pub(super) fn sites(&self, local: MemberId, rows: &HashMap<MemberId, Rows>) -> Vec<SiteStatus> {
        let mut sites: BTreeMap<&str, SiteStatus> = BTreeMap::new();
        for member in self.view.members.iter().filter(|member| !member.metadata.site.is_empty()) {
            let metadata = &member.metadata;
            // The gossiped count may be a second old, so use the current one for this member.
            let unprotected = if member.id == local { self.unprotected } else { metadata.unprotected };
            let new = || SiteStatus { name: metadata.site.clone(), members: 0, loss_breaks: 0 };
            let site = sites.entry(&metadata.site).or_insert_with(new);
            site.members += 1;
            let rows = rows.get(&member.id).copied().unwrap_or_default();
            site.loss_breaks += rows.lost_with_site(metadata.flows, unprotected);
        }
        sites.into_values().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn site_loss_breaks_flows_without_a_remote_copy() {
        let rows = |single_site| Rows { owned: 100, backed_up: 100, single_site };
        assert_eq!(rows(0).lost_with_site(1000, 3), 3, "all but three are held elsewhere");
        assert_eq!(rows(100).lost_with_site(1000, 3), 500, "only owned rows count");
        assert_eq!(rows(50).lost_with_site(1000, 4), 250 + 2);
        assert_eq!(Rows::default().lost_with_site(0, 0), 0, "a director");
    }
}
