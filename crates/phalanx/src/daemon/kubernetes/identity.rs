//! Completes the configuration of a member whose address, seeds and site come from its Node.

use std::time::Duration;

use phalanx_config::{Config, KubernetesConfig, NodeDefaults};
use phalanx_kubernetes::{NodeIdentity, discover};
use phalanx_services::StateDirectory;

use crate::daemon::ConfigMap;

/// The time that the API server gets if the Node's settings are stored. The member may be what leads to that server.
const PATIENCE: Duration = Duration::from_secs(2);

/// The pause between two requests for the Node.
const RETRY_EVERY: Duration = Duration::from_secs(1);

/// Returns the configuration with the Node's settings. Unless they are stored, it waits until the API server has them.
pub(in crate::daemon) async fn complete(
    file: Config,
    directory: Option<&StateDirectory>,
    config_map: Option<&mut ConfigMap>,
) -> anyhow::Result<Config> {
    let Some((node, settings)) = file.awaited_node().zip(file.kubernetes.as_ref()) else { return Ok(file) };
    let defaults = match directory.and_then(|directory| directory.node_defaults(node)) {
        Some(stored) => match tokio::time::timeout(PATIENCE, discover(settings, node)).await {
            Ok(Ok(identity)) => defaults_of(identity),
            result => {
                let error = result.ok().and_then(Result::err).map(tracing::field::display);
                tracing::warn!(node, error, "cannot read the Node; using its stored address and seeds");
                stored
            }
        },
        None => wait_for_node(settings, node).await?,
    };
    let config =
        config_map.map_or_else(|| file.on_node(&defaults), |config_map| config_map.on_node(&file, &defaults));
    let mut config = config.map_err(|errors| {
        anyhow::anyhow!(errors.iter().map(ToString::to_string).collect::<Vec<_>>().join(" "))
    })?;
    // The directory reports the failure.
    let _ = directory.map(|directory| directory.save_node_defaults(node, &defaults));
    let warnings = config.warnings.iter().filter(|warning| !file.warnings.contains(warning));
    Config { warnings: warnings.cloned().collect(), ..config.clone() }.log_warnings();
    // The command line may have set it.
    config.forwarder.bpf_object.clone_from(&file.forwarder.bpf_object);
    Ok(config)
}

async fn wait_for_node(settings: &KubernetesConfig, node: &str) -> anyhow::Result<NodeDefaults> {
    let mut logged = None;
    loop {
        match discover(settings, node).await {
            Ok(identity) => return Ok(defaults_of(identity)),
            Err(error) if !error.is_transient() => return Err(error.into()),
            Err(error) if logged.as_ref() == Some(&error) => {}
            Err(error) => {
                tracing::warn!(node, %error, "waiting for the Node's address");
                logged = Some(error);
            }
        }
        tokio::time::sleep(RETRY_EVERY).await;
    }
}

fn defaults_of(NodeIdentity { address, seeds, site }: NodeIdentity) -> NodeDefaults {
    NodeDefaults { address, seeds, site }
}
