//! Connects the watches, the election, the reconciler and the writers. All of them run on one thread.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::runtime::watcher::Config as Selection;
use kube::{Api, Client};
use phalanx_config::KubernetesConfig;
use tokio::sync::{mpsc, watch};
use tokio::time::{interval_at, sleep};

use super::{Candidacy, ConfigMapKey, Desired, NodeAddresses, replace_if_changed};
use crate::client::{self, backoff};
use crate::cluster::{Cluster, Update};
use crate::election::Tenure;
use crate::events::EventQueue;
use crate::lease::Elector;
use crate::objects::{EndpointSlice, Key, Node, SLICE_SELECTOR, Service};
use crate::reconciler::{Inputs, Outcome, Reconciler};
use crate::report::{Reason, Report};
use crate::status::{self, StatusWrite};
use crate::status_writer::StatusWriter;
use crate::watch::follow;
use crate::{Error, Observations, discovery, node_health};

/// The least time between two reconciliations. The first change after a pause is handled at once, and the rest of a
/// burst together.
const COALESCING: Duration = Duration::from_millis(100);
/// The time after which a lasting problem gets another Event. By default, the API server deletes Events after an hour.
const EVENT_INTERVAL: Duration = Duration::from_secs(30 * 60);

/// The parts of the controller that can fail independently. The first one's error is published.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Part {
    Credentials,
    Lease,
    Services,
    EndpointSlices,
    Nodes,
    ConfigMap,
}

/// The watches from which the services are derived.
const WATCHES: [Part; 3] = [Part::Services, Part::EndpointSlices, Part::Nodes];

pub(super) struct Driver {
    /// The settings at the start. Those that a reload can change are read from `inputs`.
    config: KubernetesConfig,
    identity: String,
    config_map: Option<ConfigMapKey>,
    desired: watch::Sender<Arc<Desired>>,
    inputs: watch::Receiver<Inputs>,
    candidacy: watch::Sender<Candidacy>,
    cluster: watch::Sender<Cluster>,
    /// Its receivers are woken when a term begins or ends, but not by a renewal.
    tenure: watch::Sender<Tenure>,
    /// Its receivers are woken when the API server answers again after it did not.
    reconnections: watch::Sender<()>,
    errors: RefCell<BTreeMap<Part, Error>>,
    /// The watches that have completed no list since the start or the last reconnection.
    unlisted: RefCell<BTreeSet<Part>>,
    /// The key and the UID of the ConfigMap, for its Events.
    config_object: RefCell<Option<(Key, String)>>,
}

impl Driver {
    pub(super) fn new(
        identity: String,
        config_map: Option<ConfigMapKey>,
        desired: watch::Sender<Arc<Desired>>,
        inputs: watch::Receiver<Inputs>,
        candidacy: watch::Sender<Candidacy>,
    ) -> Self {
        let config = inputs.borrow().config.clone();
        let (cluster, tenure, reconnections, errors, config_object) = Default::default();
        let unlisted = RefCell::new(WATCHES.into());
        Self {
            config,
            identity,
            config_map,
            desired,
            inputs,
            candidacy,
            cluster,
            tenure,
            reconnections,
            errors,
            unlisted,
            config_object,
        }
    }

    /// Runs until the `Controller`, which has the only sender of `inputs`, is dropped.
    pub(super) async fn run(self) {
        let mut inputs = self.inputs.clone();
        tokio::select! {
            () = self.serve() => {}
            () = async { while inputs.changed().await.is_ok() {} } => {}
        }
    }

    async fn serve(&self) {
        let client = self.connect().await;
        let (events, send_events) = EventQueue::new(client.clone(), &self.identity);
        let writer = StatusWriter::new(
            client.clone(),
            self.cluster.subscribe(),
            self.tenure.subscribe(),
            events.clone(),
        );
        let (writes, mut queued) = mpsc::unbounded_channel();
        let queued = stream::poll_fn(|context| queued.poll_recv(context));
        tokio::join!(
            self.watch_all(&client),
            self.check_nodes(),
            self.elect(&client, &writer),
            self.reconcile(&writes, &events),
            queued.for_each_concurrent(None, |(term, write)| writer.write(term, write)),
            send_events,
        );
    }

