//! Reports the services and backends whose handshakes fail, and has such backends ejected.
//!
//! A member asks its peers for their evidence only while its own gives it a reason, or a service is polled.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_decisions::handshakes::cluster_evidence::{ClusterEvidence, HandshakeProblem, judge_services};
use phalanx_forwarder::{BackendKey, ServiceKey};
use phalanx_membership::ClusterView;
use phalanx_status::{Code, Condition, Severity, Subject, condition, lock};
use tokio::sync::mpsc;

use super::{Queries, run_blocking};
use crate::daemon::operator_request::Request;
use crate::daemon::peer_rpc;

const JUDGE_EVERY: Duration = Duration::from_secs(2);

/// Judges the handshakes until the runtime ends.
pub(in crate::daemon) async fn run(queries: Queries, requests: mpsc::Sender<Request>) {
    let shared = &queries.member.shared;
    let reporter = shared.problems.reporter();
    loop {
        phalanx_status::next_tick(JUDGE_EVERY).await;
        let evidence = collect(&queries).await;
        let status = shared.status.load_full();
        let now = Instant::now();
        let findings = judge_services(now, &status.services, &status.overrides, evidence);
        reporter.report(now, findings.failures.into_iter().map(failure));
        for (service, backends) in findings.ejections {
            let _ = requests.send(Request::Eject(service, backends)).await;
        }
    }
}

/// Asks the peers, in one request, about the services that this member suspects and those that are polled. Returns the evidence
/// for the former, and passes that of this site on to the latter.
async fn collect(queries: &Queries) -> ClusterEvidence {
    let Queries { member, handshakes, site_clients, .. } = queries;
    let counter = Arc::clone(handshakes);
    let own = run_blocking(move || {
        let ledger = lock(&counter.ledger);
        ledger.evidence(ledger.suspects())
    })
    .await;
    let polled = site_clients.polled();
    let suspects = own.iter().map(|((service, _), _)| *service);
    let services: BTreeSet<ServiceKey> = suspects.chain(polled.iter().copied()).collect();

    let status = member.shared.status.load_full();
    let (replies, missing) = if services.is_empty() {
        Default::default()
    } else if own.is_empty() {
        // Sites with their own row table forward other clients, so a poll alone does not cross the WAN.
        let site = ClusterView::from(&*status.view);
        member.peers.ask_view(&site, member.local, peer_rpc::Handshakes(services)).await
    } else {
        member.ask_peers(peer_rpc::Handshakes(services)).await
    };
    let at_site = replies.iter().filter(|(peer, _)| status.view.get(*peer).is_some());
    site_clients.handle_evidence(polled, at_site.flat_map(|(_, evidence)| evidence).cloned().collect());

    let refused = lock(&handshakes.refusals).keys().copied().collect();
    let silent = lock(&handshakes.silent).backends().collect();
    let unserved = lock(&handshakes.unserved).clone();
    let peers = replies.into_iter().map(|(_, evidence)| evidence).collect();
    ClusterEvidence {
        local: member.local,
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
