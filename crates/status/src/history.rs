//! The events that a member has recorded, which `/v1/events` and `/v1/changes` serve.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::mem::{Discriminant, discriminant};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use phalanx_admin::{Change, ChangeLevel, Event, EventKind, EventQuery, MemberNames, Subject};
use phalanx_forwarder::engine::wall_ms;

use crate::{lock, named};

/// The most events of one kind. All kinds together take about 2 MB.
const KEPT_PER_KIND: usize = 1000;

/// The age at which an event is dropped.
const MAX_AGE_MS: u64 = 90 * 24 * 3600 * 1000;

/// Of the events of one kind, level and code within [`BURST_MS`], the member stores this many, and then one that says that more followed.
/// A large `apply` changes thousands of backends at once, which must not hide a failure that follows.
const MAX_BURST: u32 = 100;
const BURST_MS: u64 = 60_000;

/// The longest text. With it, a peer's reply stays within its size limit.
const MAX_TEXT_BYTES: usize = 1000;

/// The number of changes that `/v1/changes` lists.
const CHANGES: usize = 200;

/// Events of different members within this time are the same one if they are alike. It allows for clock differences, and
/// for health checks that members run at different times.
const SAME_WITHIN_MS: u64 = 10_000;

/// What a member of any version calls itself. The cluster's list has its name instead.
const THIS_MEMBER: &str = "this member";

/// A member's events. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct EventHistory {
    log: Arc<Mutex<Log>>,
}

#[derive(Debug, Default)]
struct Log {
    kinds: BTreeMap<EventKind, Events>,
    /// The number of the latest event.
    latest: u64,
    /// The latest events of this process, including those that a burst keeps out of `kinds`.
    changes: VecDeque<Change>,
}

/// The events of one kind.
#[derive(Debug, Default)]
struct Events {
    /// Each has its number, which is 0 if an earlier process recorded it.
    kept: VecDeque<(u64, Event)>,
    /// When this process last recorded one.
    last: Option<Instant>,
    /// The time of each current burst's first event, and the number of its events.
    bursts: HashMap<(Discriminant<ChangeLevel>, Option<String>), (u64, u32)>,
}

/// Creates an event that happens now, and is about this member.
pub fn event(kind: EventKind, level: ChangeLevel, text: &str) -> Event {
    let (seen_by, subject, text) = (Vec::new(), Subject::default(), text.to_owned());
    Event {
        at_ms: wall_ms(),
        kind,
        level,
        seen_by,
        subject,
        code: None,
        severity: None,
        text,
        summary: None,
        unreachable_site: None,
    }
}

impl EventHistory {
    /// Records an event that happens now.
    pub fn add(&self, kind: EventKind, level: ChangeLevel, subject: Subject, text: &str) {
        self.record(Event { subject, ..event(kind, level, text) });
    }

    /// Records an event.
    pub fn record(&self, mut event: Event) {
        event.text.truncate(event.text.floor_char_boundary(MAX_TEXT_BYTES));
        let log = &mut *lock(&self.log);
        let number = log.changes.back().map_or(1, |last| last.number + 1);
        if log.changes.len() == CHANGES {
            log.changes.pop_front();
        }
        log.changes.push_back(Change {
            number,
            at_ms: event.at_ms,
            level: event.level,
            text: event.text.clone(),
        });
        let events = log.kinds.entry(event.kind).or_default();
        events.last = Some(Instant::now());
        let burst = events.bursts.entry((discriminant(&event.level), event.code.clone())).or_default();
        let (began_ms, count) = *burst;
        *burst =
            if event.at_ms.abs_diff(began_ms) < BURST_MS { (began_ms, count + 1) } else { (event.at_ms, 1) };
        if burst.1 > MAX_BURST + 1 {
            return;
        }
        if burst.1 > MAX_BURST {
            let text = format!(
                "more events of the kind {} followed within a minute; the log has them",
                event.kind.as_str()
            );
            event = Event { at_ms: event.at_ms, ..self::event(event.kind, event.level, &text) };
        }
        log.latest += 1;
        events.push(log.latest, event);
    }

    /// Adds the events that an earlier process has stored, oldest first.
    pub fn restore(&self, stored: Vec<Event>) {
        let mut log = lock(&self.log);
        for event in stored.into_iter().rev() {
            let events = log.kinds.entry(event.kind).or_default();
            if events.kept.len() < KEPT_PER_KIND {
                events.kept.push_front((0, event));
            }
        }
    }

    /// Returns the number of the latest event, and the events after the one with `number`, oldest first. Without a
    /// number it returns all.
    pub fn after(&self, number: Option<u64>) -> (u64, Vec<Event>) {
        let log = lock(&self.log);
        let is_new = |own: u64| number.is_none_or(|number| own > number);
        let kinds = log.kinds.values().flat_map(|events| {
            let old = events.kept.partition_point(|(own, _)| !is_new(*own));
            events.kept.range(old..)
        });
        let oldest_ms = wall_ms().saturating_sub(MAX_AGE_MS);
        let mut events: Vec<_> = kinds.filter(|(_, event)| event.at_ms >= oldest_ms).collect();
        events.sort_by_key(|(number, event)| (*number, event.at_ms));
        (log.latest, events.into_iter().map(|(_, event)| event.clone()).collect())
    }

