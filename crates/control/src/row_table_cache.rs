//! A cache of row tables for planners in one process. The simulator runs a thousand members with the same view.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use phalanx_flow::row_table::{RankedMember, RankingError, RowTable};

/// A cache of row tables by member list. It never evicts, so it is not for a daemon, which has only one planner anyway.
///
/// A table depends only on the cache key, so sharing does not change a planner's behaviour.
#[derive(Debug, Default)]
pub struct SharedTables(Mutex<Known>);

#[derive(Debug, Default)]
struct Known {
    members: HashMap<Vec<RankedMember>, Arc<RowTable>>,
}

impl SharedTables {
    fn lock(&self) -> MutexGuard<'_, Known> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the row table of `members`. All planners must belong to one cluster. On a miss, the table is derived
    /// from `like`, another table of that cluster.
    pub(crate) fn rows(
        &self,
        like: &RowTable,
        members: &[RankedMember],
    ) -> Result<Arc<RowTable>, RankingError> {
        let mut by = members.to_vec();
        by.sort_unstable_by_key(|member| member.id);
        if let Some(known) = self.lock().members.get(&by) {
            return Ok(Arc::clone(known));
        }
        let mut table = like.clone();
        table.set_members(&by)?;
        let table = Arc::new(table);
        self.lock().members.insert(by, Arc::clone(&table));
        Ok(table)
    }
}
