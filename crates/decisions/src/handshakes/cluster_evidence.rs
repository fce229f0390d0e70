//! Decides from the members' evidence which services and backends fail their clients, and which are to be ejected.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use phalanx_config::{BackendSpec, ServiceSpec};
use phalanx_control::overrides::Overrides;
use phalanx_flow::{MemberId, Method};
use phalanx_forwarder::{BackendKey, ServiceKey};

use super::ejection::is_ejected;
use super::unserved_clients::UnservedClients;
use crate::backends::ServiceBackend;
use crate::handshakes::{Diagnosis, Evidence, judge, judge_share, working_backends};
use crate::problems::{BRIEF_OUTAGE, named};

/// A member's own failures are significant if they reach 1 / `OWN_SHARE` of the handshakes that an average member
/// completes. Fewer may be noise at a member whose handshakes complete at their backups.
const OWN_SHARE: u64 = 4;

/// The faults that fail only a share of the clients.
const PARTIAL_CAUSES: &str = "one link of a bond or of an ECMP group drops packets; a route or a firewall rule covers only some \
                              clients; a server's accept queue or connection tracking table is full; a stateful filter in front \
                              of a member drops packets";

/// The faults that make a backend refuse SYNs.
const REFUSAL_CAUSES: &str = "a server refuses connections because it is stopped or restarting, or listens on another address or \
                              port; a rule rejects the source prefix";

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
pub struct ClusterEvidence {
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
    /// The failures at this member that no retry has hidden.
    pub unserved: UnservedClients,
    /// The evidence of each peer that has replied.
    pub peers: Vec<Vec<(ServiceBackend, Evidence)>>,
    /// Every member has replied.
    pub is_complete: bool,
}

/// The conclusions from a [`ClusterEvidence`].
#[derive(Debug, Default)]
pub struct Findings {
    /// What fails, by a service's name and perhaps one of its backends.
    pub failures: BTreeMap<(String, Option<BackendKey>), HandshakeProblem>,
    /// The backends to eject, by service.
    pub ejections: Vec<(ServiceKey, BTreeSet<BackendKey>)>,
}

/// A problem of a service or a backend.
#[derive(Debug)]
pub struct HandshakeProblem {
    /// What fails and why, as a sentence.
    pub detail: String,
    /// Clients fail, and not only briefly.
    pub is_critical: bool,
}

