//! Tests that each backend with source NAT can reply to each address of its source prefix.
//!
//! The probe is a SYN from a source address, with a record in this member's flow table. It takes the path of all requests,
//! which passes this host's firewall if the server is here. The backend's SYN-ACK takes the path of all replies, and marks
//! the record as answered.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::ops::Range;
use std::time::Duration;

use phalanx_admin::Subject;
use phalanx_config::{BackendSpec, ServiceSpec};
use phalanx_flow::decide::{ServiceMatch, Tables as _};
use phalanx_flow::encap::BareSegment;
use phalanx_flow::entry::SITES;
use phalanx_flow::key::TCP;
use phalanx_flow::packet::tcp_flags;
use phalanx_flow::{FlowFlags, FlowKey, FlowState, Method, Record, flow_hash};
use phalanx_forwarder::rewrite::bare_packet;
use phalanx_forwarder::{Forwarder, ServiceKey};
use phalanx_linux::{Lookup, RoutedSender};

use crate::Facts;
use crate::findings::Findings;
use crate::rounds::{self, NOT_PROBED, Probes};
use crate::routes::Routes;

/// The check's name.
pub(crate) const NAME: &str = "source_prefix";

/// The client ports of the probes' records. Real connections of this host have higher ones.
const PORTS: Range<u16> = 1024..1 << 15;

/// One source address on one backend.
struct Target<'a> {
    service: &'a ServiceSpec,
    backend: &'a BackendSpec,
    source: IpAddr,
    /// This member's address, which is the client in the probes' records.
    client: Option<IpAddr>,
    /// The records of the probes, each with the tuple that the backend sees.
    sent: Vec<(Record, FlowKey)>,
    is_answered: bool,
    /// A RST has ended one of the probes.
    is_refused: bool,
}

/// An address of a source prefix from which a backend has accepted no SYN.
pub struct UnansweredSource<'a> {
    /// The service whose prefix has the address.
    pub service: &'a ServiceSpec,
    /// The backend.
    pub backend: &'a BackendSpec,
    /// The address.
    pub source: IpAddr,
    /// The backend or a firewall has answered with a RST.
    pub is_refused: bool,
}

struct Syns<'a> {
    targets: Vec<Target<'a>>,
    forwarder: &'a dyn Forwarder,
    /// The client port that was tried last. No two probes in progress may share one.
    port: u16,
}

pub(crate) fn check(facts: &Facts, forwarder: &dyn Forwarder, findings: &mut Findings) -> anyhow::Result<()> {
    // The probes need a row that this member owns. Another check fails with the cause of a demotion.
    if !facts.owns_flows {
        return Ok(());
    }
    let backends = facts.backends().filter(|(service, _)| service.method == Method::Snat);
    let results = probe_all(backends, forwarder)?;
    for of_backend in results.chunk_by(|(one, _), (next, _)| std::ptr::eq(one.backend, next.backend)) {
        report(of_backend, findings);
    }
    Ok(())
}

/// Probes these backends with source NAT, and returns the services of which none has answered any source address. A service
/// that could not be probed is left out. The member must own flows. Blocks for up to 5 s.
pub fn silent_prefixes<'a>(
    backends: impl Iterator<Item = (&'a ServiceSpec, &'a BackendSpec)>,
    forwarder: &'a dyn Forwarder,
) -> anyhow::Result<BTreeSet<ServiceKey>> {
    let results = probe_all(backends, forwarder)?;
    let probed = results.iter().filter(|(target, is_done)| *is_done && !target.sent.is_empty());
    let mut silent: BTreeSet<ServiceKey> = probed.map(|(target, _)| target.service.key()).collect();
    for (target, _) in results.iter().filter(|(target, _)| target.is_answered) {
        silent.remove(&target.service.key());
    }
    Ok(silent)
}

/// Probes these backends with source NAT, and returns the failures. The member must own flows. Blocks for up to 5 s.
pub fn unanswered_sources<'a>(
    backends: impl Iterator<Item = (&'a ServiceSpec, &'a BackendSpec)>,
    forwarder: &'a dyn Forwarder,
) -> anyhow::Result<Vec<UnansweredSource<'a>>> {
    let results = probe_all(backends, forwarder)?.into_iter();
    let failed =
        results.filter(|(target, is_done)| *is_done && !target.sent.is_empty() && !target.is_answered);
    let describe = |(Target { service, backend, source, is_refused, .. }, _)| UnansweredSource {
        service,
        backend,
        source,
        is_refused,
    };
    Ok(failed.map(describe).collect())
}

