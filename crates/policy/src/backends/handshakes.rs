//! Decides from the members' evidence which services and backends fail their clients, and which are to be ejected.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use phalanx_config::{BackendSpec, ServiceSpec};
use phalanx_control::overrides::Overrides;
use phalanx_findings::handshakes::{Evidence, Verdict, judge, judge_share};
use phalanx_findings::{ServiceBackend, named};
use phalanx_flow::{MemberId, Method};
use phalanx_forwarder::{BackendKey, ServiceKey};

use super::ejection::is_ejected;

/// A member's own failures are significant if they reach 1 / `OWN_SHARE` of the handshakes that an average member
/// completes. Fewer may be noise at a member whose handshakes complete at their backups.
const OWN_SHARE: u64 = 4;

/// The faults that fail only a share of the clients.
const PARTIAL_CAUSES: &str = "one link of a bond or of an ECMP group drops packets; a route or a firewall rule covers only some \
                              clients; a server's accept queue or connection tracking table is full; a stateful filter in front \
                              of a member drops packets";

/// A backend counts as silent after this many ignored SYNs, each within [`SILENT_WITHIN`] of the last. Each SYN was
/// sent twice, and none during a failover, so they need not be spread over seconds as other failures must.
const SILENT_SYNS: u64 = 3;
const SILENT_WITHIN: Duration = Duration::from_secs(12);

/// The SYNs that this member has moved because their backend did not answer.
#[derive(Debug, Default)]
pub struct SilentBackends(BTreeMap<ServiceBackend, (u64, Instant)>);

impl SilentBackends {
    /// Adds the counts since the last call, and forgets the backends that are not in use.
    pub fn update(
        &mut self,
        now: Instant,
        ignored: impl IntoIterator<Item = (ServiceBackend, u64)>,
        is_in_use: impl Fn(&ServiceBackend) -> bool,
    ) {
        for (backend, count) in ignored {
            let before = self.0.get(&backend).map_or(0, |(count, _)| *count);
            self.0.insert(backend, (before + count, now));
        }
        self.0.retain(|backend, (_, last)| now < *last + SILENT_WITHIN && is_in_use(backend));
    }

    /// The backends that count as silent.
    pub fn backends(&self) -> impl Iterator<Item = ServiceBackend> {
        self.0.iter().filter(|(_, (count, _))| *count >= SILENT_SYNS).map(|(backend, _)| *backend)
    }
}

type ByService = BTreeMap<ServiceKey, Vec<(BackendKey, Evidence)>>;

/// The members' evidence about the services that member `local` suspects.
pub struct Reports {
    /// This member.
    pub local: MemberId,
    /// This member's evidence.
    pub own: Vec<(ServiceBackend, Evidence)>,
    /// The services whose evidence in `own` includes refusals. A refusal has come back from the backend, so it shows no
    /// fault in this member's path. A member that gets no packets from the router counts refusals without any
    /// completion.
    pub refused: BTreeSet<ServiceKey>,
    /// See [`SilentBackends`].
    pub silent: BTreeSet<ServiceBackend>,
    /// The evidence of each peer that has replied.
    pub peers: Vec<Vec<(ServiceBackend, Evidence)>>,
    /// Every member has replied.
    pub is_complete: bool,
}

/// The conclusions from a [`Reports`].
#[derive(Debug, Default)]
pub struct Findings {
    /// What fails, as a service's name or one of its backends, with the problem's detail.
    pub failures: BTreeMap<(String, Option<BackendKey>), String>,
    /// The failing backends whose clients are still served, because members retry their SYNs on other backends.
    pub retried: BTreeSet<(String, BackendKey)>,
    /// The backends to eject, by service.
    pub ejections: Vec<(ServiceKey, BTreeSet<BackendKey>)>,
}

/// Finds the services and backends whose handshakes fail, and the backends to eject.
///
/// The sum of all members' evidence is judged first, which finds faults at low rates. This member's own evidence comes
/// next, which finds a fault in its own path. A failing share of the clients comes last, and never ejects.
pub fn judge_services(
    now: Instant,
    services: &[ServiceSpec],
    overrides: &Overrides,
    reports: Reports,
) -> Findings {
    let members = reports.peers.len() as u64 + 1;
    let own = by_service(ByService::new(), reports.own);
    let all = reports.peers.into_iter().fold(own.clone(), by_service);
    let mut findings = Findings::default();
    for service in services {
        if let Some((own, all)) = own.get(&service.key()).zip(all.get(&service.key())) {
            let has_affinity = service.affinity.is_some();
            let tolerated = tolerated_backends(service, reports.refused.contains(&service.key()));
            if let Some(verdict) = judge(all, has_affinity) {
                findings.add(service, &verdict, Extent::All, tolerated);
                // An ejection needs every member's evidence, because the backend may work for a member that did not
                // reply.
                if let Verdict::Backends(backends) = verdict
                    && service.eject_for.is_some()
                    && reports.is_complete
                {
                    findings.ejections.push((service.key(), backends));
                }
            } else if let Some(verdict) = judge(own, has_affinity)
                .filter(|_| !reports.refused.contains(&service.key()) && is_significant(own, all, members))
            {
                findings.add(service, &verdict, Extent::Through(reports.local), tolerated);
            } else if let Some(verdict) = judge_share(all, has_affinity) {
                findings.add(service, &verdict, Extent::Share, tolerated);
            }
        }
        findings.add_silent(service, &reports.silent);
        // An ejected backend gets no handshakes to judge, so the ejection itself keeps its problem listed.
        for backend in service.backends.iter().filter(|backend| is_ejected(now, service, backend, overrides))
        {
            let detail = format!(
                "clients could not connect to backend {} of service {}, so it is ejected and will be tried again; likely causes: {}",
                backend.label(),
                service.name,
                likely_causes(service.method, false)
            );
            findings.failures.insert((service.name.clone(), Some(backend.key())), detail);
        }
    }
    findings
}

