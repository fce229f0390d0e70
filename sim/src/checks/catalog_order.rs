//! The `serial` checker: without a partition, the catalog is what the acknowledged edits give in some serial order. An
//! edit whose command did not succeed is part of that order whole, or not at all.

use std::collections::BTreeMap;

use phalanx_catalog::Definition;

use super::{Checker, Findings};
use crate::world::World;

/// Replays the edits on a model, in the order in which members accepted them.
#[derive(Debug)]
pub struct Serial;

impl Checker for Serial {
    fn name(&self) -> &'static str {
        "serial"
    }

    fn on_settled(&mut self, world: &World, findings: &mut Findings) {
        let is_checked = crate::catalog_schedule::is_unpartitioned(&world.settings);
        let Some(catalog) = world.running().find_map(|node| world.catalog_of(node)).filter(|_| is_checked)
        else {
            return;
        };
        // The states that each service may have so far.
        let mut possible = BTreeMap::<&str, Vec<Option<Definition>>>::new();
        for (id, edit) in world.catalog.history.edits.iter().enumerate() {
            let states = possible.entry(&edit.service).or_insert_with(|| vec![None]);
            let after: Vec<_> = states.iter().map(|state| edit.edit.applied_to(state.clone(), id)).collect();
            if edit.has_succeeded() {
                if !after.contains(&edit.result) {
                    findings.violate(format!(
                        "edit {id} gave {:?}, but no order of the earlier ones does",
                        edit.result
                    ));
                }
                *states = vec![edit.result.clone()];
            } else {
                states.extend(after.into_iter().filter(|state| !states.contains(state)).collect::<Vec<_>>());
            }
        }
        for (service, states) in possible {
            let found = catalog.service(service).and_then(|service| service.definition());
            if !states.contains(&found) {
                findings.violate(format!("{service} is {found:?}, but the edits give one of {states:?}"));
            }
        }
    }
}