    /// Runs the watches, and starts them again after a reconnection. Their connections may be dead without an error.
    async fn watch_all(&self, client: &Client) {
        let mut reconnections = self.reconnections.subscribe();
        loop {
            let watches = async {
                tokio::join!(
                    self.watch_services(client),
                    follow(
                        Api::all(client.clone()),
                        Selection::default().labels(SLICE_SELECTOR),
                        EndpointSlice::read,
                        |update| self.update(Part::EndpointSlices, update, Cluster::update_slices),
                        |error| self.report(Part::EndpointSlices, error),
                    ),
                    follow(
                        Api::all(client.clone()),
                        Selection::default(),
                        |node| Some(Node::read(node)),
                        |update| self.update(Part::Nodes, update, Cluster::update_nodes),
                        |error| self.report(Part::Nodes, error),
                    ),
                    self.watch_config_map(client),
                )
            };
            tokio::select! {
                _ = watches => {}
                _ = reconnections.changed() => {}
            }
        }
    }

    /// Publishes the configuration file. The kubelet takes up to a minute to update the mounted one.
    async fn watch_config_map(&self, client: &Client) {
        let Some(ConfigMapKey { name, key }) = &self.config_map else { return };
        let read = |object: ConfigMap| {
            let text = object.data.and_then(|mut data| data.remove(key)).unwrap_or_default();
            Some((object.metadata.uid.unwrap_or_default(), text))
        };
        let update = |update| {
            let object = match update {
                Update::List(mut objects) => objects.pop_first(),
                Update::Object(key, object) => object.map(|object| (key, object)),
            };
            if let Some((key, (uid, text))) = object {
                self.config_object.replace(Some((key, uid)));
                self.publish(|desired| replace_if_changed(&mut desired.config_text, Some(Arc::from(text))));
            }
        };
        let selection = Selection::default().fields(&format!("metadata.name={name}"));
        let api = Api::default_namespaced(client.clone());
        follow(api, selection, read, update, |error| self.report(Part::ConfigMap, error)).await;
    }

    async fn check_nodes(&self) {
        let nodes = || {
            let cluster = self.cluster.borrow();
            cluster
                .nodes
                .objects
                .values()
                .filter_map(|node| Some((*node.addresses.first()?, self.config.node_health_port).into()))
                .collect()
        };
        let update = |failing, _| {
            self.cluster.send_if_modified(|cluster| {
                let is_changed = replace_if_changed(&mut cluster.failing, failing);
                if is_changed {
                    let failing: Vec<&str> =
                        cluster.failing.keys().filter_map(|node| cluster.node_with(node.ip())).collect();
                    tracing::info!(failing = failing.join(", "), "health of Kubernetes nodes changed");
                }
                is_changed
            });
        };
        let service_ports = || self.cluster.borrow().service_health_ports();
        let update_services = |failing, checked| {
            self.cluster.send_if_modified(|cluster| {
                let has_other_failures = replace_if_changed(&mut cluster.failing_for_service, failing);
                replace_if_changed(&mut cluster.checked_for_service, checked) || has_other_failures
            });
        };
        if self.config.node_health_port != 0 {
            tokio::join!(
                node_health::watch(nodes, self.cluster.subscribe(), Some(node_health::KUBELET_PORT), update),
                node_health::watch(service_ports, self.cluster.subscribe(), None, update_services),
            );
        }
    }

    async fn connect(&self) -> Client {
        loop {
            let result = client::connect(&self.config);
            self.report(Part::Credentials, result.as_ref().err().cloned());
            match result {
                Ok(client) => return client,
                Err(_) => sleep(backoff(u32::MAX)).await,
            }
        }
    }

    /// Watches the Services, and lists them again whenever this member becomes the allocator.
    async fn watch_services(&self, client: &Client) {
        let mut tenure = self.tenure.subscribe();
        loop {
            let term = tenure.borrow().term;
            let watch = follow(
                Api::all(client.clone()),
                Selection::default(),
                |service| Service::read(service, &self.config),
                |update| {
                    self.update(Part::Services, update, |cluster, update| {
                        cluster.update_services(update, term)
                    })
                },
                |error| self.report(Part::Services, error),
            );
            tokio::select! {
                () = watch => {}
                _ = tenure.wait_for(|tenure| tenure.term != term) => {}
            }
        }
    }

