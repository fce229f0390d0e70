//! Keeps the last Kubernetes state in the state directory, for a restart while the API server is away.

use std::sync::Arc;
use std::time::Duration;

use phalanx_config::{Config, NodeDefaults};
use phalanx_kubernetes::Desired;
use phalanx_services::StateDirectory;
use tokio::sync::watch;
use tokio::task::block_in_place;

use super::services_of;

/// The pause after each write, so that the changes of a rollout share one. A failed write is repeated after it.
const PAUSE: Duration = Duration::from_secs(1);

/// Spawns the task that stores the services, and the seeds as nodes come and go.
pub(super) fn spawn(
    directory: Arc<StateDirectory>,
    config: &Config,
    mut receiver: watch::Receiver<Arc<Desired>>,
) {
    let name = config.kubernetes.as_ref().and_then(|kubernetes| kubernetes.node.clone());
    let mut node = name.zip(config.node_defaults().cloned());
    tokio::spawn(async move {
        let mut stored = None;
        loop {
            let desired = Arc::clone(&receiver.borrow_and_update());
            let services = desired.is_synced.then(|| services_of(&desired));
            if let Some(services) = services.filter(|services| stored.as_ref() != Some(services)) {
                stored =
                    block_in_place(|| directory.save_kubernetes_services(&services)).ok().map(|()| services);
                tokio::time::sleep(PAUSE).await;
                continue;
            }
            if let Some((name, defaults)) = &mut node
                && desired.seeds.first().is_some_and(|seed| seed.is_ipv4() == defaults.address.is_ipv4())
                && desired.seeds != defaults.seeds
            {
                let current = NodeDefaults { seeds: desired.seeds.clone(), ..defaults.clone() };
                if block_in_place(|| directory.save_node_defaults(name, &current)).is_ok() {
                    *defaults = current;
                }
            }
            if receiver.changed().await.is_err() {
                return;
            }
        }
    });
}
