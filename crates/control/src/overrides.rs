//! Cluster-wide overrides, which operators set at runtime and which take precedence over the configuration files.
//!
//! An override is a small record about one backend, member, site or blocked prefix. Members exchange all their records and keep the latest
//! for each subject (last writer wins), so the order and repetition of exchanges do not matter. Neither a reload nor a
//! restart removes an override. It ends when it expires, or when a later record restores the file's value. A backend's
//! record follows the identity of its service, so a rename does not affect it either.
//!
//! This module is sans-io: times are arguments. Deadlines are sent as remaining durations, because the members' clocks
//! differ.

mod blocks;
mod cause;
mod exchange;
mod limit;
mod names;
mod replaced_weights;
mod sites;
mod suspensions;
mod wire;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_flow::MemberId;
use phalanx_forwarder::{BackendKey, Block, ServiceKey};
use serde::{Deserialize, Serialize};

pub use blocks::MAX_BLOCKS;
pub use cause::{Cause, operator};
pub use exchange::{OverrideEvent, OverrideExchange};
pub use limit::MAX_RECORDS;
use names::ServiceNames;
pub use replaced_weights::ReplacedWeight;
use suspensions::SuspensionRecord;
pub use suspensions::{Suspended, Suspension};
use wire::WireSubject;
pub use wire::{
    WireBlock, WireIdentity, WireNatOverride, WireOverride, WireOverrides, WireReplacedWeight, WireSite,
    WireSuspension, absent_as_empty,
};

/// The maximum length of a service's or author's name, in bytes.
pub const MAX_NAME: usize = 64;

/// The maximum duration of an override.
pub const MAX_DURATION: Duration = Duration::from_secs(365 * 24 * 3600);

/// The backend, member, site or prefix that an override applies to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum OverrideSubject {
    /// A backend, by its service's identity and its own.
    Backend(ServiceKey, BackendKey),
    /// A member.
    Member(u32),
    /// A prefix of clients, in one service or in all.
    Block(Block),
    /// A site, by its name.
    Site(String),
}

/// The value of an override.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OverrideValue {
    /// The configuration file's value applies. This clears an earlier override.
    File,
    /// A backend takes no new connections. A member owns no connections at all. A site's members also
    /// advertise no routes.
    Drain,
    /// This weight replaces the file's.
    Weight(u32),
    /// A prefix's packets are dropped.
    Block,
}

/// Formats an override's value as the admin API shows it.
pub fn format_value(value: OverrideValue) -> String {
    match value {
        OverrideValue::File => "no override".to_owned(),
        OverrideValue::Block => "block".to_owned(),
        OverrideValue::Drain => "drain".to_owned(),
        OverrideValue::Weight(weight) => format!("weight {weight}"),
    }
}

/// Orders the records of one subject, identically on every member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Version {
    /// The Unix time at which the override was set, by the accepting member's clock. It is later than every version
    /// that the member knew.
    pub at_ms: u64,
    /// The member that accepted the override. It breaks ties.
    pub member: u32,
}

/// An override as a member stores it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Override {
    /// Of two records for one subject, the higher version wins.
    pub version: Version,
    /// The value that applies.
    pub value: OverrideValue,
    /// The operator who set the override.
    pub author: String,
    /// When the override expires.
    pub ends: Option<Instant>,
    /// When the remaining connections of a drained backend are reset.
    pub resets: Option<Instant>,
    /// See [`Self::weight`].
    replaced: Option<ReplacedWeight>,
}

impl Override {
    /// Returns true if the override has neither expired nor been cleared.
    pub fn is_active(&self, now: Instant) -> bool {
        self.value != OverrideValue::File && self.ends.is_none_or(|ends| now < ends)
    }

    /// Returns true if a drain's deadline has passed, and its connections are still reset.
    pub fn is_resetting(&self, now: Instant) -> bool {
        self.is_active(now)
            && self.resets.is_some_and(|resets| resets <= now)
            && self.stops_resetting().is_none_or(|stops| now < stops)
    }

    /// The time at which a drain with a deadline and an expiry stops resetting connections.
    ///
    /// Members notice an expiry at different times. The resets end before the drain does, or else the last member would
    /// reset the connections that the first one has given to the backend.
    fn stops_resetting(&self) -> Option<Instant> {
        let (resets, ends) = self.resets.zip(self.ends)?;
        Some(resets + ends.saturating_duration_since(resets + MAX_LAG).max(MAX_LAG))
    }
}

