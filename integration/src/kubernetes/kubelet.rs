//! A stand-in for the kubelets of all nodes: it starts a thread for each pod that the scheduler has placed.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use super::worker::Worker;
use super::{Api, Network, Pod, items, text};

const POLL_PERIOD: Duration = Duration::from_millis(300);

/// What the threads of all pods share.
pub(super) struct Environment {
    pub(super) api: Api,
    pub(super) network: Arc<Network>,
    /// The address at which containers reach the API server.
    pub(super) api_address: SocketAddr,
    pub(super) logs: PathBuf,
    /// The directory for the pods' volumes and the nodes' file systems.
    pub(super) scratch: PathBuf,
}

/// All pods that have been started, including those that have ended.
#[derive(Clone, Debug, Default)]
pub struct Pods(Arc<Mutex<Vec<Arc<Pod>>>>);

impl Pods {
    /// Returns all pods.
    pub fn all(&self) -> Vec<Arc<Pod>> {
        self.0.lock().unwrap().clone()
    }

    /// Returns the pods of an application that have not ended.
    pub fn living(&self, app: &str) -> Vec<Arc<Pod>> {
        self.all().into_iter().filter(|pod| pod.app == app && pod.state().ended.is_none()).collect()
    }
}

#[derive(Debug)]
pub(super) struct Kubelet {
    pub(super) pods: Pods,
    _worker: Worker,
}

impl Kubelet {
    pub(super) fn start(
        api: &Api,
        network: &Arc<Network>,
        api_address: SocketAddr,
        logs: &Path,
        scratch: &Path,
    ) -> Self {
        let (logs, scratch) = (logs.to_owned(), scratch.to_owned());
        let environment =
            Arc::new(Environment { api: api.clone(), network: network.clone(), api_address, logs, scratch });
        let pods = Pods::default();
        let started = pods.clone();
        let _worker = Worker::spawn(move |stop| {
            let mut known: BTreeMap<String, (Arc<Pod>, Worker)> = BTreeMap::new();
            while stop.pause(POLL_PERIOD) {
                let Some(list) = environment.api.find("/api/v1/pods?fieldSelector=spec.nodeName!%3D") else {
                    continue;
                };
                for object in items(&list["items"]) {
                    let number = known.len() as u32 + 1;
                    let (pod, _) =
                        known.entry(text(&object["metadata"]["uid"]).to_owned()).or_insert_with(|| {
                            let (pod, worker) = Pod::start(&environment, object, number);
                            started.0.lock().unwrap().push(pod.clone());
                            (pod, worker)
                        });
                    if let Some(seconds) = object["metadata"]["deletionGracePeriodSeconds"].as_u64() {
                        pod.terminate_within(Duration::from_secs(seconds));
                    }
                }
            }
        });
        Self { pods, _worker }
    }
}
