//! Reloads the configuration of a running member. A reload applies completely or not at all.

use std::sync::Arc;
use std::time::Instant;

use anyhow::Context as _;
use phalanx_admin::ChangeLevel;
use phalanx_membership::KeyRing;

use super::backends::{services, usable_of};
use super::{ControlDriver, FileConfig};
use crate::daemon::membership::Command;
use phalanx_config::{ClusterConfig, Config, ForwarderConfig, MemberConfig};

/// Merges the reloadable settings of `new` into `old`. Settings that need a restart keep their old values.
fn reloaded(old: &Config, new: Config) -> Config {
    Config {
        services: new.services,
        member: MemberConfig { weight: new.member.weight, ..old.member.clone() },
        cluster: ClusterConfig { keys: new.cluster.keys, ..old.cluster.clone() },
        forwarder: ForwarderConfig { syn_flood_rate: new.forwarder.syn_flood_rate, ..old.forwarder.clone() },
        ..old.clone()
    }
}

impl ControlDriver {
    /// Applies a configuration, or returns the reason why nothing was changed.
    pub(super) fn reload(&mut self, new: Config) -> Result<(), String> {
        let now = Instant::now();
        let waiting = self.config.needs_restart(&new);
        let new = reloaded(&self.config, new);
        let keys = match self.try_reload(now, &new) {
            Ok(keys) => keys,
            Err(error) => {
                let error = format!("{error:#}");
                self.state.counters.reloads_refused += 1;
                tracing::error!(error, "reload refused; keeping the previous configuration");
                self.shared.notices.history().add(ChangeLevel::Error, &format!("reload refused: {error}"));
                return Err(error);
            }
        };
        if !waiting.is_empty() {
            tracing::warn!(
                sections = waiting.join(", "),
                "some configuration changes need a restart; all others were applied"
            );
        }
        let old = std::mem::replace(&mut self.config, new);
        if old.forwarder.syn_flood_rate != self.config.forwarder.syn_flood_rate {
            self.forwarder.set_syn_flood_rate(self.config.forwarder.syn_flood_rate);
        }
        self.name_services();
        self.warn_left_behind(&old.services);
        if let Err(error) = self.checks.reload(&self.config) {
            tracing::error!(%error, "cannot reload health checks");
        }
        self.file_config = Arc::new(FileConfig::of(&self.config));
        self.apply_to_config(now);
        self.update_backends();
        self.membership.command(Command::SharedSettings(self.config.cluster_digests().shared()));
        // Gossip first: it decrypts with every key of the file, so the order among members does not matter.
        self.membership.command(Command::Keys(keys.clone()));
        self.core.set_keys(&keys);
        if let Some(l2_announcer) = &self.l2_announcer {
            l2_announcer.set_keys(&keys);
        }
        self.publish_metadata();
        self.warn_overridden();
        self.state.counters.reloads += 1;
        tracing::info!(services = self.config.services.len(), "configuration reloaded");
        self.shared.notices.history().add(ChangeLevel::Info, "configuration reloaded");
        // Publish now, so that a client that reads the status right after its reload sees the change.
        self.publish_status(Instant::now());
        Ok(())
    }

    /// Runs every step of a reload that can fail, and returns the new keys. Only the last step changes anything: it
    /// puts the new services in force in the forwarder.
    fn try_reload(&mut self, now: Instant, new: &Config) -> anyhow::Result<KeyRing> {
        let keys =
            KeyRing::new(new.cluster.keys.iter().map(|key| key.0).collect()).context("cluster.key_file")?;
        self.checks.prepare(new)?;
        let new = Config {
            services: crate::daemon::file_config::with_overrides(
                &self.state.exchange.overrides,
                now,
                &new.services,
            ),
            ..new.clone()
        };
        let health = self.health.next(&new.services, self.checks.health_after_reload(&new));
        let usable = |service| usable_of(&new, service, &new.member.site, &health);
        let usable: Vec<_> = new.services.iter().map(usable).collect();
        self.core.reconfigure(now, &services(&new), &usable)?;
        Ok(keys)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use phalanx_config::ClusterKey;
    use phalanx_config::fixtures::small;

    #[test]
    fn reload_applies_only_reloadable_settings() {
        let old = small("");
        let mut new = old.clone();
        new.member.address = "10.9.1.99".parse().expect("an address");
        new.member.weight += 1;
        new.cluster.gossip_port += 1;
        new.cluster.keys = vec![ClusterKey([9; 32])];
        new.forwarder.max_flows += 1;
        new.forwarder.syn_flood_rate += 1;
        new.admin.listen.set_port(1);
        new.log.level = "error".to_owned();
        new.services[0].backends[0].weight += 1;
        let waiting = old.needs_restart(&new);
        let reloaded = reloaded(&old, new.clone());
        assert_eq!(waiting, ["[member]", "[cluster]", "[forwarder]", "[admin]", "[log]"]);
        assert_eq!(old.needs_restart(&reloaded), [""; 0]);
        assert_eq!(reloaded.member.address, old.member.address);
        assert_eq!(reloaded.member.weight, new.member.weight);
        assert_eq!(reloaded.cluster.keys, new.cluster.keys);
        assert_eq!(reloaded.forwarder.syn_flood_rate, new.forwarder.syn_flood_rate);
        assert_eq!(reloaded.services, new.services);
    }
}
