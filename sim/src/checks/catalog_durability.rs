//! The `durable` checker: each service is as one edit left it, and no acknowledged edit is lost, except to a later one.
//!
//! The checker orders edits by what their members had seen and by their wall clocks. It uses the catalog's versions
//! only to identify them. The run itself checks that the replicas converge ([`crate::world::World::disagreement`]).

use phalanx_catalog::{Catalog, TOMBSTONE_LIFETIME};

use super::{Checker, Findings};
use crate::schedule::Change;
use crate::world::World;
use crate::world::catalog_history::{EditId, History};

/// Checks a member's catalog against the history of all edits, when it starts and when the cluster has settled.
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

/// Checks the edits that were acknowledged for a member's current disk.
fn check_member(world: &World, node: usize, findings: &mut Findings) {
    let (history, Some(catalog)) = (&world.catalog.history, world.catalog_of(node)) else { return };
    for (id, edit) in history.edits.iter().enumerate() {
        if edit.version.is_some() && edit.acknowledged_by.contains(&node) && !survives(history, id, &catalog)
        {
            let found = catalog.service(&edit.service);
            findings.violate(format!(
                "m{} acknowledged edit {id}, {:?}, but has {found:?}",
                node + 1,
                edit.result
            ));
        }
    }
}

/// Returns true if `catalog` has the service as edit `id` left it, or as a later edit did.
fn survives(history: &History, id: EditId, catalog: &Catalog) -> bool {
    let Some(service) = catalog.service(&history.edits[id].service) else { return is_forgotten(history, id) };
    let is_its_source = |other: &EditId| {
        let edit = &history.edits[*other];
        edit.version == service.version() && edit.result == service.definition()
    };
    let Some(winner) = (0..history.edits.len()).find(is_its_source) else { return false };
    // An expired tombstone no longer wins over the edits that it had not seen.
    history.may_replace(winner, id)
        || (is_forgotten(history, id) && !history.edits[id].seen.contains(&winner))
}

/// Returns true if an expired removal may have erased the service of edit `id`.
fn is_forgotten(history: &History, id: EditId) -> bool {
    let expired_before_ms = history.latest_wall_ms.saturating_sub(TOMBSTONE_LIFETIME.as_millis() as u64);
    history.edits.iter().enumerate().any(|(other, edit)| {
        let removes =
            edit.service == history.edits[id].service && edit.version.is_some() && edit.result.is_none();
        removes && edit.wall_ms < expired_before_ms && history.may_replace(other, id)
    })
}
