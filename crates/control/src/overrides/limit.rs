//! Bounds the number of records, without ending an override that is in use.
//!
//! Members send all their records in each exchange, so the table must stay small. Expired and cleared records are
//! evicted first, and then those of backends that no service has.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use phalanx_forwarder::{BackendKey, ServiceKey};

use super::blocks::MAX_BLOCK_RECORDS;
use super::{Override, OverrideRequest, OverrideSubject, OverrideValue, Overrides, Version};

/// The most records kept besides those of blocks, including inactive ones. Members send all of them in each exchange.
pub const MAX_RECORDS: usize = 4096;

/// The order in which records are evicted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Inactive(Version),
    /// A block, or an override of a backend that no service has.
    Expendable(Version),
    /// An active override of a configured backend, a member or a site. Only concurrent requests exceed the limit with
    /// these. The newest is evicted, as if it had been refused.
    InUse(Reverse<Version>),
}

impl Overrides {
    /// Sets the configured backends. Until then, all count as configured.
    pub fn set_backends(&mut self, backends: BTreeSet<(ServiceKey, BackendKey)>) {
        self.backends = Some(Arc::new(backends));
    }

    /// Returns false if storing `requests` would exceed [`MAX_RECORDS`], even after evicting every record that is not
    /// in use.
    pub fn has_room_for(&self, now: Instant, requests: &[OverrideRequest]) -> bool {
        let is_new = |request: &&OverrideRequest| {
            matches!(request.value, OverrideValue::Drain | OverrideValue::Weight(_))
                && self.get(now, &request.subject).is_none()
        };
        let added = requests.iter().filter(is_new).count();
        let in_use = self
            .records
            .iter()
            .filter(|(subject, record)| matches!(self.rank(now, subject, record), Rank::InUse(_)));
        self.records.len() + added <= MAX_RECORDS || in_use.count() + added <= MAX_RECORDS
    }

    /// Evicts the records beyond the limits. Blocks have a limit of their own, so that many of them cannot displace a drain.
    pub(super) fn evict(&mut self, now: Instant) {
        for (of_blocks, limit) in [(false, MAX_RECORDS), (true, MAX_BLOCK_RECORDS)] {
            if self.records.len() <= limit {
                continue;
            }
            let records = self
                .records
                .iter()
                .filter(|(subject, _)| matches!(subject, OverrideSubject::Block(_)) == of_blocks);
            let mut ranked: Vec<_> =
                records.map(|(subject, record)| (self.rank(now, subject, record), subject.clone())).collect();
            ranked.sort_unstable();
            for (_, subject) in &ranked[..ranked.len().saturating_sub(limit)] {
                self.records.remove(subject);
            }
        }
        self.prune_names();
    }

    /// The record's place in the order of eviction. The lowest rank is evicted first.
    fn rank(&self, now: Instant, subject: &OverrideSubject, record: &Override) -> Rank {
        let is_absent = |backend| self.backends.as_ref().is_some_and(|backends| !backends.contains(&backend));
        match subject {
            _ if !record.is_active(now) => Rank::Inactive(record.version),
            OverrideSubject::Block(_) => Rank::Expendable(record.version),
            OverrideSubject::Backend(service, backend) if is_absent((*service, *backend)) => {
                Rank::Expendable(record.version)
            }
            OverrideSubject::Backend(..) | OverrideSubject::Member(_) | OverrideSubject::Site(_) => {
                Rank::InUse(Reverse(record.version))
            }
        }
    }
}