/// Probes each source address on each backend. Each target is returned with whether it was probed to the end.
fn probe_all<'a>(
    backends: impl Iterator<Item = (&'a ServiceSpec, &'a BackendSpec)>,
    forwarder: &'a dyn Forwarder,
) -> anyhow::Result<Vec<(Target<'a>, bool)>> {
    let mut routes = Routes::open()?;
    let mut targets = Vec::new();
    for (service, backend) in backends {
        let client = routes.netlink.lookup(&Lookup::to(backend.address)).ok().and_then(|hop| hop.source);
        let target = |source| Target {
            service,
            backend,
            source,
            client,
            sent: Vec::new(),
            is_answered: false,
            is_refused: false,
        };
        targets.extend(service.source_addresses().map(target));
    }
    let count = targets.len();
    let mut sender = RoutedSender::open()?;
    let mut syns = Syns { targets, forwarder, port: rand::random_range(PORTS) };
    let has_result = rounds::run(&mut syns, count);
    for (record, tuple) in syns.targets.iter().flat_map(|target| &target.sent) {
        let reset = BareSegment { key: *tuple, sequence: 1, acknowledgment: 0, flags: tcp_flags::RST };
        let _ = sender.send(&bare_packet(&reset));
        forwarder.remove(&record.key, record.created_at, Duration::ZERO);
    }
    Ok(syns.targets.into_iter().zip(has_result).collect())
}

/// Adds the finding of one backend. Each of its targets has whether it was probed to the end.
fn report(results: &[(Target<'_>, bool)], findings: &mut Findings) {
    let Target { service, backend, .. } = results[0].0;
    let (subject, prefix) =
        (Subject::backend(&service.name, backend.key()), service.source.unwrap_or_default());
    let name = format!("backend {} of service {}", backend.label(), service.name);
    let silent =
        results.iter().filter(|(target, is_done)| *is_done && !target.is_answered && !target.sent.is_empty());
    let silent: Vec<String> = silent.map(|(target, _)| target.source.to_string()).collect();
    if !silent.is_empty() {
        let sources = if silent.len() == results.len() { prefix.to_string() } else { silent.join(", ") };
        let remedy = "check that its server listens, that its firewall admits the whole prefix, and that its network routes \
                      the prefix to the members";
        findings.fail(
            subject,
            format!("{name} accepts no SYN from {sources}, or its answer reaches no member"),
            remedy,
        );
    } else if results.iter().all(|(target, _)| target.is_answered) {
        findings.pass(subject, format!("{name} accepts a SYN from each address of {prefix}"));
    } else if results.iter().any(|(_, is_done)| !is_done) {
        findings.untested(subject, format!("{name} was not probed"), NOT_PROBED);
    } else {
        let remedy =
            "the test needs an active member with a route to the backend, whose address the service allows";
        findings.untested(subject, format!("this member cannot open a connection to {name}"), remedy);
    }
}

impl Syns<'_> {
    /// Builds an unanswered record with the target's source in a row that this member owns, and the tuple that the backend
    /// sees for it.
    fn probe(&mut self, index: usize) -> Option<(Record, FlowKey)> {
        let Target { service, backend, source, client, .. } = self.targets[index];
        let (client, tables) = (client?, self.forwarder.read(&FlowKey::NONE));
        let (local, backend) = (tables.local(), service.backend_id(backend));
        // Every number leads to the first address, in some rows.
        let number = service.source_addresses().position(|address| address == source)?.max(1) as u8;
        for _ in PORTS {
            self.port = if PORTS.contains(&(self.port + 1)) { self.port + 1 } else { PORTS.start };
            let key = FlowKey::new(TCP, (client, self.port), (service.address, service.port))?;
            let ServiceMatch::Service(_) = tables.service(&key) else { return None };
            let seen = tables.plan.socket_of_source(&key, number)?;
            if seen.ip() == source
                && tables.row(tables.row_of(&key, flow_hash(local.seed, &key), 0)).owner() == local.slot
            {
                let created_at = self.forwarder.timestamp() & !u64::from(SITES) | u64::from(number);
                // A guess replaces no connection's record, and does not count as a client's handshake.
                let flags = FlowFlags(FlowFlags::RECOVERED);
                let record = Record {
                    key,
                    backend,
                    created_at,
                    update: 0,
                    state: FlowState::HalfOpen,
                    flags,
                    idle_ms: 0,
                    block: 0,
                };
                let server = (backend.ip(), u16::from_be_bytes(backend.port));
                return Some((record, FlowKey::new(TCP, (source, seen.port()), server)?));
            }
        }
        None
    }
}

impl Probes for Syns<'_> {
    fn send(&mut self, index: usize, _round: usize) {
        let Some((record, tuple)) = self.probe(index) else { return };
        // A connection that has the source keeps it, and its server ignores a SYN or a RST outside its window.
        self.forwarder.upsert(&[record]);
        // A stored record awaits the answer to sequence number 0.
        let _ = self.forwarder.probe_server(&record, 0);
        self.targets[index].sent.push((record, tuple));
    }

    fn receive(&mut self) {
        let is_answered = |(sent, _): &(Record, FlowKey)| {
            self.forwarder.get(&sent.key).is_some_and(|record| record.handshake().is_answered())
        };
        let has_ended = |(sent, _): &(Record, FlowKey)| {
            self.forwarder.get(&sent.key).is_none_or(|record| record.state != FlowState::HalfOpen)
        };
        for target in self.targets.iter_mut().filter(|target| !target.is_answered) {
            target.is_refused |= target.sent.iter().any(has_ended);
            target.is_answered = target.sent.iter().any(is_answered);
        }
    }

    fn is_settled(&self, index: usize) -> bool {
        self.targets[index].is_answered
    }
}
