//! An operator's edit, which states whole services.

use std::collections::BTreeMap;

use crate::catalog::Catalog;
use crate::notes::{self, Transition};
use crate::origin::{Origin, Stamp};
use crate::record::{Author, Key, Update, Version};
use crate::service::{Definition, STATED};

/// An edit of the catalog.
#[derive(Clone, Debug)]
pub struct Statement {
    /// The desired state of services, by identity. `None` removes one.
    pub services: BTreeMap<String, Option<Definition>>,
    /// Also write the services that have the desired state here, because an absent member may have changed them.
    pub restates: bool,
    /// Acknowledge all conflicts. Those of `services` are acknowledged in any case.
    pub acknowledges: bool,
    /// Who makes the edit.
    pub author: Author,
    /// The stamp of the member's cluster.
    pub stamp: Stamp,
}

impl Catalog {
    /// Makes an edit at the Unix time `wall_ms`. Returns its version, or `None` if there was nothing to write.
    pub fn state(&mut self, wall_ms: u64, statement: Statement) -> Option<Version> {
        let Statement { services, restates, acknowledges, author, stamp } = statement;
        let open =
            self.conflicts().filter(|conflict| acknowledges || services.contains_key(&conflict.service));
        let mut updates: Vec<Update> =
            open.map(|conflict| notes::acknowledgement(&conflict.service)).collect();
        let mut transitions = Vec::new();
        for (service, after) in services {
            let before = self.service(&service).and_then(|service| service.definition());
            if before != after || restates {
                updates.extend(whole_service(&service, before.as_ref(), after.as_ref()));
            }
            transitions.extend((before != after).then_some(Transition { service, before, after }));
        }
        if updates.is_empty() {
            return None;
        }
        if !transitions.is_empty() {
            // The services that an earlier release has written get a revision, so that they can be restored.
            if self.revisions().next().is_none() && self.services().next().is_some() {
                self.write(0, &author, vec![notes::revision(self.next_version(0), &[])]);
            }
            updates.push(notes::revision(self.next_version(wall_ms), &transitions));
        }
        updates.extend((self.origin(stamp) != Some(Origin::Own)).then(|| notes::stamp(&stamp)));
        let version = self.write(wall_ms, &author, updates);
        self.trim_history();
        version
    }
}

/// Returns the updates that give a service the state `after`, whatever other members have written before.
fn whole_service(identity: &str, before: Option<&Definition>, after: Option<&Definition>) -> Vec<Update> {
    let update = |backend: Option<&str>, value: Option<&String>| Update {
        key: Key { service: identity.to_owned(), backend: backend.map(str::to_owned) },
        value: value.cloned(),
    };
    let Some(after) = after else { return vec![update(None, None)] };
    let mut updates = vec![update(None, Some(&after.settings)), update(Some(STATED), None)];
    updates.extend(after.backends.iter().map(|(backend, value)| update(Some(backend), Some(value))));
    // Version 0.9 writes these tombstones too. They also end backends that version 0.3 has stored one by one.
    let removed = before.iter().flat_map(|before| before.backends.keys());
    let removed = removed.filter(|backend| !after.backends.contains_key(*backend));
    updates.extend(removed.map(|backend| update(Some(backend), None)));
    updates
}
