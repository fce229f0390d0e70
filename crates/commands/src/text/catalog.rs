//! The difference that `phalanx apply`, `service`, `backend` and `history` print.

use std::time::{Duration, UNIX_EPOCH};

use phalanx_admin::{ChangeKind, EditResult, FieldChange, History, Revision, ServiceChange};
use phalanx_config::counted;

/// A difference of more lines than this is summarised, so that it fits on a screen.
const MAX_LINES: usize = 50;

/// The most services of each kind of change that a summary lists.
const MAX_SERVICES: usize = 12;

/// The kinds of change in the order in which they are printed: the most disruptive first.
const KINDS: [ChangeKind; 3] = [ChangeKind::Removed, ChangeKind::Updated, ChangeKind::Added];

/// How much of a large difference is printed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Detail {
    /// One line each for the first services of each kind of change.
    Summarised,
    /// Every setting and backend.
    All,
}

/// Formats the difference that a change to the catalog makes, and then its totals.
pub(crate) fn changes(result: &EditResult, detail: Detail) -> String {
    if result.changes.is_empty() {
        return "no changes\n".to_owned();
    }
    let of_kind = |kind| result.changes.iter().filter(move |change| change.kind == kind);
    let mut lines: Vec<String> = KINDS.into_iter().flat_map(of_kind).flat_map(in_full).collect();
    if detail == Detail::Summarised && lines.len() > MAX_LINES {
        lines.clear();
        for kind in KINDS {
            lines.extend(of_kind(kind).take(MAX_SERVICES).map(in_brief));
            let more = of_kind(kind).skip(MAX_SERVICES).count();
            if more > 0 {
                lines.push(format!("{} and {}", sign(kind), counted(more, "more service", "more services")));
            }
        }
        lines.push("(summarised; --verbose prints every difference)".to_owned());
    }
    let services = totals(result.changes.iter().map(|change| change.kind), "service");
    let backends = result.changes.iter().flat_map(|change| &change.backends);
    let backends = totals(backends.map(|backend| backend.kind), "backend");
    let all = services.into_iter().chain(backends).collect::<Vec<_>>().join("; ");
    lines.push(if result.dry_run { format!("dry run, nothing was changed: {all}") } else { all });
    lines.join("\n") + "\n"
}

/// Formats the revisions, each with its difference.
pub(crate) fn history(
    History { revisions }: History,
    detail: Detail,
    names: &phalanx_admin::MemberNames,
) -> String {
    if revisions.is_empty() {
        return "no revisions\n".to_owned();
    }
    let revision = |Revision { id, at_ms, author, member, overwritten, changes: made }| {
        let time = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(at_ms));
        if made.is_empty() {
            return format!("revision {id}, {time}: the services before the first recorded change\n");
        }
        let note = if overwritten { ", overwritten after a partition" } else { "" };
        let difference = changes(&EditResult { changes: made, ..EditResult::default() }, detail);
        let member = names.label(member);
        format!("revision {id}, {time}, by {author} on member {member}{note}\n{difference}")
    };
    revisions.into_iter().map(revision).collect::<Vec<_>>().join("\n")
}

fn in_full(change: &ServiceChange) -> Vec<String> {
    let mut lines = vec![format!("{} service {}", sign(change.kind), change.service)];
    lines.extend(change.fields.iter().map(|field| format!("    {}", setting(change.kind, field))));
    for backend in &change.backends {
        let settings: Vec<String> = backend.fields.iter().map(|field| setting(backend.kind, field)).collect();
        lines.push(format!("  {} backend {}{}", sign(backend.kind), backend.backend, in_brackets(&settings)));
    }
    lines
}

fn in_brief(change: &ServiceChange) -> String {
    let mut parts = Vec::new();
    if change.kind == ChangeKind::Updated {
        parts.extend(change.fields.iter().map(|field| field.field.clone()));
    }
    parts.extend(totals(change.backends.iter().map(|backend| backend.kind), "backend"));
    format!("{} service {}{}", sign(change.kind), change.service, in_brackets(&parts))
}

fn setting(kind: ChangeKind, FieldChange { field, old, new }: &FieldChange) -> String {
    let [old, new] = [old, new].map(|value| value.as_deref().unwrap_or("default"));
    match kind {
        ChangeKind::Added => format!("{field} = {new}"),
        ChangeKind::Updated => format!("{field}: {old} -> {new}"),
        ChangeKind::Removed => format!("{field} = {old}"),
    }
}