    /// Returns the latest events that match `query`, oldest first. `hosts` are those of its service's backends.
    pub fn select(&self, query: &EventQuery, hosts: &[IpAddr]) -> Vec<Event> {
        let (_, mut events) = self.after(None);
        events.retain(|event| query.accepts(event, hosts));
        last(events, query.limit.min(EventQuery::MAX_LIMIT) as usize)
    }

    /// Returns when this process last recorded an event of this kind.
    pub fn last_at(&self, kind: EventKind) -> Option<Instant> {
        lock(&self.log).kinds.get(&kind)?.last
    }

    /// The latest events of this process, oldest first.
    pub fn latest(&self) -> Vec<Change> {
        lock(&self.log).changes.iter().cloned().collect()
    }
}

impl Events {
    fn push(&mut self, number: u64, event: Event) {
        if self.kept.len() >= KEPT_PER_KIND {
            self.kept.pop_front();
        }
        self.kept.push_back((number, event));
    }
}

/// Combines the members' events, and returns the latest `limit`. An event that several recorded is listed once.
pub fn merged(members: impl IntoIterator<Item = (u32, Vec<Event>)>, limit: u32) -> Vec<Event> {
    let mut events: Vec<(u32, Event)> = Vec::new();
    // Each site's service with a common name selects the events of the hosts that they share.
    let mut of_hosts = HashSet::new();
    for (id, own) in members {
        for event in own {
            let is_of_host = event.subject.backend.is_some() && event.subject.service.is_none();
            if !is_of_host || of_hosts.insert((id, event.at_ms, event.text.clone())) {
                events.push((id, event));
            }
        }
    }
    let names = crate::names::all();
    events.sort_by_key(|(_, event)| event.at_ms);
    let mut list: Vec<Event> = Vec::new();
    for (id, mut event) in events {
        if event.text.contains(THIS_MEMBER) {
            event.text = event.text.replace(THIS_MEMBER, &format!("member {}", named(id)));
        }
        event.text = with_names(&event.text, &names);
        let recent = list.partition_point(|known| known.at_ms + SAME_WITHIN_MS < event.at_ms);
        // A fault that begins after another member's has ended is a separate one, and so is its end.
        let is_opposite = |known: &Event| {
            matches!(event.kind, EventKind::Backend | EventKind::Problem)
                && (known.kind, &known.subject, &known.code) == (event.kind, &event.subject, &event.code)
                && (known.level == ChangeLevel::Info) != (event.level == ChangeLevel::Info)
        };
        let recent = list[recent..].iter().rposition(is_opposite).map_or(recent, |last| recent + last + 1);
        // Members measure the times in a summary separately, so its text may differ.
        // They also word the cause of an unreachable site by what each knows at that moment.
        let is_same_outage = |known: &Event| {
            event.subject.site.is_some() && known.code == event.code && known.level == event.level
        };
        let is_same = |known: &&mut Event| {
            (known.kind, &known.subject) == (event.kind, &event.subject)
                && (known.text == event.text
                    || known.summary.is_some() && event.summary.is_some()
                    || is_same_outage(known))
                && !known.seen_by.contains(&id)
                && !is_about_own_host(&event)
        };
        match list[recent..].iter_mut().find(is_same) {
            Some(known) => {
                known.seen_by.insert(known.seen_by.partition_point(|other| *other < id), id);
                // For a member that reaches the site, the event has another cause.
                known.unreachable_site.take_if(|_| event.unreachable_site.is_none());
            }
            None => list.push(Event { seen_by: vec![id], ..event }),
        }
    }
    last(list, limit as usize)
}

/// Replaces each "member ID" by the member's name, which whoever recorded the text may not have known yet.
fn with_names(text: &str, names: &MemberNames) -> String {
    const WORD: &str = "member ";
    let mut pieces = text.split(WORD);
    let mut out = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let word = piece.split(' ').next().unwrap_or_default().trim_end_matches([',', ';', ':', ')', '`']);
        let id = word.parse().ok().or_else(|| word.parse().ok().map(Ipv4Addr::to_bits));
        let name = id.filter(|id| names.get(*id).is_some()).map(|id| names.label(id));
        out += WORD;
        out += name.as_deref().unwrap_or(word);
        out += &piece[word.len()..];
    }
    out
}

/// Whether the event is a problem of its member's own host, such as of an interface.
const fn is_about_own_host(event: &Event) -> bool {
    matches!(event.kind, EventKind::Problem)
        && matches!(
            event.subject,
            Subject { member: None, service: None, backend: None, vip: None, site: None, .. }
        )
}

fn last(mut events: Vec<Event>, count: usize) -> Vec<Event> {
    events.split_off(events.len().saturating_sub(count))
}

#[cfg(test)]
mod tests;