/// Finds the services and backends whose handshakes fail, and the backends to eject.
///
/// The sum of all members' evidence is judged first, which finds faults at low rates. This member's own evidence comes
/// next, which finds a fault in its own path. A failing share of the clients comes last, and never ejects.
pub fn judge_services(
    now: Instant,
    services: &[ServiceSpec],
    overrides: &Overrides,
    evidence: ClusterEvidence,
) -> Findings {
    let members = evidence.peers.len() as u64 + 1;
    let own = by_service(ByService::new(), evidence.own);
    let of_peers = evidence.peers.iter().cloned().fold(ByService::new(), by_service);
    let all = evidence.peers.into_iter().fold(own.clone(), by_service);
    let mut findings = Findings::default();
    for service in services {
        if let Some((own, all)) = own.get(&service.key()).zip(all.get(&service.key())) {
            let has_affinity = service.affinity.is_some();
            let are_refusing = evidence.refused.contains(&service.key());
            let symptoms = Symptoms { are_refusing, unserved: &evidence.unserved };
            if let Some(diagnosis) = judge(all, has_affinity) {
                findings.add(service, &diagnosis, Extent::All, symptoms);
                // An ejection needs every member's evidence, because the backend may work for a member that did not
                // reply.
                if let Diagnosis::Backends(backends) = diagnosis
                    && service.eject_for.is_some()
                    && evidence.is_complete
                {
                    findings.ejections.push((service.key(), backends));
                }
            } else if let Some(diagnosis) = judge(own, has_affinity)
                .filter(|_| !are_refusing && is_significant(own, all, members))
                .and_then(|diagnosis| where_peers_succeed(diagnosis, own, of_peers.get(&service.key())?))
            {
                findings.add(service, &diagnosis, Extent::Through(evidence.local), symptoms);
            } else if let Some(diagnosis) = judge_share(all, has_affinity) {
                findings.add(service, &diagnosis, Extent::Share, symptoms);
            }
        }
        findings.add_silent(service, &evidence.silent);
        // An ejected backend gets no handshakes to judge, so the ejection itself keeps its problem listed.
        for backend in service.backends.iter().filter(|backend| is_ejected(now, service, backend, overrides))
        {
            let detail = format!(
                "clients could not connect to backend {} of service {}, so it is ejected and will be tried again; likely causes: {}",
                backend.label(),
                service.name,
                likely_causes(service.method, false)
            );
            let finding = HandshakeProblem { detail, is_critical: false };
            findings.failures.insert((service.name.clone(), Some(backend.key())), finding);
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

/// How a service's handshakes fail at this member.
#[derive(Clone, Copy)]
struct Symptoms<'a> {
    are_refusing: bool,
    unserved: &'a UnservedClients,
}

/// What failing handshakes mean for the clients.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Effect {
    /// Other backends have accepted their SYNs.
    HiddenByRetries,
    /// They have failed for no longer than a restart takes.
    Brief,
    Outage,
}

impl Symptoms<'_> {
    fn effect(self, service: &ServiceSpec, diagnosis: &Diagnosis) -> Effect {
        let failing = service.backends.iter().map(BackendSpec::key).filter(|backend| match diagnosis {
            Diagnosis::Service => true,
            Diagnosis::Backends(failing) => failing.contains(backend),
        });
        let has_retries = service.method == Method::Snat && service.retries_in_force() > 0;
        match self.unserved.duration(failing.map(|backend| (service.key(), backend))) {
            None if has_retries => Effect::HiddenByRetries,
            Some(duration) if duration < BRIEF_OUTAGE => Effect::Brief,
            // Without retries, the evidence has only failures that clients have seen, if not at this member.
            None | Some(_) => Effect::Outage,
        }
    }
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
            let subject = (service.name.clone(), Some(backend.key()));
            if !self.failures.get(&subject).is_some_and(|known| known.is_critical) {
                self.failures.insert(subject, HandshakeProblem { detail, is_critical: false });
            }
        }
    }

    /// Adds a failure for the service or for each failing backend, with the likely causes.
    fn add(&mut self, service: &ServiceSpec, diagnosis: &Diagnosis, extent: Extent, symptoms: Symptoms<'_>) {
        let name = &service.name;
        let effect = symptoms.effect(service, diagnosis);
        let is_critical = effect == Effect::Outage;
        let causes = likely_causes(service.method, *diagnosis == Diagnosis::Service);
        let causes = match extent {
            _ if symptoms.are_refusing => REFUSAL_CAUSES.to_owned(),
            // A complete outage looks like a share while the evidence still has earlier successes.
            Extent::Share => {
                format!("{PARTIAL_CAUSES}; or, if all clients have just begun to fail: {causes}")
            }
            Extent::All | Extent::Through(_) => causes.to_owned(),
        };
        let (who, path) = match extent {
            Extent::All => ("clients", String::new()),
            Extent::Through(member) => ("clients", format!(" through member {} only", named(member))),
            Extent::Share => ("some clients", String::new()),
        };
        // Without a backend to name, only failures that clients notice are worth reporting.
        let Diagnosis::Backends(failing) = diagnosis else {
            if effect != Effect::HiddenByRetries {
                let detail = format!(
                    "{who} cannot connect to service {name}{path}; likely causes: {causes}; or a scanner that ignores replies outnumbers the clients, which `phalanx top` shows"
                );
                self.failures.insert((name.clone(), None), HandshakeProblem { detail, is_critical });
            }
            return;
        };
        for backend in service.backends.iter().filter(|backend| failing.contains(&backend.key())) {
            let label = backend.label();
            let detail = if effect == Effect::HiddenByRetries {
                format!(
                    "handshakes with backend {label} of service {name} fail{path}, so other backends get its clients; likely causes: {causes}"
                )
            } else {
                format!(
                    "{who} cannot connect to backend {label} of service {name}{path}, although other backends work; likely causes: {causes}"
                )
            };
            self.failures
                .insert((name.clone(), Some(backend.key())), HandshakeProblem { detail, is_critical });
        }
    }
}

/// Adds one member's evidence to `all`, grouped by service.
fn by_service(mut all: ByService, evidence: Vec<(ServiceBackend, Evidence)>) -> ByService {
    for ((service, backend), evidence) in evidence {
        all.entry(service).or_default().push((backend, evidence));
    }
    all
}

/// Narrows a diagnosis on this member's `own` evidence to the backends that work for its peers. Only that shows a fault in this
/// member's path. A backend that fails a share of everyone's clients looks dead to a member whose handshakes complete at their
/// backups.
fn where_peers_succeed(
    diagnosis: Diagnosis,
    own: &[(BackendKey, Evidence)],
    of_peers: &[(BackendKey, Evidence)],
) -> Option<Diagnosis> {
    let working = working_backends(of_peers);
    match diagnosis {
        Diagnosis::Service => {
            let mut failing = own.iter().filter(|(_, evidence)| evidence.counts().1 > 0);
            failing.any(|(backend, _)| working.contains(backend)).then_some(Diagnosis::Service)
        }
        Diagnosis::Backends(failing) if failing.is_disjoint(&working) => None,
        Diagnosis::Backends(failing) => Some(Diagnosis::Backends(&failing & &working)),
    }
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
