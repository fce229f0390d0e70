//! Connects the watches, the election, the reconciler and the writers. All of them run on one thread.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream};
use kube::{Api, Client};
use phalanx_config::KubernetesConfig;
use tokio::sync::{mpsc, watch};
use tokio::time::{interval_at, sleep};

use super::{Candidacy, Desired, NodeAddresses, replace_if_changed};
use crate::allocation::StatusWrite;
use crate::client::{self, backoff};
use crate::cluster::Cluster;
use crate::election::Tenure;
use crate::events::EventQueue;
use crate::lease::Elector;
use crate::objects::{EndpointSlice, Node, SLICE_SELECTOR, Service};
use crate::reconciler::{Outcome, Reconciler};
use crate::status_writer::StatusWriter;
use crate::watch::follow;
use crate::{Error, Reserved, discovery};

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
}

pub(super) struct Driver {
    config: KubernetesConfig,
    identity: String,
    desired: watch::Sender<Arc<Desired>>,
    reserved: watch::Receiver<Reserved>,
    candidacy: watch::Sender<Candidacy>,
    cluster: watch::Sender<Cluster>,
    /// Its receivers are woken when a term begins or ends, but not by a renewal.
    tenure: watch::Sender<Tenure>,
    errors: RefCell<BTreeMap<Part, Error>>,
}

impl Driver {
    pub(super) fn new(
        config: KubernetesConfig,
        identity: String,
        desired: watch::Sender<Arc<Desired>>,
        reserved: watch::Receiver<Reserved>,
        candidacy: watch::Sender<Candidacy>,
    ) -> Self {
        let (cluster, tenure) = (watch::Sender::default(), watch::Sender::default());
        Self { config, identity, desired, reserved, candidacy, cluster, tenure, errors: RefCell::default() }
    }

    /// Runs until the `Controller`, which has the only sender of `reserved`, is dropped.
    pub(super) async fn run(self) {
        let mut reserved = self.reserved.clone();
        tokio::select! {
            () = self.serve() => {}
            () = async { while reserved.changed().await.is_ok() {} } => {}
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
            self.watch_services(&client),
            follow(
                Api::all(client.clone()),
                Some(SLICE_SELECTOR),
                EndpointSlice::read,
                |update| self.update(|cluster| cluster.update_slices(update)),
                |error| self.report(Part::EndpointSlices, error),
            ),
            follow(
                Api::all(client.clone()),
                None,
                |node| Some(Node::read(node)),
                |update| self.update(|cluster| cluster.update_nodes(update)),
                |error| self.report(Part::Nodes, error),
            ),
            self.elect(&client, &writer),
            self.reconcile(&writes, &events),
            queued.for_each_concurrent(None, |(term, write)| writer.write(term, write)),
            send_events,
        );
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
                None,
                |service| Service::read(service, &self.config),
                |update| self.update(|cluster| cluster.update_services(update, term)),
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
        while *candidacy.borrow_and_update() == Candidacy::Standing {
            let error = elector.campaign().await.err();
            // One failure is routine.
            let had_failed = std::mem::replace(&mut has_failed, error.is_some());
            self.report(Part::Lease, error.filter(|_| had_failed));
            self.set_tenure(elector.tenure());
            tokio::select! {
                () = sleep(elector.interval()) => {}
                _ = candidacy.changed() => {}
            }
        }
        elector.resign();
        self.set_tenure(elector.tenure());
        // The successor's list must include every write of this term.
        writer.flush().await;
        if let Err(error) = elector.release().await {
            tracing::debug!(%error, "cannot release allocator Lease");
        }
        self.report(Part::Lease, None);
        self.candidacy.send_replace(Candidacy::Resigned);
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
        let (mut reserved, mut reconciler) = (self.reserved.clone(), Reconciler::default());
        let mut repetition = interval_at((Instant::now() + EVENT_INTERVAL).into(), EVENT_INTERVAL);
        loop {
            let term = tenure.borrow_and_update().current_term();
            // The copy keeps `Controller::set_reserved` from waiting for a reconciliation.
            let in_use = reserved.borrow_and_update().clone();
            let outcome = reconciler.reconcile(&self.config, &cluster.borrow_and_update(), &in_use, term);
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
                Ok(()) = reserved.changed() => {}
                _ = repetition.tick() => reconciler.repeat_events(),
            }
        }
    }

    fn publish_outcome(&self, outcome: Outcome) {
        let cluster = self.cluster.borrow();
        let nodes = &cluster.nodes.objects;
        let identity = self.config.node.as_deref().and_then(|name| discovery::identity(nodes, name));
        let nodes = nodes
            .iter()
            .map(|(key, node)| NodeAddresses { name: key.name.clone(), addresses: node.addresses.clone() });
        self.publish(|desired| {
            replace_if_changed(&mut desired.is_synced, true)
                | replace_if_changed(&mut desired.services, Arc::new(outcome.services))
                | replace_if_changed(&mut desired.nodes, Arc::new(nodes.collect()))
                | replace_if_changed(&mut desired.seeds, identity.map(|own| own.seeds).unwrap_or_default())
                | replace_if_changed(
                    &mut desired.problems,
                    outcome.problems.iter().map(ToString::to_string).collect(),
                )
        });
    }

    fn update(&self, apply: impl FnOnce(&mut Cluster) -> bool) {
        self.cluster.send_if_modified(apply);
    }

    fn report(&self, part: Part, error: Option<Error>) {
        let mut errors = self.errors.borrow_mut();
        let previous = errors.remove(&part);
        if previous.is_some() || error.is_some() {
            errors.extend(error.map(|error| (part, error)));
            let first = errors.values().next().map(ToString::to_string);
            self.publish(|desired| replace_if_changed(&mut desired.api_error, first));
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
