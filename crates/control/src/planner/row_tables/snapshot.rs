//! Saves and restores the current row table across a restart of the daemon.

use std::net::IpAddr;
use std::sync::Arc;

use phalanx_flow::MemberId;
use phalanx_flow::member::Liveness;
use phalanx_flow::row_table::{RankedMember, RankingError, RowTable};
use phalanx_forwarder::PlanMember;
use serde::{Deserialize, Serialize};

use super::{PastTables, Rows};
use crate::partition_guard::LostMembers;

/// The state that a planner needs to resume from an earlier process.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    /// For each member, in the order of the forwarding plan: id, data address, and whether it was in the membership view.
    pub members: Vec<(u32, IpAddr, bool)>,
    /// The ranked members: id, weight, site number and boot number.
    pub ranked: Vec<(u32, u32, u32, u64)>,
    /// Unused. It keeps the place of a field in the checkpoints that 0.9 has pinned.
    pub reserved: u64,
}

impl Rows {
    /// Saves the current row table for [`Self::restore`]. Returns `None` if the local member is not ranked, because
    /// there is nothing to resume.
    ///
    /// Previous tables are not saved, so a member that restarts during a handover does not ask previous owners and
    /// backups.
    pub fn snapshot(&self) -> Option<Snapshot> {
        if !self.boots.contains_key(&self.local) {
            return None;
        }
        let ranked = self.current.table.members();
        Some(Snapshot {
            members: self
                .members
                .iter()
                .map(|member| (member.id.0, member.address, member.liveness != Liveness::Down))
                .collect(),
            ranked: ranked
                .iter()
                .map(|member| {
                    let boot = self.boots.get(&member.id).copied().unwrap_or_default();
                    (member.id.0, member.weight, member.site, boot)
                })
                .collect(),
            reserved: 0,
        })
    }

    /// Resumes from a snapshot as if the process had only been paused. The next membership view is treated as a change
    /// from this state.
    pub fn restore(&mut self, snapshot: &Snapshot) -> Result<(), RankingError> {
        let ranked: Vec<RankedMember> = snapshot
            .ranked
            .iter()
            .map(|&(id, weight, site, _)| RankedMember { id: MemberId(id), weight, site })
            .collect();
        let mut table = RowTable::clone(&self.current.table);
        table.set_members(&ranked)?;
        self.members = snapshot
            .members
            .iter()
            .map(|&(id, address, in_view)| PlanMember {
                id: MemberId(id),
                address,
                liveness: if in_view { Liveness::Alive } else { Liveness::Down },
                // The next membership view has the member's site.
                is_remote: false,
            })
            .collect();
        self.boots = snapshot.ranked.iter().map(|&(id, _, _, boot)| (MemberId(id), boot)).collect();
        self.current = self.rank(Arc::new(table));
        self.rows = self.current.to_rows(|id| self.slot_of(id));
        self.past = PastTables::default();
        self.pending = None;
        self.lost = LostMembers::default();
        self.other_side = None;
        Ok(())
    }

    /// Resets to only the local member, as if nothing had been restored.
    pub fn forget(&mut self) -> Result<(), RankingError> {
        self.restore(&Snapshot { members: vec![(self.local.0, self.address, true)], ..Snapshot::default() })
    }
}