/// Counts changes by kind, as in `2 services removed, 1 added`. Returns `None` if there are none.
fn totals(kinds: impl Iterator<Item = ChangeKind> + Clone, noun: &str) -> Option<String> {
    let counts = KINDS.map(|kind| (kind, kinds.clone().filter(|one| *one == kind).count()));
    let mut counts = counts.into_iter().filter(|(_, count)| *count > 0);
    let (kind, count) = counts.next()?;
    let first = format!("{} {}", counted(count, noun, &format!("{noun}s")), verb(kind));
    Some(counts.fold(first, |text, (kind, count)| format!("{text}, {count} {}", verb(kind))))
}

fn in_brackets(parts: &[String]) -> String {
    if parts.is_empty() { String::new() } else { format!(" ({})", parts.join(", ")) }
}

fn sign(kind: ChangeKind) -> char {
    match kind {
        ChangeKind::Added => '+',
        ChangeKind::Updated => '~',
        ChangeKind::Removed => '-',
    }
}

fn verb(kind: ChangeKind) -> &'static str {
    match kind {
        ChangeKind::Added => "added",
        ChangeKind::Updated => "updated",
        ChangeKind::Removed => "removed",
    }
}

#[cfg(test)]
mod tests {
    use phalanx_admin::BackendChange;

    use super::*;
    use ChangeKind::{Added, Removed, Updated};

    fn field(name: &str, old: Option<&str>, new: Option<&str>) -> Vec<FieldChange> {
        vec![FieldChange { field: name.into(), old: old.map(Into::into), new: new.map(Into::into) }]
    }

    fn backend(last: u8, kind: ChangeKind, fields: Vec<FieldChange>) -> BackendChange {
        BackendChange { backend: format!("10.0.2.{last}"), kind, fields }
    }

    fn added(name: String) -> ServiceChange {
        let backends = vec![backend(21, Added, field("weight", None, Some("50")))];
        ServiceChange { service: name, kind: Added, fields: field("port", None, Some("80")), backends }
    }

    fn mixed() -> Vec<ServiceChange> {
        let updated = ServiceChange {
            service: "api".into(),
            kind: Updated,
            fields: field("linger", Some("\"5s\""), None),
            backends: vec![
                backend(22, Removed, vec![]),
                backend(23, Updated, field("weight", None, Some("7"))),
            ],
        };
        let removed =
            ServiceChange { service: "old".into(), kind: Removed, fields: vec![], backends: vec![] };
        vec![added("web".into()), updated, removed]
    }

    #[test]
    fn small_change_is_printed_in_full() {
        let mut result = EditResult { changes: mixed(), ..EditResult::default() };
        let expected = "\
- service old
~ service api
    linger: \"5s\" -> default
  - backend 10.0.2.22
  ~ backend 10.0.2.23 (weight: default -> 7)
+ service web
    port = 80
  + backend 10.0.2.21 (weight = 50)
1 service removed, 1 updated, 1 added; 1 backend removed, 1 updated, 1 added
";
        assert_eq!(changes(&result, Detail::Summarised), expected);
        result.dry_run = true;
        assert!(
            changes(&result, Detail::Summarised)
                .contains("\ndry run, nothing was changed: 1 service removed")
        );
        assert_eq!(changes(&EditResult::default(), Detail::All), "no changes\n");
    }

    #[test]
    fn large_change_fits_a_screen_and_still_shows_a_removal() {
        let all = (0..1000).map(|number| added(format!("s{number}"))).chain(mixed());
        let result = EditResult { changes: all.collect(), ..EditResult::default() };
        let text = changes(&result, Detail::Summarised);
        let start = "- service old\n~ service api (linger, 1 backend removed, 1 updated)\n+ service s0 (1 backend added)\n";
        assert!(text.starts_with(start) && text.contains("+ and 989 more services\n"), "{text}");
        assert!(text.lines().count() < MAX_LINES && text.ends_with("1 updated, 1001 added\n"), "{text}");
        assert_eq!(changes(&result, Detail::All).lines().count(), 3009);
    }
}
