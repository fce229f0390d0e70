//! Reloads the configuration of a running member. A reload applies completely or not at all.

use std::sync::Arc;
use std::time::Instant;

use anyhow::Context as _;
use phalanx_admin::ChangeLevel;
use phalanx_membership::KeyRing;

use super::backends::{Selection, services};
use super::{ControlDriver, FileConfig};
use crate::daemon::file_config::with_overrides;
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

/// A reload that only the forwarder can still refuse.
pub(super) struct Reload {
    pub(super) config: Config,
    keys: KeyRing,
    /// The sections whose changes need a restart.
    waiting: Vec<&'static str>,
}

impl ControlDriver {
    /// Runs the steps of a reload that can fail before its tables are built, and selects its backends. Changes nothing.
    pub(super) fn begin_reload(&mut self, new: Config) -> anyhow::Result<(Reload, Selection)> {
        let waiting = self.config.needs_restart(&new);
        let config = reloaded(&self.config, new);
        let keys = KeyRing::new(config.cluster.keys.iter().map(|key| key.0).collect())
            .context("cluster.key_file")?;
        self.checks.prepare(&config)?;
        let services = with_overrides(&self.state.exchange.overrides, Instant::now(), &config.services);
        let effective = Config { services, ..config.clone() };
        let health = self.health.next(&effective.services, self.checks.health_after_reload(&effective));
        Ok((Reload { config, keys, waiting }, Selection::new(&effective, health)))
    }

    /// Reports a reload that changed nothing, and returns the reason.
    pub(super) fn refuse_reload(&mut self, error: &anyhow::Error) -> String {
        let error = format!("{error:#}");
        self.state.counters.reloads_refused += 1;
        tracing::error!(error, "reload refused; keeping the previous configuration");
        self.shared.notices.history().add(ChangeLevel::Error, &format!("reload refused: {error}"));
        error
    }

    /// Puts a reload in force. After an error nothing has changed.
    pub(super) fn finish_reload(&mut self, reload: Reload, selection: Selection) -> anyhow::Result<()> {
        let (now, Reload { config: new, keys, waiting }) = (Instant::now(), reload);
        self.core.reconfigure(now, &services(&new), &selection.usable)?;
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
        self.apply_backends(selection);
        self.membership.command(Command::SharedSettings(self.config.cluster_digests().shared()));
        // Gossip first: it decrypts with every key of the file, so the order among members does not matter.
        self.membership.command(Command::Keys(keys.clone()));
        if old.cluster.keys != self.config.cluster.keys {
            self.core.set_keys(&keys);
        }
        if let Some(l2_announcer) = &self.l2_announcer {
            l2_announcer.set_keys(&keys);
        }
        self.publish_metadata();
        self.warn_overridden();
        self.state.counters.reloads += 1;
        tracing::info!(services = self.config.services.len(), "configuration reloaded");
        self.shared.notices.history().add(ChangeLevel::Info, "configuration reloaded");
        Ok(())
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
