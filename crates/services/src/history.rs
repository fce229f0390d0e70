//! Describes the catalog's revisions and conflicts.

use phalanx_admin::{History, Refusal, Revision};
use phalanx_catalog::{Catalog, Conflict, MAX_REVISIONS, Version};
use phalanx_config::shown;
use phalanx_status::named;

use crate::applied::name_in;
use crate::difference;

/// Lists the latest revisions, newest first.
pub(crate) fn latest(catalog: &Catalog, limit: usize) -> History {
    let losers: Vec<Version> = catalog.conflicts().map(|conflict| conflict.loser.0).collect();
    let revisions = catalog.revisions().rev().take(limit).map(|revision| {
        let transitions = revision.transitions().into_iter();
        let mut changes: Vec<_> =
            transitions.filter_map(|one| difference::of(one.before, one.after)).collect();
        changes.sort_by(|a, b| a.service.cmp(&b.service));
        Revision {
            id: revision.version().revision_id(),
            at_ms: revision.version().at_ms,
            author: revision.author().name.clone(),
            member: revision.author().member,
            overwritten: losers.contains(&revision.version()),
            changes,
        }
    });
    History { revisions: revisions.collect() }
}

/// Finds a revision by its ID.
pub(crate) fn find(catalog: &Catalog, id: &str) -> Result<Version, Refusal> {
    let mut versions = catalog.revisions().rev().map(|revision| revision.version());
    versions.find(|version| version.revision_id().eq_ignore_ascii_case(id)).ok_or_else(|| {
        let message =
            format!("there is no revision {}: `phalanx history` lists the last {MAX_REVISIONS}", shown(id));
        Refusal::Unknown("revision", message)
    })
}

/// Describes a conflict, with its remedy.
pub(crate) fn describe(catalog: &Catalog, Conflict { settings, loser, winner, .. }: &Conflict) -> String {
    let is_kept = catalog.revisions().any(|revision| revision.version() == loser.0);
    let revision = if is_kept { format!(" (revision {})", loser.0.revision_id()) } else { String::new() };
    format!(
        "the change to service {} by {} on member {}{revision} was overwritten by a concurrent change that {} made on \
         member {}: apply the service again, or run `phalanx acknowledge` to keep it as it is",
        name_in(settings),
        loser.1.name,
        named(loser.1.member),
        winner.1.name,
        named(winner.1.member),
    )
}
