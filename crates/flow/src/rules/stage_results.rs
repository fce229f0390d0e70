//! The read-only view through which the later stages of the packet decision see the results of the first three.

use super::classify_packet::Env;
use super::owner_and_backups::Holders;
use super::record_lookup::Records;
use crate::decide::Tables;

/// What the stages from routing onwards read.
pub(super) struct Facts<'a, T> {
    pub(super) env: Env<'a, T>,
    pub(super) records: &'a Records,
    pub(super) holders: &'a Holders,
}

impl<T: Tables> Facts<'_, T> {
    #[inline(always)]
    pub(super) const fn is_acting_owner(&self) -> bool {
        self.env.is_local(self.holders.acting)
    }
}
