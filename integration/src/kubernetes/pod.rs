//! The life of one pod: start, probes, restarts, termination, and its status in the API server.

use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::application::Application;
use super::container::{Container, Sandbox};
use super::kubelet::Environment;
use super::worker::{Stop, Worker};
use super::{APP_LABEL, Host, text};

const TICK: Duration = Duration::from_millis(100);
/// The time for which a killed container stays down. The other members declare it dead meanwhile.
const RESTART_DELAY: Duration = Duration::from_secs(6);

/// A pod on a node.
#[derive(Debug)]
pub struct Pod {
    /// The number by which the pod's servers name it.
    pub number: u32,
    /// The value of the pod's [`APP_LABEL`].
    pub app: String,
    /// The pod's node.
    pub node: Arc<Host>,
    state: Mutex<State>,
}

/// What has happened to a pod.
#[derive(Clone, Debug, Default)]
pub struct State {
    /// True while its container passes its probes.
    pub is_ready: bool,
    /// The end of the grace period, once the pod has been deleted.
    pub deadline: Option<Instant>,
    /// The time at which the pod stopped for good.
    pub ended: Option<Instant>,
    /// The process of a member.
    pub pid: Option<u32>,
    /// Unprovoked exits, and failures of the liveness probe, the preStop hook or the termination.
    pub faults: Vec<String>,
    is_killed: bool,
}

impl Pod {
    pub(super) fn start(environment: &Arc<Environment>, object: &Value, number: u32) -> (Arc<Self>, Worker) {
        let index = environment
            .network
            .nodes
            .iter()
            .position(|node| object["spec"]["nodeName"] == node.name)
            .unwrap();
        let app = text(&object["metadata"]["labels"][APP_LABEL]).to_owned();
        let pod = Arc::new(Self {
            number,
            app,
            node: environment.network.nodes[index].clone(),
            state: Mutex::default(),
        });
        let (own, environment, object) = (pod.clone(), environment.clone(), object.clone());
        let worker = Worker::spawn(move |stop| {
            let mut life =
                Life { pod: &own, environment: &environment, object: &object, stop, reported: None };
            let ended = if object["spec"]["hostNetwork"] == true {
                life.run_member()
            } else {
                life.run_application(index)
            };
            ended.and_then(|()| life.delete());
        });
        (pod, worker)
    }

    /// Returns the pod's present state.
    pub fn state(&self) -> State {
        self.lock().clone()
    }

    /// Kills a member with SIGKILL, or makes another pod unready. Either comes back after a few seconds.
    pub fn kill(&self) {
        let mut state = self.lock();
        (state.is_killed, state.is_ready) = (true, false);
    }

    pub(super) fn terminate_within(&self, grace: Duration) {
        self.lock().deadline.get_or_insert_with(|| Instant::now() + grace);
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }
}

/// The thread of a pod. Its methods return `None` when the cluster shuts down.
struct Life<'a> {
    pod: &'a Pod,
    environment: &'a Environment,
    object: &'a Value,
    stop: &'a Stop,
    /// The readiness that the API server has.
    reported: Option<bool>,
}

impl Life<'_> {
    /// The servers keep serving for the whole grace period.
    fn run_application(&mut self, node: usize) -> Option<()> {
        let host = self.environment.network.add_pod(node, self.pod.number.try_into().unwrap());
        let application = Application::start(host, self.pod.number);
        let addresses = application.host.addresses();
        while self.pod.state().deadline.is_none_or(|deadline| Instant::now() < deadline) {
            self.tick(addresses, true)?;
            self.await_restart_if_killed(addresses)?;
        }
        self.pod.lock().ended = Some(Instant::now());
        Some(())
    }

    fn run_member(&mut self) -> Option<()> {
        let addresses = self.pod.node.addresses();
        while self.pod.state().deadline.is_none() {
            // A ConfigMap or Secret may not exist yet.
            let Some(sandbox) = Sandbox::prepare(self.environment, &self.pod.node, self.object) else {
                self.tick(addresses, false)?;
                continue;
            };
            while self.pod.state().deadline.is_none() {
                if let Err(fault) = self.supervise(sandbox.start())? {
                    let mut state = self.pod.lock();
                    state.faults.push(fault);
                    state.is_killed = true;
                }
                self.await_restart_if_killed(addresses)?;
            }
        }
        self.pod.lock().ended = Some(Instant::now());
        Some(())
    }

    /// Runs a container until it is killed, fails or has terminated.
    fn supervise(&mut self, mut container: Container<'_>) -> Option<Result<(), String>> {
        loop {
            self.pod.lock().pid = container.pid();
            match self.pod.state() {
                State { is_killed: true, .. } => return Some(Ok(())),
                State { deadline: Some(deadline), .. } => return Some(container.terminate(deadline)),
                State { .. } => {}
            }
            match container.probe() {
                Ok(is_ready) => self.tick(self.pod.node.addresses(), is_ready)?,
                Err(fault) => return Some(Err(fault)),
            }
        }
    }

    fn await_restart_if_killed(&mut self, addresses: [IpAddr; 2]) -> Option<()> {
        if self.pod.state().is_killed {
            let restart = Instant::now() + RESTART_DELAY;
            while Instant::now() < restart {
                self.tick(addresses, false)?;
            }
            self.pod.lock().is_killed = false;
        }
        Some(())
    }

    /// Reports the pod's status if it has changed, and pauses.
    fn tick(&mut self, addresses: [IpAddr; 2], passes_probes: bool) -> Option<()> {
        let is_ready = {
            let mut state = self.pod.lock();
            state.is_ready = passes_probes && !state.is_killed;
            state.is_ready
        };
        if self.reported != Some(is_ready) {
            let now = humantime::format_rfc3339_seconds(std::time::SystemTime::now()).to_string();
            let status = if is_ready { "True" } else { "False" };
            let status = json!({"status": {
                "phase": "Running",
                "podIP": addresses[0],
                "podIPs": addresses.map(|address| json!({"ip": address})),
                "conditions": [{"type": "Ready", "status": status, "lastTransitionTime": now}],
            }});
            if self.succeeds("PATCH", "/status", Some(&status)) {
                self.reported = Some(is_ready);
            }
        }
        self.stop.pause(TICK).then_some(())
    }

    fn delete(&self) -> Option<()> {
        while !self.succeeds("DELETE", "?gracePeriodSeconds=0", None) {
            self.stop.pause(TICK).then_some(())?;
        }
        Some(())
    }

    /// Sends a request about the pod, and returns false if the API server is down.
    fn succeeds(&self, method: &str, suffix: &str, body: Option<&Value>) -> bool {
        let [namespace, name] = ["namespace", "name"].map(|field| text(&self.object["metadata"][field]));
        let path = format!("/api/v1/namespaces/{namespace}/pods/{name}{suffix}");
        match self.environment.api.request(method, &path, body) {
            Ok((200..300 | 404, _)) => true,
            Ok((400 | 422, reply)) => panic!("{method} {path}: {reply}"),
            _ => false,
        }
    }
}
