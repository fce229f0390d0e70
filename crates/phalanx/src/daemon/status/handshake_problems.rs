//! Reports the services and backends whose handshakes fail, and has such backends ejected.
//!
//! A member asks its peers for their evidence only while its own gives it a reason.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_config::ServiceSpec;
use phalanx_flow::Method;
use phalanx_forwarder::{BackendKey, ServiceKey};
use phalanx_status::handshakes::{Evidence, Verdict, judge};
use phalanx_status::{Code, Condition, ServiceBackend, Severity, Subject, condition};

use super::{Source, Status, lock};
use crate::daemon::operator_request::Request;
use crate::daemon::peer_rpc::{self, Responder};

const JUDGE_EVERY: Duration = Duration::from_secs(2);

/// A member's own failures count without the cluster's if they are at least this fraction of a member's average
/// completions. Fewer may be noise at a member whose handshakes complete at their backups.
const OWN_SHARE: u64 = 4;

/// A service by name, or one of its backends.
type Culprit = (String, Option<BackendKey>);

type ByService = BTreeMap<ServiceKey, Vec<(BackendKey, Evidence)>>;

impl Source {
    /// Spawns the task that judges the handshakes. It ends with the runtime.
    pub(super) fn spawn_handshake_judge(source: &Arc<Self>) {
        let source = Arc::clone(source);
        tokio::spawn(async move {
            let reporter = source.shared.problems.reporter();
            loop {
                tokio::time::sleep(JUDGE_EVERY).await;
                let found = source.judge_handshakes().await;
                reporter.report(Instant::now(), found.into_iter().map(failure));
            }
        });
    }

    /// Answers a peer's [`peer_rpc::Handshakes`] in the background.
    pub(in crate::daemon) fn answer_handshakes(
        self: &Arc<Self>,
        services: BTreeSet<ServiceKey>,
        reply: Responder<Vec<(ServiceBackend, Evidence)>>,
    ) {
        let source = Arc::clone(self);
        self.runtime.spawn_blocking(move || reply.send(&lock(&source.handshakes.ledger).evidence(services)));
    }

    /// Returns what fails, each with the problem's detail.
    async fn judge_handshakes(self: &Arc<Self>) -> BTreeMap<Culprit, String> {
        let read = |source: &Self| {
            let ledger = lock(&source.handshakes.ledger);
            ledger.evidence(ledger.suspects())
        };
        let own = by_service(ByService::new(), Arc::clone(self).run_blocking(read).await);
        let (replies, missing) = if own.is_empty() {
            Default::default()
        } else {
            self.ask_peers(peer_rpc::Handshakes(own.keys().copied().collect())).await
        };
        let members = replies.len() as u64 + 1;
        let all = replies.into_iter().map(|(_, evidence)| evidence).fold(own.clone(), by_service);
        let (status, mut found) = (self.shared.status.load(), BTreeMap::new());
        for service in status.services.iter() {
            if let Some((own, all)) = own.get(&service.key()).zip(all.get(&service.key())) {
                let has_affinity = service.affinity.is_some();
                if let Some(verdict) = judge(all, has_affinity) {
                    found.extend(describe(service, &verdict, ""));
                    // A member that cannot be asked may be served by the backend.
                    if let Verdict::Backends(backends) = verdict
                        && service.eject_for.is_some()
                        && missing.is_empty()
                    {
                        let _ = self.requests.send(Request::Eject(service.key(), backends));
                    }
                } else if let Some(verdict) =
                    judge(own, has_affinity).filter(|_| is_significant(own, all, members))
                {
                    found.extend(describe(
                        service,
                        &verdict,
                        &format!(" through member {} only", self.local),
                    ));
                }
            }
            found.extend(ejected(&status, service));
        }
        found
    }
}

fn failure(((service, backend), detail): (Culprit, String)) -> Condition {
    let failure = if let Some(backend) = backend {
        let about = (Code::BackendHandshakesFail, Subject::backend(&service, backend));
        condition!(about, Severity::Warning, "handshakes with backend fail", detail, %service, %backend)
    } else {
        let about = (Code::ServiceHandshakesFail, Subject::service(&service));
        condition!(about, Severity::Warning, "handshakes with service fail", detail, %service)
    };
    let backend = backend.map(tracing::field::display);
    failure.logging_at_end(move || tracing::info!(%service, backend, "handshakes no longer fail"))
}