    async fn elect(&self, client: &Client, writer: &StatusWriter) {
        let mut elector = Elector::new(client.clone(), &self.config.class, &self.identity);
        let (mut candidacy, mut has_failed) = (self.candidacy.subscribe(), false);
        while *candidacy.borrow_and_update() == Candidacy::Running {
            let error = if self.inputs.borrow().observed.off_segment.is_none() {
                elector.campaign().await.err()
            } else {
                self.step_down(&mut elector, writer).await.err()
            };
            if error.is_none() && self.has_lost_api_server() {
                self.unlisted.replace(WATCHES.into());
                self.reconnections.send_replace(());
            }
            // One failure is routine.
            let had_failed = std::mem::replace(&mut has_failed, error.is_some());
            self.report(Part::Lease, error.filter(|_| had_failed));
            self.set_tenure(elector.tenure());
            tokio::select! {
                () = sleep(elector.interval()) => {}
                _ = candidacy.changed() => {}
            }
        }
        if let Err(error) = self.step_down(&mut elector, writer).await {
            tracing::debug!(%error, "cannot release allocator Lease");
        }
        self.report(Part::Lease, None);
        self.candidacy.send_replace(Candidacy::Resigned);
    }

    async fn step_down(&self, elector: &mut Elector, writer: &StatusWriter) -> Result<(), Error> {
        elector.resign();
        self.set_tenure(elector.tenure());
        // The successor's list must include every write of this term.
        writer.flush().await;
        elector.release().await
    }

    /// Returns true if requests for the Lease get no reply. They show that much sooner than a silent watch does.
    fn has_lost_api_server(&self) -> bool {
        matches!(self.errors.borrow().get(&Part::Lease), Some(Error::Unreachable(_)))
    }

    fn set_tenure(&self, tenure: Tenure) {
        self.tenure
            .send_if_modified(|old| std::mem::replace(old, tenure).current_term() != tenure.current_term());
        let is_allocator = tenure.may_write(Instant::now());
        if self.publish(|desired| replace_if_changed(&mut desired.is_allocator, is_allocator)) {
            tracing::info!(is_allocator, "allocator role changed");
        }
    }

    async fn reconcile(&self, writes: &mpsc::UnboundedSender<(u64, StatusWrite)>, events: &EventQueue) {
        let (mut cluster, mut tenure) = (self.cluster.subscribe(), self.tenure.subscribe());
        let (mut inputs, mut reconciler, mut own) =
            (self.inputs.clone(), Reconciler::default(), BTreeSet::new());
        let mut repetition = interval_at((Instant::now() + EVENT_INTERVAL).into(), EVENT_INTERVAL);
        loop {
            let term = tenure.borrow_and_update().current_term();
            // The copy keeps the daemon from waiting for a reconciliation.
            let current = inputs.borrow_and_update().clone();
            let before = std::mem::replace(&mut own, self.own_reports(&current.observed));
            own.difference(&before).cloned().for_each(|report| events.push(report));
            let outcome = reconciler.reconcile(&current, &cluster.borrow_and_update(), term);
            if let Some(mut outcome) = outcome {
                for write in term.into_iter().cycle().zip(outcome.writes.drain(..)) {
                    // The receiver lives as long as this future.
                    let _ = writes.send(write);
                }
                outcome.events.drain(..).for_each(|report| events.push(report));
                self.publish_outcome(outcome);
                sleep(COALESCING).await;
            }
            tokio::select! {
                _ = cluster.changed() => {}
                _ = tenure.changed() => {}
                Ok(()) = inputs.changed() => {}
                _ = repetition.tick() => {
                    reconciler.repeat_events();
                    own.clear();
                }
            }
        }
    }

