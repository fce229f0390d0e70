//! Stands in for the module `kubernetes` in a build without that feature, which refuses the section `[kubernetes]`.

use std::future::{Ready, ready};
use std::sync::Arc;

use phalanx_config::Config;
use phalanx_services::StateDirectory;
use tokio::sync::mpsc;

use super::ConfigMap;
use super::operator_request::Request;
use super::reloader::Reloader;
use super::state_snapshot::DaemonState;
use super::stored_state::StoredState;

/// The controller, which cannot exist in this build.
pub(super) enum Kubernetes {}

impl Kubernetes {
    pub(super) fn start(
        _: &Config,
        _: &mut StoredState,
        _: Option<Arc<StateDirectory>>,
        _: Option<ConfigMap>,
    ) -> Ready<anyhow::Result<Option<Self>>> {
        ready(Ok(None))
    }

    pub(super) fn spawn(
        &self,
        _: &Arc<Reloader>,
        _: Arc<DaemonState>,
        _: mpsc::Sender<Request>,
    ) -> anyhow::Result<()> {
        match *self {}
    }

    pub(super) const fn shutdown(&self) -> Ready<()> {
        match *self {}
    }
}

pub(super) fn complete(
    file: Config,
    _: Option<&StateDirectory>,
    _: Option<&mut ConfigMap>,
) -> Ready<anyhow::Result<Config>> {
    ready(Ok(file))
}
