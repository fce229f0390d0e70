//! The `durable` checker: no acknowledged change to the catalog is lost, except to a later write.
//!
//! The checker orders writes by what their writers had seen and by their wall clocks. It uses the catalog's versions
//! only to identify them. The run itself checks that the replicas converge ([`crate::world::World::disagreement`]).

use phalanx_catalog::{Catalog, Key, TOMBSTONE_LIFETIME};

use super::{Checker, Findings};
use crate::schedule::Change;
use crate::world::World;
use crate::world::catalog_history::{History, WriteId};

/// Checks a member's catalog against the history of all writes, when it starts and when the cluster has settled.
#[derive(Debug)]
pub struct Durable;

impl Checker for Durable {
    fn name(&self) -> &'static str {
        "durable"
    }

    fn after_change(&mut self, world: &World, change: &Change, findings: &mut Findings) {
        if let Change::Start(node) | Change::Adopt(node) = change {
            check_member(world, *node, findings);
        }
    }

    fn on_settled(&mut self, world: &World, findings: &mut Findings) {
        world.running().for_each(|node| check_member(world, node, findings));
    }
}

/// Checks the writes that were acknowledged for a member's current disk.
fn check_member(world: &World, node: usize, findings: &mut Findings) {
    let (history, Some(catalog)) = (&world.catalog.history, world.catalog_of(node)) else { return };
    for (id, write) in
        history.writes.iter().enumerate().filter(|(_, write)| write.acknowledged_by.contains(&node))
    {
        for update in write.updates.iter().filter(|update| !survives(history, id, &update.key, catalog)) {
            let found = catalog.record(&update.key);
            findings.violate(format!("m{} acknowledged write {id}, {update:?}, but has {found:?}", node + 1));
        }
    }
}

/// Returns true if `catalog` has the value that write `id` gave to `key`, or that of a later write.
fn survives(history: &History, id: WriteId, key: &Key, catalog: &Catalog) -> bool {
    let Some(record) = catalog.record(key) else { return is_forgotten(history, id, key) };
    let is_its_source = |other: &WriteId| {
        let write = &history.writes[*other];
        write.version == record.version && write.value(key) == Some(record.value.as_deref())
    };
    let Some(winner) = (0..history.writes.len()).find(is_its_source) else { return false };
    // An expired tombstone no longer wins over the writes that it had not seen.
    history.may_replace(winner, id)
        || (is_forgotten(history, id, key) && !history.writes[id].seen.contains(&winner))
}

/// Returns true if an expired removal may have erased what write `id` did to `key`.
fn is_forgotten(history: &History, id: WriteId, key: &Key) -> bool {
    let service = Key { backend: None, ..key.clone() };
    let expired_before_ms = history.latest_wall_ms.saturating_sub(TOMBSTONE_LIFETIME.as_millis() as u64);
    let mut old = history.writes.iter().enumerate().filter(|(_, write)| write.wall_ms < expired_before_ms);
    old.any(|(other, write)| {
        let removes_key = write.value(key) == Some(None) && history.may_replace(other, id);
        // A service's removal also takes the backends that were added concurrently.
        let removes_service = key.backend.is_some()
            && write.value(&service) == Some(None)
            && !history.writes[id].seen.contains(&other);
        removes_key || removes_service
    })
}
