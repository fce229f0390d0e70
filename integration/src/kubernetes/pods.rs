//! Follows the pods through the API server, and remembers those that have ended.

use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use serde_json::Value;

use super::images::{PHALANX_PROGRAM, POD_PROGRAM};
use super::node::runs;
use super::worker::Worker;
use super::{APP_LABEL, Api, Host, NAMESPACE, Network, items, text};

const POLL_PERIOD: Duration = Duration::from_millis(300);

/// The port of the lab's server, which names the pod by its number.
pub const TRAFFIC_PORT: u16 = 8080;
/// The port that answers each TCP connection and UDP datagram with the pod's number and the client's address.
pub const ECHO_PORT: u16 = 8081;

/// Returns the number by which the servers of the pod with this address name it. No node uses an address twice.
pub const fn pod_number(address: Ipv4Addr) -> u32 {
    address.to_bits() & 0xffff
}

/// A pod that has an address.
#[derive(Debug)]
pub struct Pod {
    /// See [`pod_number`].
    pub number: u32,
    /// The value of the pod's [`APP_LABEL`].
    pub app: String,
    /// The pod's node.
    pub node: Arc<Host>,
    uid: String,
    state: Mutex<State>,
}

/// What has happened to a pod.
#[derive(Clone, Debug, Default)]
pub struct State {
    /// True while its container passes its probes. It is false from a kill until the API server reports the restart.
    pub is_ready: bool,
    /// The end of the grace period, once the pod has been deleted.
    pub deadline: Option<Instant>,
    /// The time at which the pod was seen to be gone.
    pub ended: Option<Instant>,
    /// How often its container was restarted.
    pub restarts: u64,
    /// How often the test has killed its container.
    pub kills: u64,
}

impl Pod {
    /// Returns the pod's present state.
    pub fn state(&self) -> State {
        self.lock().clone()
    }

    /// Returns the ID of the container's process, if that runs.
    pub fn pid(&self) -> Option<u32> {
        let is_server = |id: u32| {
            let environment = fs::read_to_string(format!("/proc/{id}/environ")).unwrap_or_default();
            runs(id, POD_PROGRAM) && environment.contains("POD_IP=")
        };
        let is_ours = |id: &u32| {
            fs::read_to_string(format!("/proc/{id}/cgroup")).is_ok_and(|cgroups| cgroups.contains(&self.uid))
                && (runs(*id, &format!("{PHALANX_PROGRAM} run")) || is_server(*id))
        };
        fs::read_dir("/proc")
            .unwrap()
            .flatten()
            .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
            .find(is_ours)
    }

    /// Kills the container, which the kubelet then restarts.
    pub fn kill(&self) {
        let mut state = self.lock();
        (state.kills, state.is_ready) = (state.kills + 1, false);
        self.signal(libc::SIGKILL);
    }

    /// Sends a signal to the container's process.
    pub fn signal(&self, number: i32) {
        signal(self.pid().expect("the container runs"), number);
    }

    pub(super) fn end(&self) {
        self.lock().ended.get_or_insert_with(Instant::now);
    }

    fn update(&self, object: &Value) {
        let (mut state, container) = (self.lock(), &object["status"]["containerStatuses"][0]);
        state.restarts = container["restartCount"].as_u64().unwrap_or_default();
        state.is_ready = container["ready"] == true && state.restarts >= state.kills;
        if let Some(seconds) = object["metadata"]["deletionGracePeriodSeconds"].as_u64() {
            state.deadline.get_or_insert_with(|| Instant::now() + Duration::from_secs(seconds));
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }
}

pub(super) fn signal(process: u32, number: i32) {
    // SAFETY: the call takes no pointers.
    assert_eq!(unsafe { libc::kill(process.cast_signed(), number) }, 0);
}

/// All pods that have had an address.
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

    /// Keeps the pods up to date until the result is dropped, and the members' logs in `directory`.
    pub(super) fn follow(
        &self,
        api: &Api,
        network: &Arc<Network>,
        directory: &Path,
        scratch: &Path,
    ) -> Worker {
        let (pods, api, network) = (self.clone(), api.clone(), network.clone());
        let (directory, scratch) = (directory.to_owned(), scratch.to_owned());
        Worker::spawn(move |stop| {
            while stop.pause(POLL_PERIOD) {
                pods.refresh(&api, &network);
                network.nodes.iter().for_each(|node| keep_logs(node, &directory, &scratch));
            }
        })
    }

    /// Reads the pods now, unless the API server is down.
    pub(super) fn refresh(&self, api: &Api, network: &Network) {
        let mut known = self.0.lock().unwrap();
        // A server that dies during its reply leaves a truncated body, which must not read as an empty list.
        let Some(list) = api.find("/api/v1/pods").filter(Value::is_object) else { return };
        let objects = items(&list["items"]);
        for object in objects {
            let (uid, Some(address)) = (text(&object["metadata"]["uid"]), object["status"]["podIP"].as_str())
            else {
                continue;
            };
            if known.iter().all(|pod| pod.uid != uid) {
                known.push(Arc::new(Pod {
                    number: pod_number(address.parse().unwrap()),
                    app: text(&object["metadata"]["labels"][APP_LABEL]).to_owned(),
                    node: network
                        .nodes
                        .iter()
                        .find(|node| object["spec"]["nodeName"] == node.name)
                        .unwrap()
                        .clone(),
                    uid: uid.to_owned(),
                    state: Mutex::default(),
                }));
            }
        }
        for pod in known.iter() {
            match objects.iter().find(|object| object["metadata"]["uid"] == pod.uid) {
                Some(object) => pod.update(object),
                None => pod.end(),
            }
        }
    }
}

/// Links the logs of a node's members into `directory`, because the kubelet deletes them with their pod.
fn keep_logs(node: &Host, directory: &Path, scratch: &Path) {
    let list = |path: PathBuf| fs::read_dir(path).into_iter().flatten().flatten();
    for pod in list(scratch.join(&node.name).join("log/pods")) {
        let name = pod.file_name().to_string_lossy().into_owned();
        if let [NAMESPACE, name, _] = name.split('_').collect::<Vec<_>>()[..] {
            for log in list(pod.path().join("phalanx")) {
                let _ = fs::hard_link(
                    log.path(),
                    directory.join(format!("{}-{name}-{}", node.name, log.file_name().display())),
                );
            }
        }
    }
}
