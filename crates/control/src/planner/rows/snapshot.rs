//! What is in force, written down for the process after this one.

use std::net::IpAddr;
use std::sync::Arc;

use phalanx_flow::MemberId;
use phalanx_flow::member::Liveness;
use phalanx_flow::row_table::{RankedMember, RankingError, RowTable};
use phalanx_forwarder::PlanMember;
use serde::{Deserialize, Serialize};

use super::{PastTables, Rows};
use crate::lost::Lost;

/// What a planner needs to go on where another one, of an earlier process, has ended.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    /// By slot: id, data address, and whether it was in the view.
    pub members: Vec<(u32, IpAddr, bool)>,
    /// Who ranks: id, weight, the number of its site, and its boot.
    pub ranked: Vec<(u32, u32, u32, u64)>,
    /// Digest of the view, for version 0.1 alone, should it go on from here.
    pub view_digest: u64,
}

impl Rows {
    /// What is in force, for [`Self::restore`]. `None` while the local member does not rank: then nothing of it is worth going on with.
    ///
    /// The table before is not in it: a restart within a handover window does not ask its holders.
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
            view_digest: self.view_digest,
        })
    }

    /// Goes on where the planner that made the snapshot has ended, as if it had only been stopped: the next view is a change from there.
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
                // The next view says.
                is_abroad: false,
            })
            .collect();
        // Nobody has said yet what it runs.
        self.has_first = true;
        self.boots = snapshot.ranked.iter().map(|&(id, _, _, boot)| (MemberId(id), boot)).collect();
        self.view_digest = snapshot.view_digest;
        self.current = self.rank(Arc::new(table));
        self.rows = self.current.to_rows(|id| self.slot_of(id));
        self.past = PastTables::default();
        self.pending = None;
        self.lost = Lost::default();
        self.met = None;
        Ok(())
    }

    /// Forgets everybody but the local member, as if nothing had been restored.
    pub fn forget(&mut self) -> Result<(), RankingError> {
        self.restore(&Snapshot { members: vec![(self.local.0, self.address, true)], ..Snapshot::default() })
    }
}