/// The longest time that a member takes to act on an override's deadline or expiry.
const MAX_LAG: Duration = Duration::from_secs(2);

/// An operator's validated request to set an override.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OverrideRequest {
    /// The backend or member to override.
    pub subject: OverrideSubject,
    /// The value to set.
    pub value: OverrideValue,
    /// The operator who made the request.
    pub author: String,
    /// The override's duration. `None` means until it is replaced.
    pub lasts: Option<Duration>,
    /// The delay after which the connections of a drained backend are reset.
    pub deadline: Option<Duration>,
}

/// All overrides that a member knows.
///
/// **Getters**: [`get`](Self::get), [`active`](Self::active), [`to_wire`](Self::to_wire),
/// [`weight_of`](Self::weight_of), [`overdue`](Self::overdue). **Inputs**: [`merge`](Self::merge),
/// [`set_services`](Self::set_services). **Commands**: [`set`](Self::set), [`set_yielding`](Self::set_yielding).
/// **Outputs**: [`poll_due`](Self::poll_due).
#[derive(Clone, Debug, Default)]
pub struct Overrides {
    records: BTreeMap<OverrideSubject, Override>,
    /// The suspensions of each site. They travel and are stored with the overrides, but no operator sets one.
    suspensions: BTreeMap<(String, Suspension), SuspensionRecord>,
    names: ServiceNames,
    /// The configured backends, once they are known.
    backends: Option<Arc<BTreeSet<(ServiceKey, BackendKey)>>>,
    /// The time of the last [`Self::poll_due`]. All deadlines up to then have been reported.
    polled_at: Option<Instant>,
}

impl Overrides {
    /// Sets the identities and names of the configured services.
    pub fn set_services(&mut self, services: impl IntoIterator<Item = (ServiceKey, String)>) {
        self.names.configure(services);
        self.prune_names();
    }

    /// Returns a service's name. A removed service that still has records keeps its last name.
    pub fn service_name(&self, service: ServiceKey) -> &str {
        self.names.name(service)
    }

    /// Formats a subject for messages.
    pub fn describe(&self, subject: &OverrideSubject) -> String {
        match subject {
            OverrideSubject::Backend(service, backend) => {
                format!("backend {backend} of service {}", self.names.name(*service))
            }
            OverrideSubject::Member(id) => format!("member {id}"),
            OverrideSubject::Site(name) => format!("site {name}"),
            OverrideSubject::Block(Block { service: None, prefix }) => format!("{prefix} in all services"),
            OverrideSubject::Block(Block { service: Some(service), prefix }) => {
                format!("{prefix} in service {}", self.names.name(*service))
            }
        }
    }

    /// Sets an override on an operator's request. `wall_ms` is the Unix time in milliseconds.
    pub fn set(&mut self, now: Instant, wall_ms: u64, member: MemberId, request: OverrideRequest) {
        // The new version exceeds all known ones, so that it wins even if another member's clock is ahead.
        let newest = self.records.values().map(|record| record.version.at_ms).max().unwrap_or_default();
        self.insert(now, Version { at_ms: wall_ms.max(newest.saturating_add(1)), member: member.0 }, request);
    }

    /// Sets an override that loses against any that an operator has set meanwhile on another member. Its version is just
    /// above that of the record it replaces, and so is no time of day.
    pub fn set_yielding(&mut self, now: Instant, member: MemberId, request: OverrideRequest) {
        let replaced = self.records.get(&request.subject).map_or(0, |record| record.version.at_ms);
        // A replaced weight names its drain by the version, and 0.9 merges only distinct ones.
        let taken: BTreeSet<Version> = self.records.values().map(|record| record.version).collect();
        let mut versions =
            (replaced.saturating_add(1)..=u64::MAX).map(|at_ms| Version { at_ms, member: member.0 });
        if let Some(version) = versions.find(|version| !taken.contains(version)) {
            self.insert(now, version, request);
        }
    }

