//! The sources of a member's configuration (the file, the catalog, Kubernetes and the peers' servers), and the
//! validation of a change to one of them.

use std::collections::HashSet;
use std::sync::Arc;

use anyhow::Context as _;
use phalanx_config::{Config, ServiceSpec, unsupported_setting};
use phalanx_control::overrides::Suspended;
use phalanx_decisions::sites::local_sites;
use phalanx_membership::{KeyRing, View};
use phalanx_services::{KubernetesServices, PeerServers};
use phalanx_status::named;

/// The contents of all sources.
#[derive(Clone)]
pub(in crate::daemon) struct Sources {
    /// The configuration file, without the changes that need a restart.
    pub(in crate::daemon) file: Arc<Config>,
    /// The file's cluster keys.
    pub(in crate::daemon) keys: KeyRing,
    pub(super) applied: Arc<Vec<ServiceSpec>>,
    pub(super) kubernetes: Arc<KubernetesServices>,
    pub(super) peer_servers: Arc<PeerServers>,
    /// The services of the other sources that the member leaves out.
    pub(in crate::daemon) suspended: Suspended,
    /// The services have the defaults of version 0.9. See [`Inputs::has_previous_release`](super::Inputs).
    pub(super) has_previous_release: bool,
}

/// The new contents of one source.
pub(in crate::daemon) enum NewSource {
    File(Box<Config>),
    Applied(Arc<Vec<ServiceSpec>>),
    Kubernetes(Arc<KubernetesServices>),
    Suspended(Suspended),
}

impl Sources {
    /// Returns the sources of a starting member, which knows no peer's servers.
    pub(in crate::daemon) fn new(
        file: Arc<Config>,
        applied: Arc<Vec<ServiceSpec>>,
        kubernetes: Arc<KubernetesServices>,
    ) -> anyhow::Result<Self> {
        let keys = key_ring(&file)
            .with_context(|| format!("cluster.key_file {}", file.cluster.key_file.display()))?;
        Ok(Self {
            file,
            keys,
            applied,
            kubernetes,
            peer_servers: Arc::default(),
            suspended: Suspended::default(),
            has_previous_release: false,
        })
    }

    /// Returns these sources with one of them replaced by `new`. Fails if `new` is invalid, or if a member of `view`
    /// could not run with it.
    pub(super) fn with(&self, new: NewSource, view: &View) -> anyhow::Result<Self> {
        let mut sources = self.clone();
        match new {
            NewSource::File(new) => {
                // The previous release may lack a setting. Only the file needs this check, because the catalog makes it
                // before it accepts an edit.
                let members = view.members.iter();
                let members =
                    members.map(|member| (named(member.id), member.address.ip(), &*member.metadata.version));
                if let Some(refusal) = unsupported_setting(&new.services, members) {
                    anyhow::bail!(refusal);
                }
                sources.file = Arc::new(self.file.reloaded(*new));
                let hosts = sources
                    .file
                    .shared_hosts()
                    .with_peers(view.members.iter().map(|member| member.address.ip()));
                if let Some(conflict) = hosts.new_conflict(self.services(), sources.services()) {
                    anyhow::bail!(conflict);
                }
                if sources.file.has_local_sites()
                    && !self.file.has_local_sites()
                    && let Some(obstacle) = local_sites::obstacle(&sources.file, &self.applied, view)
                {
                    anyhow::bail!("cluster.owner_site cannot become \"local\" yet: {obstacle}");
                }
                sources.keys = key_ring(&sources.file).context("cluster.key_file")?;
            }
            NewSource::Applied(new) => sources.applied = new,
            NewSource::Kubernetes(new) => sources.kubernetes = new,
            NewSource::Suspended(new) => sources.suspended = new,
        }
        Ok(sources)
    }

    /// Returns the file's services, and the applied ones that the file does not replace.
    fn services(&self) -> Vec<&ServiceSpec> {
        let in_file: HashSet<_> = self.file.services.iter().map(ServiceSpec::key).collect();
        let applied = self.applied.iter().filter(|service| !in_file.contains(&service.key()));
        self.file.services.iter().chain(applied).collect()
    }
}

fn key_ring(file: &Config) -> Result<KeyRing, phalanx_membership::KeyError> {
    KeyRing::new(file.cluster.keys.iter().map(|key| key.0).collect())
}
