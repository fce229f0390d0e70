//! Counts the outcomes of the handshakes that this member sees.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use phalanx_decisions::handshakes::cluster_evidence::SilentBackends;
use phalanx_decisions::handshakes::unserved_clients::UnservedClients;
use phalanx_decisions::handshakes::{Evidence, Failure, Ledger, PATIENCE, Tally, Watcher, is_opening};
use phalanx_flow::member::Liveness;
use phalanx_flow::{MemberId, Record};
use phalanx_forwarder::{BackendKey, Forwarder, ServiceKey};
use phalanx_status::ServiceBackend;

use super::services::service_directory;
use super::{DaemonState, Status, lock, run_blocking};
use crate::daemon::peer_rpc::Responder;

/// The pause between two scans is 20 times the duration of one, within these bounds. After a pause of more than a
/// second, some retried handshakes look abandoned.
const SCAN_PAUSE: (Duration, Duration) = (Duration::from_millis(900), Duration::from_secs(5));

/// No handshake counts as evidence for longer.
const EVIDENCE_LASTS: Duration = Duration::from_secs(50);

/// The most clients of one scan whose routes are looked up.
const MAX_WAITING_CLIENTS: usize = 16;

/// The counts, and the state of the scans that feed them.
pub(in crate::daemon) struct HandshakeCounter {
    local: MemberId,
    shared: Arc<DaemonState>,
    forwarder: Arc<dyn Forwarder>,
    started: Instant,
    pub(super) ledger: Mutex<Ledger>,
    /// When a backend of each service last refused a SYN, within the evidence's longest span.
    pub(super) refusals: Mutex<HashMap<ServiceKey, Instant>>,
    pub(super) silent: Mutex<SilentBackends>,
    pub(super) unserved: Mutex<UnservedClients>,
    waiting_clients: Mutex<Vec<(IpAddr, IpAddr)>>,
    scans: Mutex<Scans>,
}

#[derive(Default)]
struct Scans {
    watcher: Watcher,
    /// The forwarder's count of the SYNs, flows and events that it has not recorded.
    missed: Option<u64>,
}

impl HandshakeCounter {
    /// Spawns the task that counts. It ends with the runtime.
    pub(in crate::daemon) fn spawn(
        local: MemberId,
        shared: Arc<DaemonState>,
        forwarder: Arc<dyn Forwarder>,
    ) -> Arc<Self> {
        let counter = Arc::new(Self {
            local,
            shared,
            forwarder,
            started: Instant::now(),
            ledger: Mutex::default(),
            refusals: Mutex::default(),
            silent: Mutex::default(),
            unserved: Mutex::default(),
            waiting_clients: Mutex::default(),
            scans: Mutex::default(),
        });
        tokio::spawn(Arc::clone(&counter).run());
        counter
    }

    /// Answers a peer's request for evidence in the background.
    pub(in crate::daemon) fn answer(
        self: &Arc<Self>,
        services: BTreeSet<ServiceKey>,
        reply: Responder<Vec<(ServiceBackend, Evidence)>>,
    ) {
        let counter = Arc::clone(self);
        tokio::task::spawn_blocking(move || reply.send(&lock(&counter.ledger).evidence(services)));
    }

    /// Returns the VIP and the client of some handshakes that were open at the last scan, once.
    pub(in crate::daemon) fn take_waiting_clients(&self) -> Vec<(IpAddr, IpAddr)> {
        std::mem::take(&mut lock(&self.waiting_clients))
    }

    async fn run(self: Arc<Self>) {
        loop {
            let began = Instant::now();
            let counter = Arc::clone(&self);
            run_blocking(move || counter.count()).await;
            tokio::time::sleep((began.elapsed() * 20).clamp(SCAN_PAUSE.0, SCAN_PAUSE.1)).await;
        }
    }

