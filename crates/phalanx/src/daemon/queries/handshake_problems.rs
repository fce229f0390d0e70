//! Reports the services and backends whose handshakes fail, and has such backends ejected.
//!
//! A member asks its peers for their evidence only while its own gives it a reason.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_decisions::handshakes::cluster_evidence::{ClusterEvidence, HandshakeProblem, judge_services};
use phalanx_forwarder::{BackendKey, ServiceKey};
use phalanx_status::{Code, Condition, Severity, Subject, condition, lock};
use tokio::sync::mpsc;

use super::handshakes::HandshakeCounter;
use super::run_blocking;
use crate::daemon::operator_request::Request;
use crate::daemon::peer_rpc;
use crate::daemon::peers::Peers;

const JUDGE_EVERY: Duration = Duration::from_secs(2);

/// Judges the handshakes until the runtime ends.
pub(in crate::daemon) async fn run(
    counter: Arc<HandshakeCounter>,
    peers: Peers,
    requests: mpsc::Sender<Request>,
) {
    let reporter = counter.shared.problems.reporter();
    loop {
        phalanx_status::next_tick(JUDGE_EVERY).await;
        let reports = collect(&counter, &peers).await;
        let status = counter.shared.status.load_full();
        let now = Instant::now();
        let findings = judge_services(now, &status.services, &status.overrides, reports);
        reporter.report(now, findings.failures.into_iter().map(failure));
        for (service, backends) in findings.ejections {
            let _ = requests.send(Request::Eject(service, backends)).await;
        }
    }
}

async fn collect(counter: &Arc<HandshakeCounter>, peers: &Peers) -> ClusterEvidence {
    let read = Arc::clone(counter);
    let own = run_blocking(move || {
        let ledger = lock(&read.ledger);
        ledger.evidence(ledger.suspects())
    })
    .await;
    let suspects: BTreeSet<ServiceKey> = own.iter().map(|((service, _), _)| *service).collect();
    let (replies, missing) = if suspects.is_empty() {
        Default::default()
    } else {
        peers
            .ask_view(
                &counter.shared.status.load_full().cluster,
                counter.local,
                peer_rpc::Handshakes(suspects),
            )
            .await
    };
    let peers = replies.into_iter().map(|(_, evidence)| evidence).collect();
    let refused = lock(&counter.refusals).keys().copied().collect();
    let silent = lock(&counter.silent).backends().collect();
    let unserved = lock(&counter.unserved).clone();
    ClusterEvidence {
        local: counter.local,
        own,
        refused,
        silent,
        unserved,
        peers,
        is_complete: missing.is_empty(),
    }
}

fn failure(((service, backend), finding): ((String, Option<BackendKey>), HandshakeProblem)) -> Condition {
    let HandshakeProblem { detail, is_critical } = finding;
    let failure = if let Some(backend) = backend {
        let about = (Code::BackendHandshakesFail, Subject::backend(&service, backend));
        condition!(about, Severity::Warning, "handshakes with backend fail", detail, %service, %backend)
    } else {
        let about = (Code::ServiceHandshakesFail, Subject::service(&service));
        condition!(about, Severity::Warning, "handshakes with service fail", detail, %service)
    };
    let failure = if is_critical { failure } else { failure.while_clients_are_served() };
    let backend = backend.map(tracing::field::display);
    failure.logging_at_end(move || tracing::info!(%service, backend, "handshakes no longer fail"))
}
