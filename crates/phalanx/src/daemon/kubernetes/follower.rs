//! Reloads the configuration whenever its ConfigMap changes.

use std::sync::Arc;
use std::time::Instant;

use phalanx_admin::ReloadTrigger;
use phalanx_kubernetes::Desired;
use phalanx_status::{Code, Condition, Reporter, Severity, condition};
use tokio::sync::watch;
use tokio::task::block_in_place;

use crate::daemon::ConfigMap;
use crate::daemon::reloader::Reloader;

/// What became of the ConfigMap's latest version on this member.
#[derive(Clone, Debug, Default)]
pub(super) struct Outcome {
    /// Why it was refused.
    pub(super) error: Option<String>,
    /// Its settings that wait for a restart.
    pub(super) needs_restart: Vec<String>,
}

/// Spawns the task, which ends with the runtime.
pub(super) fn spawn(
    config_map: ConfigMap,
    reloader: Arc<Reloader>,
    mut desired: watch::Receiver<Arc<Desired>>,
    reporter: Reporter,
) -> watch::Receiver<Outcome> {
    let (outcomes, receiver) = watch::channel(Outcome::default());
    let name = config_map.name.clone();
    let mounted = Arc::clone(&config_map.mounted);
    let mut tried = Arc::clone(&config_map.in_force);
    let (kept, to_keep) = watch::channel(Arc::clone(&tried));
    tokio::spawn(keep(config_map, to_keep));
    tokio::spawn(async move {
        loop {
            // If the member has started with the copy, this reports the errors of the mounted file.
            let latest =
                desired.borrow_and_update().config_text.clone().unwrap_or_else(|| Arc::clone(&mounted));
            if latest != tried {
                tried = latest;
                reloader.set_text(Arc::clone(&tried));
                let Some(reload) = reloader.reload(ReloadTrigger::Signal).await else { return };
                let error = reload.errors.into_iter().next();
                if reload.applied {
                    kept.send_replace(Arc::clone(&tried));
                    reporter.report(Instant::now(), restart_required(&name, &reload.needs_restart));
                    outcomes.send_replace(Outcome { error, needs_restart: reload.needs_restart });
                } else {
                    outcomes.send_modify(|outcome| outcome.error = error);
                }
            }
            if desired.changed().await.is_err() {
                return;
            }
        }
    });
    receiver
}

/// Stores each configuration that is in force. It is a task of its own, so that a hung disk holds up no reload.
async fn keep(mut config_map: ConfigMap, mut latest: watch::Receiver<Arc<str>>) {
    loop {
        let text = Arc::clone(&latest.borrow_and_update());
        if let Err(error) = block_in_place(|| config_map.keep(text)) {
            tracing::warn!(%error, "cannot store the last good configuration");
        }
        if latest.changed().await.is_err() {
            return;
        }
    }
}

fn restart_required(name: &str, settings: &[String]) -> Option<Condition> {
    if settings.is_empty() {
        return None;
    }
    let detail =
        format!("ConfigMap {name} has changed {}: restart the members to apply that", settings.join(", "));
    Some(condition!(Code::KubernetesRestartRequired, Severity::Warning, "ConfigMap needs a restart", detail))
}
