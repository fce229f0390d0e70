//! Reloads the configuration of a running member, after one of its sources has changed. A reload applies
//! completely or not at all.

use std::sync::Arc;
use std::time::Instant;

use anyhow::Context as _;
use phalanx_admin::ChangeLevel;
use phalanx_config::{
    ClusterConfig, Config, ForwarderConfig, MemberConfig, ServiceSpec, unsupported_setting,
};
use phalanx_membership::{KeyRing, MemberState};
use phalanx_services::KubernetesServices;

use super::backends::{Selection, services};
use super::{Configured, ControlDriver};
use crate::daemon::membership::Command;

/// Merges the reloadable settings of `new` into `old`. Settings that need a restart keep their old values.
fn reloaded(old: &Config, new: Config) -> Config {
    Config {
        services: new.services,
        member: MemberConfig {
            weight: new.member.weight,
            advertise: new.member.advertise,
            ..old.member.clone()
        },
        cluster: ClusterConfig { keys: new.cluster.keys, ..old.cluster.clone() },
        forwarder: ForwarderConfig { syn_flood_rate: new.forwarder.syn_flood_rate, ..old.forwarder.clone() },
        ..old.clone()
    }
}

/// The new contents of one of the sources of the configuration.
pub(super) enum NewSource {
    File(Box<Config>),
    Applied(Arc<Vec<ServiceSpec>>),
    Kubernetes(Arc<KubernetesServices>),
}

/// A reload that only the forwarder can still refuse.
pub(super) struct Reload {
    pub(super) config: Config,
    configured: Configured,
    pub(super) is_of_file: bool,
    keys: KeyRing,
    /// The sections whose changes need a restart.
    waiting: Vec<&'static str>,
}

impl ControlDriver {
    /// Runs the steps of a reload that can fail before its tables are built, and selects its backends. Changes nothing.
    pub(super) fn begin_reload(&mut self, new: NewSource) -> anyhow::Result<(Reload, Selection)> {
        let is_of_file = matches!(new, NewSource::File(_));
        let unchanged_file = || Config {
            member: MemberConfig { weight: self.configured.weight, ..self.config.member.clone() },
            services: self.configured.file_services().to_vec(),
            ..self.config.clone()
        };
        let (applied, kubernetes) =
            (Arc::clone(&self.configured.applied), Arc::clone(&self.configured.kubernetes));
        let (file, applied, kubernetes) = match new {
            NewSource::File(file) => (*file, applied, kubernetes),
            NewSource::Applied(applied) => (unchanged_file(), applied, kubernetes),
            NewSource::Kubernetes(kubernetes) => (unchanged_file(), applied, kubernetes),
        };
        // The catalog refuses all changes while an old member is present.
        let members = self.core.view().members.iter();
        let members = members.map(|member| (member.id.0, member.address.ip(), &*member.metadata.version));
        if is_of_file && let Some(refusal) = unsupported_setting(&file.services, members) {
            anyhow::bail!(refusal);
        }
        let waiting = self.config.needs_restart(&file);
        let mut config = reloaded(&self.config, file);
        let configured = Configured::new(&config, applied, kubernetes);
        config.services.clone_from(&configured.services);
        let keys = KeyRing::new(config.cluster.keys.iter().map(|key| key.0).collect())
            .context("cluster.key_file")?;
        self.checks.prepare(&config)?;
        let own = self.core.view().get(config.member.id);
        self.checks.set_joining(own.is_none_or(|own| own.state == MemberState::Joining));
        let services =
            configured.effective(&self.state.exchange.overrides, Instant::now(), &self.lost_addresses());
        let effective = Config { services, ..config.clone() };
        let health = self.health.next(&effective.services, self.checks.health_after_reload(&effective));
        Ok((Reload { config, configured, is_of_file, keys, waiting }, Selection::new(&effective, health)))
    }

    /// Returns the reason why a reload changed nothing. For the file it is also reported here.
    pub(super) fn refuse_reload(&mut self, is_of_file: bool, error: &anyhow::Error) -> String {
        let error = format!("{error:#}");
        if !is_of_file {
            return error;
        }
        self.state.counters.reloads_refused += 1;
        tracing::error!(error, "reload refused; keeping the previous configuration");
        self.shared.notices.history().add(ChangeLevel::Error, &format!("reload refused: {error}"));
        error
    }

    /// Puts a reload in force. After an error nothing has changed.
    pub(super) fn finish_reload(&mut self, reload: Reload, selection: Selection) -> anyhow::Result<()> {
        let (now, Reload { config: new, configured, is_of_file, keys, waiting }) = (Instant::now(), reload);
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
        let name = |service: &ServiceSpec| (service.key(), service.name.clone());
        if is_of_file || !old.services.iter().map(name).eq(self.config.services.iter().map(name)) {
            self.name_services();
        }
        self.warn_left_behind(&old.services);
        if let Err(error) = self.checks.reload(&self.config) {
            tracing::error!(%error, "cannot reload health checks");
        }
        if !Arc::ptr_eq(&self.configured.kubernetes, &configured.kubernetes) {
            self.state.kubernetes_changed_at = Some(now);
            self.core.end_flows_of(configured.kubernetes.terminated_since(&self.configured.kubernetes));
        }
        self.configured = Arc::new(configured);
        self.apply_to_config(now);
        self.apply_backends(selection);
        self.exchange_nat_replies(now);
        self.membership.command(Command::SharedSettings(self.config.shared_settings()));
        if !is_of_file {
            self.publish_metadata();
            return Ok(());
        }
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
    use phalanx_config::ClusterKey;
    use phalanx_testkit::config::small;

    use super::*;

    #[test]
    fn reload_applies_only_reloadable_settings() {
        let old = small("");
        let mut new = old.clone();
        new.member.address = "10.9.1.99".parse().expect("an address");
        new.member.weight += 1;
        new.member.advertise = false;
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
        assert!(!reloaded.member.advertise);
        assert_eq!(reloaded.cluster.keys, new.cluster.keys);
        assert_eq!(reloaded.forwarder.syn_flood_rate, new.forwarder.syn_flood_rate);
        assert_eq!(reloaded.services, new.services);
    }
}
