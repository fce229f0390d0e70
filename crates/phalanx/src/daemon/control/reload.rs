//! Validates a change of one of the sources of a running member's configuration. A reload applies completely or not
//! at all.

use std::sync::Arc;

use anyhow::Context as _;
use phalanx_admin::ChangeLevel;
use phalanx_config::{Config, ServiceSpec, unsupported_setting};
use phalanx_control::Service;
use phalanx_membership::{KeyRing, View};
use phalanx_services::{Configured, KubernetesServices, PeerServers};
use phalanx_status::named;

use super::backends::planned;
use super::events::EventLog;

/// The new contents of one of the sources of the configuration.
pub(super) enum NewSource {
    File(Box<Config>),
    Applied(Arc<Vec<ServiceSpec>>),
    Kubernetes(Arc<KubernetesServices>),
    /// The peers' servers, which every reload includes.
    PeerServers,
}

/// A valid reload, which is not in force yet.
pub(super) struct Reload {
    /// The file, without the changes that need a restart.
    pub(super) file: Arc<Config>,
    pub(super) configured: Arc<Configured>,
    /// The services of `configured`, for the planner.
    pub(super) planned: Vec<Service>,
    pub(super) is_of_file: bool,
    pub(super) keys: KeyRing,
    /// The sections whose changes need a restart.
    waiting: Vec<&'static str>,
}

impl Reload {
    /// Combines `new` with the other sources, which `file` and `configured` have.
    pub(super) fn new(
        file: &Arc<Config>,
        configured: &Configured,
        new: NewSource,
        view: &View,
        peer_servers: &Arc<PeerServers>,
    ) -> anyhow::Result<Self> {
        let is_of_file = matches!(new, NewSource::File(_));
        let (mut file, mut waiting) = (Arc::clone(file), Vec::new());
        let (mut applied, mut kubernetes) =
            (Arc::clone(&configured.applied), Arc::clone(&configured.kubernetes));
        match new {
            NewSource::File(new) => {
                // The catalog checks this before it accepts an edit.
                let members = view.members.iter();
                let members =
                    members.map(|member| (named(member.id), member.address.ip(), &*member.metadata.version));
                if let Some(refusal) = unsupported_setting(&new.services, members) {
                    anyhow::bail!(refusal);
                }
                waiting = file.needs_restart(&new);
                file = Arc::new(file.reloaded(*new));
            }
            NewSource::Applied(new) => applied = new,
            NewSource::Kubernetes(new) => kubernetes = new,
            NewSource::PeerServers => {}
        }
        let keys =
            KeyRing::new(file.cluster.keys.iter().map(|key| key.0).collect()).context("cluster.key_file")?;
        let configured = Arc::new(
            Configured::new(&file, applied, kubernetes).with_peer_servers(&file, Arc::clone(peer_servers)),
        );
        Ok(Self {
            planned: planned(&file, &configured.services),
            file,
            configured,
            is_of_file,
            keys,
            waiting,
        })
    }

    /// Reports that a reload of the file is in force. The other sources report their changes themselves.
    pub(super) fn report_applied(&self, log: &mut EventLog) {
        if !self.waiting.is_empty() {
            tracing::warn!(
                sections = self.waiting.join(", "),
                "some configuration changes need a restart; all others were applied"
            );
        }
        if self.is_of_file {
            log.counters.reloads += 1;
            tracing::info!(services = self.configured.services.len(), "configuration reloaded");
            log.add_to_history(phalanx_admin::EventKind::Other, ChangeLevel::Info, "configuration reloaded");
        }
    }
}

/// Returns the reason why a reload changed nothing. For the file it is also reported here.
pub(super) fn refuse(is_of_file: bool, error: &anyhow::Error, log: &mut EventLog) -> String {
    let error = format!("{error:#}");
    if is_of_file {
        tracing::error!(error, "reload refused; keeping the previous configuration");
        log.count_refused_reload(&error);
    }
    error
}