/// Which connections fail.
#[derive(Clone, Copy)]
enum Extent {
    All,
    Through(MemberId),
    Share,
}

impl Findings {
    /// Adds a failure for each backend that ignores SYNs. If all backends do, it adds none, because this member's own
    /// path is then the likelier cause.
    fn add_silent(&mut self, service: &ServiceSpec, silent: &BTreeSet<ServiceBackend>) {
        let is_silent = |backend: &&BackendSpec| silent.contains(&(service.key(), backend.key()));
        if service.backends.iter().all(|backend| is_silent(&backend)) {
            return;
        }
        for backend in service.backends.iter().filter(is_silent) {
            let detail = format!(
                "backend {} of service {} does not answer SYNs, so its clients wait for over a second before another backend gets \
                 them; likely causes: its accept queue or connection tracking table is full; a firewall drops the packets \
                 from the source prefix; the network loses packets",
                backend.label(),
                service.name
            );
            // A finding from the handshakes has more evidence, so it keeps its severity.
            if self.failures.insert((service.name.clone(), Some(backend.key())), detail).is_none() {
                self.retried.insert((service.name.clone(), backend.key()));
            }
        }
    }

    /// Adds a failure for the service or for each failing backend, with the likely causes.
    fn add(&mut self, service: &ServiceSpec, verdict: &Verdict, extent: Extent, tolerated: usize) {
        let name = &service.name;
        let causes = likely_causes(service.method, *verdict == Verdict::Service);
        // A complete outage looks like a share while the evidence still has earlier successes.
        let of_share = format!("{PARTIAL_CAUSES}; or, if all clients have just begun to fail: {causes}");
        let (who, path, causes) = match extent {
            Extent::All => ("clients", String::new(), causes),
            Extent::Through(member) => ("clients", format!(" through member {} only", named(member)), causes),
            Extent::Share => ("some clients", String::new(), of_share.as_str()),
        };
        let Verdict::Backends(failing) = verdict else {
            let detail = format!(
                "{who} cannot connect to service {name}{path}; likely causes: {causes}; or a scanner that ignores replies outnumbers the clients, which `phalanx top` shows"
            );
            self.failures.insert((name.clone(), None), detail);
            return;
        };
        // A retry seldom fails too while the backends fail only a share of their clients.
        let fully_failing = if matches!(extent, Extent::Share) { 1 } else { failing.len() };
        let is_hidden_by_retries = fully_failing <= tolerated;
        for backend in service.backends.iter().filter(|backend| failing.contains(&backend.key())) {
            let detail = format!(
                "{who} cannot connect to backend {} of service {name}{path}, although other backends work; likely causes: {causes}",
                backend.label()
            );
            self.failures.insert((name.clone(), Some(backend.key())), detail);
            if is_hidden_by_retries {
                self.retried.insert((name.clone(), backend.key()));
            }
        }
    }
}

/// Adds one member's evidence to `all`, grouped by service.
/// The number of a service's backends that may fail while retries still serve every client.
///
/// A refusal is retried at once. A silent backend costs over a second, so clients that meet two of those often give up.
fn tolerated_backends(service: &ServiceSpec, are_refusing: bool) -> usize {
    let retries = if service.method == Method::Snat { service.retries_in_force() as usize } else { 0 };
    if are_refusing { retries } else { retries.min(1) }
}

fn by_service(mut all: ByService, evidence: Vec<(ServiceBackend, Evidence)>) -> ByService {
    for ((service, backend), evidence) in evidence {
        all.entry(service).or_default().push((backend, evidence));
    }
    all
}

/// Whether this member's `own` failures on some backend are too many to be noise, compared with the completions of
/// `all` members. See [`OWN_SHARE`].
fn is_significant(own: &[(BackendKey, Evidence)], all: &[(BackendKey, Evidence)], members: u64) -> bool {
    let mut failing = own.iter().filter(|(_, evidence)| evidence.counts().1 > 0);
    failing.any(|(backend, evidence)| {
        let of_backend = all.iter().filter(|(other, _)| other == backend);
        let completed = of_backend.map(|(_, evidence)| evidence.counts().0).fold(0, u64::saturating_add);
        evidence.counts().1.saturating_mul(OWN_SHARE * members) >= completed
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
        (Method::Snat, true) => {
            "the backends do not listen, have full accept queues, cannot reach the source prefix, or have a firewall that does not admit it; the network \
             filters source addresses; another host has addresses of the prefix; the members have no route to the clients"
        }
        (Method::Snat, false) => {
            "it has no route to the source prefix, or its firewall does not admit the prefix; it does not listen, or its \
             accept queue is full"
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
