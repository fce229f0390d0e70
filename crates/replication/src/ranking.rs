//! This crate's interface to a membership view: which members are owner and backup of which flow.

use std::collections::BTreeSet;

use phalanx_flow::{FlowKey, MemberId};

/// Maximum number of holders of a row: the owner and two backups (`backups = 2`).
pub const MAX_HOLDERS: usize = 3;

/// The holders of a row: the owner first, then the backups, padded with `None`.
pub type Holders = [Option<MemberId>; MAX_HOLDERS];

/// A row table as the replicator sees it: every row has an owner and one or two backups.
///
/// The daemon, the simulator and the tests each provide one. It must not change after it is passed to the replicator.
pub trait Ranking: Send + Sync {
    /// The row of the flow with this key and creation time. It is less than [`Ranking::row_count`].
    fn row_of(&self, key: &FlowKey, created_at: u64) -> u32;

    /// The holders (owner and backups) of `row`, or none if the row does not exist. If there are too few
    /// members, all of them are holders.
    fn holders(&self, row: u32) -> Holders;

    /// The number of rows, which is equal for all row tables of one cluster.
    fn row_count(&self) -> u32;

    /// Whether a flow's row depends on the site where it began, so that two connections of one tuple may
    /// have different holders (owner and backups).
    fn is_by_site(&self) -> bool {
        false
    }
}

/// The holders of `row`, owner first.
pub(crate) fn holders_of<'a>(ranking: &'a dyn Ranking, row: u32) -> impl Iterator<Item = MemberId> + 'a {
    ranking.holders(row).into_iter().flatten()
}

/// The live members, and which of them still have the records that they had as owner or backup under the old row table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Survivors {
    /// Members that are not confirmed down, including suspected ones.
    pub live: BTreeSet<MemberId>,
    /// Live members whose flow table is empty because they are new or have restarted (a new boot number).
    pub without_flows: BTreeSet<MemberId>,
    /// Live members that are suspected, and so might not send their records.
    pub suspects: BTreeSet<MemberId>,
}

impl Survivors {
    /// Survivors that have all kept their flow tables and are not suspected.
    pub fn all(live: impl IntoIterator<Item = MemberId>) -> Self {
        Self { live: live.into_iter().collect(), ..Self::default() }
    }

    /// Whether `member` is live and has kept its flow table.
    pub fn keeps_state(&self, member: MemberId) -> bool {
        self.live.contains(&member) && !self.without_flows.contains(&member)
    }
}
