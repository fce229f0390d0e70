//! Finds the services whose clients fail at this site, for the pollers of `/healthz/services/NAME`.
//!
//! Only services that are polled are judged. Each member adds its peers' evidence, which
//! [`handshake_problems`](super::handshake_problems) collects, so that all give a poller the same answer.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use phalanx_config::ServiceSpec;
use phalanx_decisions::handshakes::Evidence;
use phalanx_decisions::sites::service_health::{ClientHealth, judge_clients, serves_site};
use phalanx_forwarder::ServiceKey;

use phalanx_status::ServiceBackend;
use tokio::sync::watch;

use super::handshakes::HandshakeCounter;
use super::{MemberHandle, Status, lock, run_blocking};

/// A service is judged for this long after a poll. Common pollers return within a minute.
const POLLED_FOR: Duration = Duration::from_secs(300);

/// The polled services, and the verdicts on their clients.
pub(super) struct SiteClients {
    member: Arc<MemberHandle>,
    handshakes: Arc<HandshakeCounter>,
    /// `member.site`.
    site: String,
    polled_at: Mutex<BTreeMap<ServiceKey, Instant>>,
    failing: Mutex<BTreeSet<ServiceKey>>,
    rounds: watch::Sender<Round>,
}

/// The result of one request to the peers.
#[derive(Clone, Default)]
struct Round {
    polled: BTreeSet<ServiceKey>,
    of_peers: Vec<(ServiceBackend, Evidence)>,
}

impl SiteClients {
    /// Spawns the task that judges. It ends with the runtime.
    pub(super) fn spawn(
        member: Arc<MemberHandle>,
        handshakes: Arc<HandshakeCounter>,
        site: String,
    ) -> Arc<Self> {
        let (rounds, receiver) = watch::channel(Round::default());
        let clients = Arc::new(Self {
            member,
            handshakes,
            site,
            polled_at: Mutex::default(),
            failing: Mutex::default(),
            rounds,
        });
        tokio::spawn(Arc::clone(&clients).run(receiver));
        clients
    }

    /// Has a service judged from now on.
    pub(super) fn handle_poll(&self, service: ServiceKey) {
        lock(&self.polled_at).insert(service, Instant::now());
    }

    /// Returns true if the clients of a polled service cannot connect.
    pub(super) fn is_failing(&self, service: ServiceKey) -> bool {
        lock(&self.failing).contains(&service)
    }

    /// Has the `polled` services judged by the evidence of the peers at this site.
    pub(super) fn handle_evidence(
        &self,
        polled: BTreeSet<ServiceKey>,
        of_peers: Vec<(ServiceBackend, Evidence)>,
    ) {
        // In the common case nothing is polled, and the task sleeps on.
        if polled.is_empty() {
            lock(&self.failing).clear();
        } else {
            self.rounds.send_replace(Round { polled, of_peers });
        }
    }

    /// Judges the latest round. A probe takes seconds, which must not delay the next round or an ejection.
    async fn run(self: Arc<Self>, mut rounds: watch::Receiver<Round>) {
        while rounds.changed().await.is_ok() {
            let Round { polled, of_peers } = rounds.borrow_and_update().clone();
            let status = self.member.shared.status.load_full();
            let clients = Arc::clone(&self);
            run_blocking(move || clients.judge(&status, &polled, of_peers)).await;
        }
    }

    /// Returns the services to judge.
    pub(super) fn polled(&self) -> BTreeSet<ServiceKey> {
        let mut polled_at = lock(&self.polled_at);
        polled_at.retain(|_, at| at.elapsed() < POLLED_FOR);
        polled_at.keys().copied().collect()
    }

    /// Replaces the verdicts, given the peers' `evidence`. Blocks.
    fn judge(
        &self,
        status: &Status,
        polled: &BTreeSet<ServiceKey>,
        mut evidence: Vec<(ServiceBackend, Evidence)>,
    ) {
        evidence.extend(lock(&self.handshakes.ledger).evidence(polled.iter().copied()));
        let mut failing = BTreeSet::new();
        let mut to_probe = Vec::new();
        for service in status.services.iter().filter(|service| polled.contains(&service.key())) {
            let was_failing = self.is_failing(service.key());
            match judge_clients(&self.site, service, &status.health, &evidence, was_failing) {
                ClientHealth::NotFailing => {}
                ClientHealth::Failing => _ = failing.insert(service.key()),
                ClientHealth::FailingIfPrefixIsSilent => to_probe.push(service),
            }
        }
        failing.extend(self.silent_prefixes(status, &to_probe));
        *lock(&self.failing) = failing;
    }

    /// Returns those of the `services` whose backends at this site ignore the source prefix. Blocks.
    fn silent_prefixes(&self, status: &Status, services: &[&ServiceSpec]) -> BTreeSet<ServiceKey> {
        let own = status.view.get(self.member.local);
        let owns_flows = own.is_some_and(|own| own.is_in_force() && own.metadata.weight > 0);
        if services.is_empty() || !owns_flows {
            return BTreeSet::new();
        }
        let backends = services
            .iter()
            .copied()
            .flat_map(|service| service.backends.iter().map(move |backend| (service, backend)));
        let serving =
            backends.filter(|(service, backend)| serves_site(&self.site, service, backend, &status.health));
        phalanx_doctor::silent_prefixes(serving, &*self.member.forwarder).unwrap_or_else(|error| {
            tracing::debug!(%error, "cannot probe source prefixes");
            BTreeSet::new()
        })
    }
}
