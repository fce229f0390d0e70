//! The recent history of each site's preferred backends for a service. A lost site has missed all changes since it was
//! last reachable.

use std::collections::VecDeque;
use std::time::Instant;

use super::service_ranking::ServiceRanking;

/// One ranking of backends per site, in cluster order.
type BySite = Vec<ServiceRanking>;

/// The lists, oldest first, each with the time when it took effect.
#[derive(Clone, Default)]
pub(super) struct Preferences(VecDeque<(Instant, BySite)>);

impl Preferences {
    pub(super) fn push(&mut self, now: Instant, lists: BySite) {
        self.0.push_back((now, lists));
    }

    pub(super) fn has_earlier(&self) -> bool {
        self.0.len() > 1
    }

    /// The rankings that are in effect now.
    pub(super) fn latest(&self) -> &[ServiceRanking] {
        self.0.back().map_or(&[], |(_, latest)| latest)
    }

    /// Whether two sites now prefer different backends.
    pub(super) fn differ_by_site(&self) -> bool {
        self.latest().windows(2).any(|pair| pair[0] != pair[1])
    }

    /// The backends that site number `site` preferred at `time`, or else the earliest known ones.
    pub(super) fn at(&self, time: Instant, site: u8) -> Option<&ServiceRanking> {
        let (_, lists) = self.0.iter().rfind(|(since, _)| *since <= time).or(self.0.front())?;
        lists.get(usize::from(site).checked_sub(1)?)
    }

    /// Drops the lists that were replaced at a time that `counts` rejects.
    pub(super) fn expire(&mut self, counts: impl Fn(Instant) -> bool) {
        while self.0.get(1).is_some_and(|(since, _)| !counts(*since)) {
            self.0.pop_front();
        }
    }
}
