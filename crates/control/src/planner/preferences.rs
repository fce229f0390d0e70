//! Which backends of a service each site prefers, now and of late: a site that is lost has heard of no change since.

use std::collections::VecDeque;
use std::time::Instant;

use phalanx_flow::RankedBackend;

/// A list for each site of the cluster, in its order.
type BySite = Vec<Vec<RankedBackend>>;

/// The oldest first, each with the time from which it counts.
#[derive(Clone, Default)]
pub(super) struct Preferences(VecDeque<(Instant, BySite)>);

impl Preferences {
    pub(super) fn set(&mut self, now: Instant, lists: BySite) {
        if self.0.back().is_none_or(|(_, latest)| *latest != lists) {
            self.0.push_back((now, lists));
        }
    }

    /// Those of the site with this number at that time, or the earliest that are known.
    pub(super) fn at(&self, time: Instant, site: u8) -> Option<&[RankedBackend]> {
        let (_, lists) = self.0.iter().rfind(|(since, _)| *since <= time).or(self.0.front())?;
        lists.get(usize::from(site).checked_sub(1)?).map(Vec::as_slice)
    }

    /// Forgets those that were replaced at a time which `counts` no more.
    pub(super) fn expire(&mut self, counts: impl Fn(Instant) -> bool) {
        while self.0.get(1).is_some_and(|(since, _)| !counts(*since)) {
            self.0.pop_front();
        }
    }
}