    /// Stores a request as its subject's record, and evicts the least needed records if there are then too many (see
    /// `limit`). Does nothing if the table is so full that an override in use would have to be evicted.
    fn insert(&mut self, now: Instant, version: Version, request: OverrideRequest) {
        if !self.has_room_for(now, std::slice::from_ref(&request)) {
            return;
        }
        let OverrideRequest { subject, value, author, lasts, deadline } = request;
        let after = |time: Duration| now + time.min(MAX_DURATION);
        // A drain remembers the weight that it replaces, so that the weight can return afterwards. An inactive record
        // counts too if it remembers a weight: it is an expired drain whose weight has not been restored yet.
        let before = self.records.get(&subject).filter(|set| set.is_active(now) || set.replaced.is_some());
        let replaced = before.filter(|_| value == OverrideValue::Drain).and_then(|set| set.weight(now));
        let record = Override {
            replaced,
            version,
            value,
            author,
            ends: lasts.map(after),
            resets: deadline.map(after),
        };
        self.records.insert(subject, record);
        self.evict(now);
    }

    /// Merges another member's records. For each subject, the record with the higher version wins. Returns the subjects
    /// whose override has changed.
    pub fn merge(&mut self, now: Instant, mut received: WireOverrides) -> Vec<OverrideSubject> {
        let mut changed = self.merge_blocks(now, std::mem::take(&mut received.blocks));
        changed.extend(self.merge_sites(now, std::mem::take(&mut received.sites)));
        self.merge_suspensions(std::mem::take(&mut received.suspensions));
        let replaced_weights = std::mem::take(&mut received.replaced_weights);
        for (record, identity, port) in received.into_entries() {
            let WireOverride { subject, version, word: value, author, ends_in_ms, resets_in_ms } = record;
            let name = if let WireSubject::Backend(service, _) = &subject { service.len() } else { 0 };
            if name > MAX_NAME || author.len() > MAX_NAME {
                continue;
            }
            let subject = match (subject, identity) {
                (WireSubject::Member(id), _) => OverrideSubject::Member(id),
                (WireSubject::Backend(name, address), Some(WireIdentity { service, .. })) => {
                    self.names.learn(service, &name);
                    OverrideSubject::Backend(service, BackendKey { address, port })
                }
                (WireSubject::Backend(..), None) => continue,
            };
            if self.records.get(&subject).is_some_and(|known| known.version >= version) {
                continue;
            }
            let after = |ms| self.deadline(now, ms);
            let record = Override {
                version,
                value,
                author,
                ends: ends_in_ms.map(after),
                resets: resets_in_ms.map(after),
                replaced: None,
            };
            self.records.insert(subject.clone(), record);
            changed.push(subject);
        }
        self.merge_replaced_weights(now, replaced_weights);
        self.evict(now);
        // A peer may still have a block's record that was evicted here.
        changed.retain(|subject| {
            !matches!(subject, OverrideSubject::Block(_)) || self.records.contains_key(subject)
        });
        changed
    }

    /// Returns all records in the form that members exchange.
    pub fn to_wire(&self, now: Instant) -> WireOverrides {
        let left = |at: Instant| at.saturating_duration_since(now).as_millis() as u64;
        let mut wire = WireOverrides {
            replaced_weights: self.replaced_weights_to_wire(now),
            suspensions: self.suspensions_to_wire(),
            ..Default::default()
        };
        for (subject, record) in &self.records {
            let encode = |subject| WireOverride {
                subject,
                version: record.version,
                word: record.value,
                author: record.author.clone(),
                ends_in_ms: record.ends.map(left),
                resets_in_ms: record.resets.map(left),
            };
            let (service, BackendKey { address, port }) = match *subject {
                OverrideSubject::Backend(service, backend) => (service, backend),
                OverrideSubject::Member(id) => {
                    wire.records.push(encode(WireSubject::Member(id)));
                    wire.identities.push(None);
                    continue;
                }
                OverrideSubject::Site(ref name) => {
                    wire.sites.push(WireSite {
                        name: name.clone(),
                        version: record.version,
                        is_drained: record.value == OverrideValue::Drain,
                        author: record.author.clone(),
                        ends_in_ms: record.ends.map(left),
                    });
                    continue;
                }
                OverrideSubject::Block(block) => {
                    wire.blocks.push(self.block_to_wire(block, record, record.ends.map(left)));
                    continue;
                }
            };
            let identity = WireIdentity { service, is_inferred: false };
            let record = encode(WireSubject::Backend(self.names.name(service).to_owned(), address));
            if let Some(port) = port {
                wire.nat.push(WireNatOverride { record, identity, port });
            } else {
                wire.records.push(record);
                wire.identities.push(Some(identity));
            }
        }
        wire
    }