    /// Returns the problems that each member reports for itself, whether or not it holds the Lease.
    fn own_reports(&self, observed: &Observations) -> BTreeSet<Report> {
        let report = |object: &Option<(Key, String)>, reason, message: Option<String>| {
            let (object, uid) = object.clone()?;
            Some(Report { object, uid, reason, message: message? })
        };
        // `kubectl describe` finds a Node's Events by its name in place of its UID.
        let node = self.config.node.as_ref().map(|name| (Key::of_node(name), name.clone()));
        let (config_map, member) = (self.config_object.borrow(), &self.identity);
        let refused = observed
            .config_error
            .as_ref()
            .map(|error| format!("{member} keeps its last good configuration: {error}"));
        let restart = (!observed.needs_restart.is_empty())
            .then(|| format!("{member} must be restarted to apply {}", observed.needs_restart.join(", ")));
        let reports = [
            report(&node, Reason::NodeOffSegment, observed.off_segment.clone()),
            report(&config_map, Reason::InvalidConfiguration, refused),
            report(&config_map, Reason::RestartRequired, restart),
        ];
        let of_services = status::observed_problems(&self.cluster.borrow(), observed, member);
        reports.into_iter().flatten().chain(of_services).collect()
    }

    fn publish_outcome(&self, outcome: Outcome) {
        let cluster = self.cluster.borrow();
        let nodes = &cluster.nodes.objects;
        let identity = self.config.node.as_deref().and_then(|name| discovery::identity(nodes, name));
        let own = self.config.node.as_deref().and_then(|name| nodes.get(&Key::of_node(name)));
        let labels = own.map(|own| own.labels.clone()).unwrap_or_default();
        let nodes = nodes.iter().map(|(key, node)| NodeAddresses {
            name: key.name.clone(),
            addresses: node.addresses.clone(),
            zone: node.zone.clone(),
            labels: node.labels.clone(),
        });
        self.publish(|desired| {
            replace_if_changed(&mut desired.is_synced, true)
                | replace_if_changed(&mut desired.services, Arc::new(outcome.services))
                | replace_if_changed(&mut desired.is_current, self.is_current())
                | replace_if_changed(&mut desired.labels, Arc::new(labels))
                | replace_if_changed(
                    &mut desired.is_network_unavailable,
                    own.is_some_and(|own| own.is_network_unavailable),
                )
                | replace_if_changed(&mut desired.without_endpoints, Arc::new(outcome.without_endpoints))
                | replace_if_changed(&mut desired.terminating_here, Arc::new(outcome.terminating_here))
                | replace_if_changed(&mut desired.nodes, Arc::new(nodes.collect()))
                | replace_if_changed(&mut desired.seeds, identity.map(|own| own.seeds).unwrap_or_default())
                | replace_if_changed(
                    &mut desired.problems,
                    outcome.problems.iter().map(ToString::to_string).collect(),
                )
        });
    }

    fn update<T>(&self, part: Part, update: Update<T>, apply: impl FnOnce(&mut Cluster, Update<T>) -> bool) {
        if matches!(update, Update::List(_)) {
            self.unlisted.borrow_mut().remove(&part);
        }
        self.cluster.send_if_modified(|cluster| apply(cluster, update));
    }

    fn is_current(&self) -> bool {
        let has_failed = |part| self.errors.borrow().contains_key(part);
        !self.has_lost_api_server() && self.unlisted.borrow().is_empty() && !WATCHES.iter().any(has_failed)
    }

    fn report(&self, part: Part, error: Option<Error>) {
        let previous = self.errors.borrow_mut().remove(&part);
        if previous.is_some() || error.is_some() {
            self.errors.borrow_mut().extend(error.map(|error| (part, error)));
            let first = self.errors.borrow().values().next().map(ToString::to_string);
            self.publish(|desired| {
                replace_if_changed(&mut desired.api_error, first)
                    | replace_if_changed(&mut desired.is_current, desired.is_synced && self.is_current())
            });
        }
    }

    /// Publishes a new state if `change` returns true, and returns the same.
    fn publish(&self, change: impl FnOnce(&mut Desired) -> bool) -> bool {
        let mut desired = Desired::clone(&self.desired.borrow());
        let is_changed = change(&mut desired);
        if is_changed {
            self.desired.send_replace(Arc::new(desired));
        }
        is_changed
    }
}
