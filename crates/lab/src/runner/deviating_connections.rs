//! Measures the share of *deviating* connections. These are not on their hashed backend, so they depend on flow
//! records.

use phalanx_forwarder::BackendKey;

use super::super::hashed_backend::HashedBackendTable;
use super::super::member::BackendLine;
use super::super::metrics;
use super::super::network::site_of_client;
use super::{GUE_PORT, Lab};

/// The number of flows for which the lab checks that a member computes the same hashed backend.
const CROSS_CHECKS: usize = 4;

impl Lab {
    /// Returns the share of open connections that are not on their current hashed backend.
    pub fn deviating_share(&mut self) -> Option<f64> {
        let (table, live) = (self.hashed_backends()?, self.traffic.as_ref()?.ledger().live());
        if !std::mem::replace(&mut self.cross_checked, true) {
            self.cross_check(0);
        }
        table.deviating_share(&live)
    }

    /// Reports a problem if a member disagrees with the lab on the hashed backend of some connections. The members take
    /// turns, starting with the one at index `first`.
    pub(super) fn cross_check(&mut self, first: usize) {
        let (Some(table), Some(traffic)) = (self.hashed_backends(), &self.traffic) else { return };
        let target = self.world.target();
        for (turn, live) in traffic.ledger().live().iter().take(CROSS_CHECKS).enumerate() {
            let source = live.source;
            let enters = |index: &usize| {
                !self.options.has_owners_at_entry()
                    || self.world.members[*index].site == site_of_client(source.ip())
            };
            let ready = |index: &usize| self.scraper.is_ready(*index);
            let Some(index) = self.members_from(first + turn).filter(enters).find(ready) else { continue };
            let path = format!("/v1/explain?src={source}&dst={target}&protocol=tcp");
            let answer = metrics::ask::<serde_json::Value>(&self.world.members[index].netns, &path);
            let theirs =
                answer.and_then(|answer| answer["consistent_backend"].as_str()?.parse::<BackendKey>().ok());
            let ours = table.backend_of(source).map(|number| self.backend_key(number));
            if theirs.is_some() && theirs != ours {
                self.problems.push(format!(
                    "the lab and member {} disagree on the hashed backend of {source}: {ours:?}, {theirs:?}",
                    index + 1
                ));
                break;
            }
        }
    }

    /// Returns the members' current backend table, unless there are no members or no usable backends, or the table
    /// depends on the members' history.
    fn hashed_backends(&self) -> Option<HashedBackendTable> {
        if ["affinity", "slow_start"].iter().any(|setting| self.options.service_lines.contains(setting)) {
            return None;
        }
        // An unhealthy backend gets no new flows, like a drained one.
        let usable: Vec<BackendLine> = self
            .backends
            .iter()
            .map(|line| BackendLine { drain: line.drain || self.failing.contains(&line.number), ..*line })
            .collect();
        let port = self.backend_key(1).port.unwrap_or(GUE_PORT);
        (!self.options.direct && usable.iter().any(|line| !line.drain)).then(|| {
            HashedBackendTable::new(
                self.world.target(),
                (self.options.method(), port),
                self.options.affinity,
                &usable,
            )
        })
    }
}
