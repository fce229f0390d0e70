//! Measures the share of *deviating* connections. These are not on their hashed backend, so they depend on flow
//! records.

use std::net::{IpAddr, SocketAddr};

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
        let target = self.world.target();
        // An unhealthy backend gets no new flows, like a drained one.
        let usable: Vec<BackendLine> = self
            .backends
            .iter()
            .map(|line| BackendLine { drain: line.drain || self.failing.contains(&line.number), ..*line })
            .collect();
        if usable.iter().all(|line| line.drain) {
            return None;
        }
        let table = HashedBackendTable::new(target, self.options.method(), GUE_PORT, &usable);
        let live = self.traffic.as_ref()?.ledger().live();
        if self.options.direct {
            return None;
        }
        if !self.cross_checked {
            self.cross_checked = true;
            let sources = live.iter().take(CROSS_CHECKS).map(|live| live.source);
            let sources: Vec<SocketAddr> = sources.collect();
            for source in sources {
                let enters = |index: &usize| {
                    !self.options.has_owners_at_entry()
                        || self.world.members[*index].site == site_of_client(source.ip())
                };
                let ready = |index: &usize| self.scraper.is_ready(*index);
                let Some(index) = (0..self.members.len()).filter(enters).find(ready) else { continue };
                let netns = &self.world.members[index].netns;
                let path = format!("/v1/explain?src={source}&dst={target}&protocol=tcp");
                let Ok((200, body)) = metrics::get(netns, &path) else { continue };
                let theirs = serde_json::from_str::<serde_json::Value>(&body).ok().and_then(|answer| {
                    answer["consistent_backend"].as_str().and_then(|text| text.parse::<IpAddr>().ok())
                });
                let ours = table.backend_of(source).map(|number| self.backend_address(number));
                if theirs.is_some() && theirs != ours {
                    self.problems.push(format!(
                        "the lab and member {} disagree on the hashed backend of {source}: {ours:?}, {theirs:?}",
                        index + 1
                    ));
                    break;
                }
            }
        }
        table.deviating_share(&live)
    }
}
