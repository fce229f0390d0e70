//! What others see of this member: its metadata in the gossip, and its status in the admin API.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_membership::{Digest, Warning};

use super::{ControlDriver, Shown};
use crate::config::Config;
use crate::daemon::membership::Command;
use crate::daemon::neighbours::NeighbourDriver;
use crate::daemon::notices::Weight;
use crate::daemon::status::Status;

/// A warning that was said once is shown for this long.
const WARNING_KEPT: Duration = Duration::from_secs(60);

/// What clients send at the most: Ethernet's MTU.
const CLIENT_MTU: u16 = 1500;

/// What the view shows is said once it has held for this long: a member that dies fails its echoes first, and a reload reaches one member
/// after the other.
const STANDS_AFTER: Duration = Duration::from_secs(5);

impl ControlDriver {
    pub(super) fn publish_metadata(&mut self) {
        let counters = self.forwarder.counters();
        self.state.fullness.look(Instant::now(), counters.table_full, &self.shared.notices);
        self.metadata.weight = self.state.reach.weight(self.config.member.weight);
        self.metadata.flows = counters.flows;
        self.metadata.unprotected = self.core.replicator().unprotected() as u64;
        self.metadata.backends = self.shown().backends;
        self.membership.command(Command::Metadata(self.metadata.clone()));
    }

    /// Tells the others at once when this member can answer neighbours for other addresses than before.
    pub(super) fn publish_offer(&mut self) {
        let offer = self.neighbours.as_ref().and_then(NeighbourDriver::offer);
        if offer != self.metadata.answers {
            self.metadata.answers = offer;
            self.publish_metadata();
        }
    }

    /// What is shown of the configuration, which takes its time to make for a long one.
    fn shown(&mut self) -> Shown {
        let (config, written) = (&self.config, &self.written);
        let make = || Shown {
            services: Arc::new(config.services.clone()),
            // Members whose files are the same must not be told that they differ while they hear of an override one after the other.
            backends: Digest(
                Config { services: written.services.clone(), ..config.clone() }.cluster_digests().backends,
            ),
        };
        self.state.shown.get_or_insert_with(make).clone()
    }

    /// Says where the path to a peer is too narrow for hand-offs of full-size packets, and what to set.
    pub(super) fn check_paths(&mut self, now: Instant) {
        if self.config.cluster.handoff_fragment != Some(false) {
            return;
        }
        let family = if self.config.member.address.is_ipv4() { 4 } else { 6 };
        let needed = CLIENT_MTU + phalanx_flow::encap::hand_off_overhead(family);
        for peer in self.state.links.keys() {
            let Some(mtu) = self.peers.path_mtu(*peer).filter(|mtu| *mtu < needed) else { continue };
            let sentence = format!(
                "the path to member {peer} takes packets of {mtu} bytes, and hand-offs of full-size packets need {needed}: \
                 set the MTU between members to 1600, or leave cluster.handoff_fragment out"
            );
            if self.state.warnings.insert(sentence.clone(), now).is_none() {
                tracing::warn!("{sentence}");
            }
        }
    }

    /// Says what the view shows that the operator should mend, for as long as it does.
    pub(super) fn say_what_stands(&mut self, now: Instant) {
        let view = Arc::clone(self.core.view());
        let mut stands: BTreeMap<String, String> = BTreeMap::new();
        for member in view.members.iter().filter(|member| member.id != self.config.member.id && member.known)
        {
            if member.metadata.backends != self.metadata.backends {
                let sentence = Warning::BackendsDiffer(member.id).to_string();
                stands.insert(format!("backends of {}", member.id), sentence);
            }
            // Who does not answer gossip either is simply not there.
            if member.echo_failing && !member.suspected {
                stands.insert(format!("echoes of {}", member.id), Warning::EchoFails(member.id).to_string());
            }
        }
        if view.distrusts_itself {
            stands.insert("own links".to_owned(), Warning::DistrustsItself.to_string());
        }
        let notices = &self.shared.notices;
        self.state.stands.retain(|topic, _| {
            let still = stands.contains_key(topic);
            if !still {
                notices.clear(topic);
            }
            still
        });
        for (topic, sentence) in stands {
            let since = self.state.stands.entry(topic.clone()).or_insert(now);
            if now.duration_since(*since) >= STANDS_AFTER {
                notices.set(&topic, Weight::Warning, &sentence);
            }
        }
    }

    pub(super) fn publish_status(&mut self, now: Instant) {
        self.state.warnings.retain(|_, at| now.duration_since(*at) < WARNING_KEPT);
        self.state.counters.lost_members = self.state.lost.len() as u64;
        let status = Status {
            at: now,
            view: Arc::clone(self.core.view()),
            warnings: self.state.warnings.keys().cloned().collect(),
            services: self.shown().services,
            written: Arc::clone(&self.written),
            overrides: Arc::clone(&self.state.exchange.overrides),
            health: Arc::clone(&self.health),
            fail_open: Arc::clone(&self.state.fail_open),
            unresolved: self.next_hops.unresolved(),
            table: self.core.planner().rows.current(),
            unprotected: self.core.replicator().unprotected() as u64,
            lacks_backups: self.core.replicator().lacks_backups(now),
            repair: *self.core.repair_counters(),
            replication: *self.core.replicator().counters(),
            replication_pending: self.core.replicator().pending() as u64,
            transfers: self.core.replicator().transfers().collect(),
            view_changes: self.core.view_changes(),
            counters: self.state.counters.clone(),
            lost: self
                .state
                .lost
                .iter()
                .map(|(id, at)| (*id, self.state.addresses.get(id).copied(), *at))
                .collect(),
        };
        self.shared.status.store(Arc::new(status));
    }
}
