//! Tests that each backend with source NAT can reply to its source prefix.
//!
//! The probe is a SYN from a source address, with a record in this member's flow table. The backend's SYN-ACK takes the
//! path of all replies, and marks the record as answered.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use phalanx_admin::Subject;
use phalanx_config::ServiceSpec;
use phalanx_flow::decide::{ServiceMatch, Tables as _};
use phalanx_flow::encap::BareSegment;
use phalanx_flow::entry::SITES;
use phalanx_flow::key::TCP;
use phalanx_flow::packet::tcp_flags;
use phalanx_flow::{BackendId, FlowFlags, FlowKey, FlowState, Method, Record, flow_hash};
use phalanx_forwarder::Forwarder;
use phalanx_forwarder::rewrite::bare_packet;
use phalanx_netlink::{Lookup, RoutedSender};

use crate::Facts;
use crate::findings::Findings;
use crate::rounds::{self, NOT_PROBED, Probes};
use crate::routes::Routes;

/// The check's name.
pub(crate) const NAME: &str = "source_prefix";

/// The client ports that are tried for a probe, until one is in a row that this member owns.
const PORT_TRIES: usize = 4096;

struct Target<'a> {
    service: &'a ServiceSpec,
    backend: BackendId,
    /// This member's address, which is the client in the probes' records.
    client: Option<IpAddr>,
    /// The records of the probes, each with the tuple that the backend sees.
    sent: Vec<(Record, FlowKey)>,
    is_answered: bool,
}

struct Syns<'a> {
    targets: Vec<Target<'a>>,
    forwarder: &'a dyn Forwarder,
    sender: RoutedSender,
}

pub(crate) fn check(facts: &Facts, forwarder: &dyn Forwarder, findings: &mut Findings) -> anyhow::Result<()> {
    let backends = || facts.backends().filter(|(service, _)| service.method == Method::Snat);
    let mut routes = Routes::open()?;
    let targets = backends().map(|(service, backend)| Target {
        service,
        backend: service.backend_id(backend),
        client: routes.netlink.lookup(&Lookup::to(backend.address)).ok().and_then(|hop| hop.source),
        sent: Vec::new(),
        is_answered: false,
    });
    let mut syns = Syns { targets: targets.collect(), forwarder, sender: RoutedSender::open()? };
    let count = syns.targets.len();
    let has_result = rounds::run(&mut syns, count);
    for ((target, (service, backend)), has_result) in syns.targets.iter().zip(backends()).zip(has_result) {
        for (record, tuple) in &target.sent {
            let _ = syns.sender.send(&segment(*tuple, 1, tcp_flags::RST));
            forwarder.remove(&record.key, record.created_at, Duration::ZERO);
        }
        let (subject, prefix) =
            (Subject::backend(&service.name, backend.key()), service.source.unwrap_or_default());
        let name = format!("backend {} of service {}", backend.label(), service.name);
        if target.is_answered {
            findings.pass(subject, format!("{name} answers a SYN from {prefix}"));
        } else if !has_result {
            findings.untested(subject, format!("{name} was not probed"), NOT_PROBED);
        } else if target.sent.is_empty() {
            let detail = format!("this member cannot open a connection to {name}");
            let remedy = "the test needs an active member with a route to the backend, whose address the service allows";
            findings.untested(subject, detail, remedy);
        } else {
            let remedy = "if the backend passes its health checks, route the prefix from its network to the members, and let \
                          its firewall admit the prefix";
            findings.fail(
                subject,
                format!("{name} does not answer a SYN from {prefix}, or its answer reaches no member"),
                remedy,
            );
        }
    }
    Ok(())
}

fn segment(key: FlowKey, sequence: u32, flags: u8) -> Vec<u8> {
    bare_packet(&BareSegment { key, sequence, acknowledgment: 0, flags })
}

impl Syns<'_> {
    /// Builds an unanswered record in a row that this member owns, and the tuple that the backend sees for it.
    fn probe(&self, target: &Target<'_>) -> Option<(Record, FlowKey)> {
        let (client, vip) = (target.client?, (target.service.address, target.service.port));
        let tables = self.forwarder.read(&FlowKey::NONE);
        let local = tables.local();
        let is_own = |key: &FlowKey| {
            tables.row(tables.row_of(key, flow_hash(local.seed, key), 0)).owner() == local.slot
        };
        // Real connections of this host have higher ports.
        let ports = std::iter::repeat_with(|| rand::random_range(1024..1 << 15)).take(PORT_TRIES);
        let key = ports.filter_map(|port| FlowKey::new(TCP, (client, port), vip)).find(is_own)?;
        let ServiceMatch::Service(_) = tables.service(&key) else { return None };
        let number = rand::random_range(1..target.service.source_addresses().count() as u64);
        let record = Record {
            key,
            backend: target.backend,
            created_at: self.forwarder.timestamp() & !u64::from(SITES) | number,
            update: 0,
            state: FlowState::HalfOpen,
            flags: FlowFlags(0),
            idle_ms: 0,
        };
        let source: SocketAddr = tables.plan.source_socket(&record)?;
        let backend = (target.backend.ip(), u16::from_be_bytes(target.backend.port));
        Some((record, FlowKey::new(TCP, (source.ip(), source.port()), backend)?))
    }
}

impl Probes for Syns<'_> {
    fn send(&mut self, index: usize, _round: usize) {
        let Some((record, tuple)) = self.probe(&self.targets[index]) else { return };
        // A connection that has the source keeps it, and its server ignores a SYN or a RST outside its window.
        self.forwarder.upsert(&[record]);
        // A stored record awaits the answer to sequence number 0.
        let _ = self.sender.send(&segment(tuple, 0, tcp_flags::SYN));
        self.targets[index].sent.push((record, tuple));
    }

    fn receive(&mut self) {
        let is_answered = |(sent, _): &(Record, FlowKey)| {
            self.forwarder.get(&sent.key).is_some_and(|record| record.update > 0)
        };
        for target in self.targets.iter_mut().filter(|target| !target.is_answered) {
            target.is_answered = target.sent.iter().any(is_answered);
        }
    }

    fn is_settled(&self, index: usize) -> bool {
        self.targets[index].is_answered
    }
}
