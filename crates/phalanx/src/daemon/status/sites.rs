//! Counts each member's rows, and estimates how many connections the loss of a whole site would break.

use std::collections::{BTreeMap, HashMap};

use phalanx_admin::SiteStatus;
use phalanx_control::planner::RowCounts;
use phalanx_flow::MemberId;

use super::Status;

impl Status {
    /// Counts the rows (hash buckets of flows) in which each member is currently the owner or a backup.
    pub(super) fn rows(&self) -> HashMap<MemberId, RowCounts> {
        let members = self.view.members.iter();
        let sites: HashMap<MemberId, &str> =
            members.map(|member| (member.id, &*member.metadata.site)).collect();
        self.table.row_counts(|member| sites.get(&member))
    }

    /// Returns the status of each site, as the member `local` sees it.
    pub(super) fn sites(&self, local: MemberId, rows: &HashMap<MemberId, RowCounts>) -> Vec<SiteStatus> {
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