    fn count(&self) {
        let (status, counters) = (self.shared.status.load_full(), self.forwarder.counters());
        let mut scans = lock(&self.scans);
        let records = self.forwarder.half_open();
        let waiting = records.iter().take(MAX_WAITING_CLIENTS);
        *lock(&self.waiting_clients) =
            waiting.map(|record| (record.key.destination_address(), record.key.source_address())).collect();
        let now = Instant::now();
        let own = records
            .into_iter()
            .filter(|record| is_opening(record) && is_acting_owner(&status, self.local, record));
        let mut failed = scans.watcher.handle_scan(now, own, |key| self.forwarder.get(key).is_some());
        // Completions are invisible then, so the failures alone would mislead. Each cause is a problem of its own.
        let missed = counters.syns_unrecorded + counters.table_full + counters.events_lost;
        if scans.missed.replace(missed).is_some_and(|before| missed > before) {
            failed.clear();
            scans.watcher.excuse_open();
        }
        let services = std::cell::LazyCell::new(|| service_directory(&status));
        let backend_of = |record: &Record| (services.key_of(record), BackendKey::of(&record.backend));
        let in_use = backends_in_use(&status);
        let is_in_use = |backend: &ServiceBackend| in_use.get(backend) == Some(&true);

        // A lone SYN may be a scanner's.
        let timed_out =
            failed.iter().filter(|(_, how)| matches!(how, Failure::Retried | Failure::AbandonedAgain));
        let timed_out = timed_out.map(|(record, _)| (backend_of(record), PATIENCE));
        let turned_away = self.shared.completed_handshakes.take_last_refused().into_keys();
        let turned_away = turned_away.map(|(service, id)| ((service, BackendKey::of(&id)), Duration::ZERO));
        let completed = self.shared.completed_handshakes.take().into_iter();
        let completed: Vec<_> =
            completed.map(|((service, id), count)| ((service, BackendKey::of(&id)), count)).collect();
        let mut unserved = lock(&self.unserved);
        unserved.update(now, timed_out.chain(turned_away), is_in_use);
        completed.iter().for_each(|(backend, _)| unserved.handle_success(now, backend));
        drop(unserved);

        let failed = failed.iter().map(|(record, how)| (backend_of(record), Tally::failed(*how)));
        let completed = completed.into_iter().map(|(backend, count)| (backend, Tally::completed(count)));
        let refused = self.shared.completed_handshakes.take_refused();
        let mut refusals = lock(&self.refusals);
        refusals.retain(|_, at| now < *at + EVIDENCE_LASTS);
        refusals.extend(refused.keys().map(|(service, _)| (*service, now)));
        drop(refusals);
        let ignored = self.shared.completed_handshakes.take_ignored();
        let by_key = ignored.iter().map(|((service, id), count)| ((*service, BackendKey::of(id)), *count));
        lock(&self.silent).update(now, by_key, is_in_use);
        let refused = refused.into_iter().chain(ignored);
        let refused =
            refused.map(|((service, id), count)| ((service, BackendKey::of(&id)), Tally::refused(count)));
        let failed = failed.chain(refused);
        let second = now.duration_since(self.started).as_secs();
        lock(&self.ledger).update(second, completed.chain(failed), |one| in_use.get(one).copied());
    }
}

/// Whether `local` is the first holder of the record that is alive. The others may have a copy.
fn is_acting_owner(status: &Status, local: MemberId, record: &Record) -> bool {
    let is_alive = |id: &MemberId| status.view.get(*id).is_some_and(|one| one.liveness == Liveness::Alive);
    status.holders(record).into_iter().flatten().find(|id| *id == local || is_alive(id)) == Some(local)
}

/// Returns for each configured backend whether it may take new connections.
fn backends_in_use(status: &Status) -> HashMap<ServiceBackend, bool> {
    let backends = status.services.iter().flat_map(|service| {
        service
            .backends
            .iter()
            .map(move |backend| ((service.key(), backend.key()), status.is_in_use(service, backend)))
    });
    backends.collect()
}