    /// Returns the expiries and drain deadlines that have passed since the previous call.
    pub fn poll_due(&mut self, now: Instant) -> Vec<(OverrideSubject, Due)> {
        let since = self.polled_at.replace(now);
        let is_new =
            |at: &Option<Instant>| at.is_some_and(|at| at <= now && since.is_none_or(|since| since < at));
        let mut due = Vec::new();
        for (subject, record) in self.records.iter().filter(|(_, record)| record.value != OverrideValue::File)
        {
            if is_new(&record.ends) {
                due.push((subject.clone(), Due::Ends));
            } else if is_new(&record.resets) && record.is_active(now) {
                due.push((subject.clone(), Due::Resets));
            } else if is_new(&record.stops_resetting()) && record.is_active(now) {
                due.push((subject.clone(), Due::StopsResetting));
            }
        }
        due
    }

    /// Returns the active override of `subject`.
    pub fn get(&self, now: Instant, subject: &OverrideSubject) -> Option<&Override> {
        self.records.get(subject).filter(|record| record.is_active(now))
    }

    /// Returns false if `request` only repeats what is in force. A new duration or deadline is a change.
    pub fn is_changed_by(&self, now: Instant, request: &OverrideRequest) -> bool {
        let Some(set) = self.get(now, &request.subject) else { return request.value != OverrideValue::File };
        let is_timed = set.ends.or(set.resets).is_some() || request.lasts.or(request.deadline).is_some();
        set.value != request.value || is_timed || set.cause().is_some()
    }

    /// Returns the record of `subject`, also if it was cleared or has expired.
    pub fn latest(&self, subject: &OverrideSubject) -> Option<&Override> {
        self.records.get(subject)
    }

    /// Iterates over the active overrides.
    pub fn active(&self, now: Instant) -> impl Iterator<Item = (&OverrideSubject, &Override)> {
        self.records.iter().filter(move |(_, record)| record.is_active(now))
    }

    /// Returns true if there are no records, active or not.
    pub fn is_empty(&self) -> bool {
        self.records.is_empty() && self.suspensions.is_empty()
    }

    /// Returns a member's effective weight, given the weight in its file.
    pub fn weight_of(&self, now: Instant, member: MemberId, configured: u32) -> u32 {
        match self.get(now, &OverrideSubject::Member(member.0)).map(|record| record.value) {
            None | Some(OverrideValue::File | OverrideValue::Block) => configured,
            Some(OverrideValue::Drain) => 0,
            Some(OverrideValue::Weight(weight)) => weight,
        }
    }

    /// Returns the service's backends whose drain deadline has passed, including those that the file no longer lists.
    pub fn overdue(&self, now: Instant, service: ServiceKey) -> Vec<BackendKey> {
        let due = self.records.iter().filter(|(_, record)| record.is_resetting(now));
        due.filter_map(|(subject, _)| match subject {
            OverrideSubject::Backend(key, backend) if *key == service => Some(*backend),
            _ => None,
        })
        .collect()
    }

    /// Converts a received duration. A deadline that has passed is backdated, so that [`Self::poll_due`] does not report
    /// it as new.
    fn deadline(&self, now: Instant, left_ms: u64) -> Instant {
        if left_ms == 0 {
            self.polled_at.unwrap_or(now)
        } else {
            now + Duration::from_millis(left_ms).min(MAX_DURATION)
        }
    }

    /// Forgets the names of the services that are neither configured nor the subject of a record.
    fn prune_names(&mut self) {
        let service = |subject: &OverrideSubject| match subject {
            OverrideSubject::Backend(service, _) => Some(*service),
            OverrideSubject::Block(block) => block.service,
            OverrideSubject::Member(_) | OverrideSubject::Site(_) => None,
        };
        let needed: BTreeSet<ServiceKey> = self.records.keys().filter_map(service).collect();
        self.names.prune(|service| needed.contains(service));
    }
}

/// A deadline of an override that has passed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Due {
    /// The override expired, so the file's value applies again.
    Ends,
    /// The drain deadline passed, so the backend's connections are now reset.
    Resets,
    /// The drain is about to expire, so the backend's connections are no longer reset.
    StopsResetting,
}

#[cfg(test)]
mod tests;