fn by_service(mut all: ByService, evidence: Vec<(ServiceBackend, Evidence)>) -> ByService {
    for ((service, backend), evidence) in evidence {
        all.entry(service).or_default().push((backend, evidence));
    }
    all
}

/// See [`OWN_SHARE`].
fn is_significant(own: &[(BackendKey, Evidence)], all: &[(BackendKey, Evidence)], members: u64) -> bool {
    let mut failing = own.iter().filter(|(_, evidence)| evidence.counts().1 > 0);
    failing.any(|(backend, evidence)| {
        let of_backend = all.iter().filter(|(other, _)| other == backend);
        let completed = of_backend.map(|(_, evidence)| evidence.counts().0).fold(0, u64::saturating_add);
        evidence.counts().1.saturating_mul(OWN_SHARE * members) >= completed
    })
}

/// Words a verdict. `path` says which connections fail, if not all do.
fn describe(service: &ServiceSpec, verdict: &Verdict, path: &str) -> Vec<(Culprit, String)> {
    let (name, causes) = (&service.name, likely_causes(service.method, *verdict == Verdict::Service));
    let Verdict::Backends(failing) = verdict else {
        let detail = format!(
            "clients cannot connect to service {name}{path}; likely causes: {causes}; or a scanner that ignores replies outnumbers the clients, which `phalanx top` shows"
        );
        return vec![((name.clone(), None), detail)];
    };
    let backends = service.backends.iter().filter(|backend| failing.contains(&backend.key()));
    let described = backends.map(|backend| {
        let detail = format!(
            "clients cannot connect to backend {} of service {name}{path}, although other backends work; likely causes: {causes}",
            backend.label()
        );
        ((name.clone(), Some(backend.key())), detail)
    });
    described.collect()
}

/// Describes the service's ejected backends, which get no handshakes to judge.
fn ejected(status: &Status, service: &ServiceSpec) -> impl Iterator<Item = (Culprit, String)> {
    let backends = service.backends.iter().filter(|backend| status.is_ejected(service, backend));
    backends.map(|backend| {
        let detail = format!(
            "clients could not connect to backend {} of service {}, so it is ejected and will be tried again; likely causes: {}",
            backend.label(),
            service.name,
            likely_causes(service.method, false)
        );
        ((service.name.clone(), Some(backend.key())), detail)
    })
}

/// The faults that fail clients while health checks may pass, since those have a member's source address.
const fn likely_causes(method: Method, is_whole_service: bool) -> &'static str {
    match (method, is_whole_service) {
        (Method::L2, true) => {
            "the network filters source addresses, so it drops the clients' packets from the members or the VIP's from the \
             backends; the backends have no route to the clients, lack the VIP, or do not listen; a firewall or rp_filter \
             drops the packets"
        }
        (Method::L2, false) => {
            "it has no route to the clients, lacks the VIP, or does not listen; its firewall or rp_filter drops the packets; \
             its switch port filters source addresses"
        }
        (Method::IpIp | Method::Gue, true) => {
            "the network filters source addresses, so it drops the backends' replies from the VIP; the backends have no \
             route to the clients, lack the tunnel or the VIP, or do not listen; a firewall or rp_filter drops the tunnel's \
             packets"
        }
        (Method::IpIp | Method::Gue, false) => {
            "it has no route to the clients, lacks the tunnel or the VIP, or does not listen; its firewall or rp_filter \
             drops the tunnel's packets; its network filters source addresses"
        }
        (Method::Nat, true) => {
            "the backends' route to the clients bypasses the members, or the members have no route to the clients; the \
             network filters source addresses; the backends do not listen, or a firewall drops the packets"
        }
        (Method::Nat, false) => {
            "its route to the clients is missing or bypasses the members; it does not listen, or its firewall drops the \
             packets; its network filters source addresses"
        }
    }
}
