//! Tests that each backend receives this member's packets to its VIPs, and that its replies from them pass.
//!
//! A healthy check of the VIP proves that. Other backends get a ping to the VIP through the forwarder, and one to their own
//! address, which shows whether they answer pings at all. A backend that passes must also accept a SYN on the service's port.

mod service_port;

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, SocketAddr};

use phalanx_admin::Subject;
use phalanx_config::{BackendSpec, CheckTarget, Protocol, ServiceSpec, source_address};
use phalanx_decisions::backends::{Health, expected_failures, silent_vip_causes};
use phalanx_flow::{BackendId, Method};
use phalanx_forwarder::Forwarder;
use phalanx_linux::{Lookup, RoutedSender};

use self::service_port::{Answer, Port};
use crate::Facts;
use crate::findings::Findings;
use crate::packets::Label;
use crate::rounds::{self, NOT_PROBED, Probes};
use crate::routes::Routes;
use crate::tap::PingReplies;

/// The sizes of the two pings, by which their replies differ.
const TO_VIP: u16 = 64;
const TO_OWN_ADDRESS: u16 = 66;

/// A backend of one VIP.
struct Target {
    backend: BackendId,
    vip: IpAddr,
    /// Only its own address can be probed. A NAT backend's replies to a member are not translated, and kube-proxy
    /// answers no pings to a Service's address.
    hides_vip: bool,
    vip_answers: bool,
    own_address_answers: bool,
}

/// A backend of one service, as the findings name it.
struct Examined {
    subject: Subject,
    name: String,
    /// The index of its port among the probed ones, if it needs a SYN.
    port: Option<usize>,
    /// It is the server of a member that does not have the VIP. A hook may start it only then.
    is_standby: bool,
}

struct Pings<'a> {
    targets: Vec<Target>,
    member: IpAddr,
    forwarder: &'a dyn Forwarder,
    routes: Routes,
    sender: RoutedSender,
    replies: PingReplies,
}

pub(crate) fn check(facts: &Facts, forwarder: &dyn Forwarder, findings: &mut Findings) -> anyhow::Result<()> {
    let checks: HashMap<_, _> =
        facts.checks.iter().map(|check| ((check.service, check.backend), check)).collect();
    let expected = expected_failures(&facts.config.services, |service, backend| {
        checks.get(&(service.key(), service.backend_id(backend))).map(|check| check.health())
    });
    let mut targets = Vec::new();
    let mut indexes = BTreeMap::new();
    let mut open = Vec::new();
    let mut healthy = Vec::new();
    let mut ports = Vec::new();
    for (service, backend) in facts.backends() {
        let (id, subject) = (service.backend_id(backend), Subject::backend(&service.name, backend.key()));
        let name = format!("backend {} of service {}", backend.label(), service.name);
        let check = checks.get(&(service.key(), id));
        let takes_clients_path = service.health_of(backend).is_some_and(|health| {
            health.kind.needs_reply() && (health.target == CheckTarget::Vip || service.method.translates())
        });
        let is_passing = check.is_some_and(|check| {
            check.health() == Health::Healthy
                && check.last_success_at.is_some()
                && check.failing_since.is_none()
        });
        if facts.unresolved.contains(&backend.address) {
            let remedy = "start its host, or correct the route to it; with l2, no router may be in between";
            findings.fail(subject, format!("this member has no next hop to {name}"), remedy);
            continue;
        }
        let is_unhealthy = check.is_some_and(|check| check.health() == Health::Unhealthy);
        let is_proven = takes_clients_path && is_passing && checks_own_port(service, backend);
        let is_standby = service.on_members.is_some() && backend.spare;
        let mut examined = Examined { subject, name, port: None, is_standby };
        if !is_unhealthy
            && !is_proven
            && let Some(port) = port_to_probe(facts, service, backend)
        {
            examined.port = Some(ports.len());
            ports.push(port);
        }
        if takes_clients_path && is_passing {
            healthy.push(examined);
        } else {
            let index = *indexes.entry((service.address, id)).or_insert_with(|| {
                targets.push(Target {
                    backend: id,
                    vip: service.address,
                    hides_vip: service.method.translates()
                        || facts.kubernetes_vips.contains(&service.address),
                    vip_answers: false,
                    own_address_answers: false,
                });
                targets.len() - 1
            });
            let is_expected = expected.contains(&(service.key(), backend.key()));
            let unhealthy = check.filter(|_| !is_expected).and_then(|check| check.reason());
            open.push((index, examined, unhealthy));
        }
    }
    let (count, member) = (targets.len(), facts.config.member.address);
    let (routes, sender, replies) = (Routes::open()?, RoutedSender::open()?, PingReplies::open()?);
    let mut pings = Pings { targets, member, forwarder, routes, sender, replies };
    let (has_result, answers) = std::thread::scope(|scope| {
        let syns = std::thread::Builder::new()
            .spawn_scoped(scope, || service_port::probe(&ports, member, forwarder))?;
        let has_result = rounds::run(&mut pings, count);
        let answers =
            syns.join().map_err(|_| anyhow::anyhow!("the probes of the ports did not finish"))??;
        anyhow::Ok((has_result, answers))
    })?;
    let answer_of = |examined: &Examined| examined.port.map(|index| (ports[index], answers[index]));
    for examined in healthy {
        examined.judge_port("passes its health checks", answer_of(&examined), findings);
    }
    for (index, examined, unhealthy) in open {
        let (subject, name) = (examined.subject.clone(), &examined.name);
        let answer = answer_of(&examined);
        let target = &pings.targets[index];
        let Target { vip, hides_vip, vip_answers, own_address_answers, backend } = *target;
        match unhealthy {
            Some(reason) if vip_answers => findings.fail(
                subject,
                format!(
                    "{name} answers pings to {vip}, so it has the VIP and its replies pass, but it fails its health checks: {}",
                    reason.split("; ").next().unwrap_or_default()
                ),
                "check that the server runs and listens on the VIP, and that the backend's firewall admits the port",
            ),
            Some(reason) if hides_vip => findings.fail(
                subject,
                format!("{name} fails its health checks: {reason}"),
                "check that the server runs, and that the backend's firewall admits the members",
            ),
            Some(reason) => findings.fail(
                subject,
                format!("{name} fails its health checks: {reason}"),
                "repair the server, its setup for the VIP, or the path of its replies",
            ),
            None if vip_answers => examined.judge_port(&format!("answers pings to {vip}"), answer, findings),
            None if !has_result[index] => findings.untested(subject, format!("{name} was not probed"), NOT_PROBED),
            None if own_address_answers && hides_vip => {
                examined.judge_port("answers pings to its own address", answer, findings);
            }
            None if own_address_answers => findings.fail(
                subject,
                format!("{name} answers pings to its own address, but not to {vip}"),
                &silent_vip_causes(backend),
            ),
            None if matches!(answer, Some((_, Answer::Refused))) => examined.judge_port("replies", answer, findings),
            None => findings.untested(
                subject,
                format!(
                    "{name} answers no pings, and has no passing health check{}",
                    if hides_vip { "" } else { " of the VIP" }
                ),
                "check that it runs, and give the service a health check or let ICMP echo pass",
            ),
        }
    }
    Ok(())
}

/// Returns true if the backend's health check connects to the port that its clients reach.
fn checks_own_port(service: &ServiceSpec, backend: &BackendSpec) -> bool {
    service.health_of(backend).is_some_and(|health| {
        health.kind.protocol() == Some(Protocol::Tcp)
            && health.port_of(backend) == socket_of(service, backend).port()
    })
}

/// Returns the destination of the clients' packets on a backend.
fn socket_of(service: &ServiceSpec, backend: &BackendSpec) -> SocketAddr {
    if service.method.translates() {
        SocketAddr::new(backend.address, u16::from_be_bytes(service.backend_id(backend).port))
    } else {
        service.socket()
    }
}

/// Returns the port of a TCP service that has only one. The check `source_prefix` tries those with source NAT, and
/// Kubernetes probes its pods itself.
fn port_to_probe(facts: &Facts, service: &ServiceSpec, backend: &BackendSpec) -> Option<Port> {
    let has_one_port =
        service.protocol == Protocol::Tcp && service.port != 0 && service.port == service.last_port;
    let is_covered = service.method == Method::Snat || facts.kubernetes_vips.contains(&service.address);
    (has_one_port && !is_covered)
        .then(|| Port { backend: service.backend_id(backend), socket: socket_of(service, backend) })
}

impl Examined {
    /// Adds the finding of a backend whose path works. `evidence` says what has shown that.
    fn judge_port(&self, evidence: &str, probed: Option<(Port, Answer)>, findings: &mut Findings) {
        let subject = self.subject.clone();
        let works = format!("{} {evidence}", self.name);
        let Some((Port { socket, .. }, answer)) = probed else { return findings.pass(subject, works) };
        match answer {
            Answer::Accepted => findings.pass(subject, works),
            Answer::Refused if self.is_standby => findings.note(
                subject,
                format!("{works}, and refuses connections to {socket} while it is on standby"),
                "check that its server listens on the VIP once its member takes over",
            ),
            Answer::Refused => findings.fail(
                subject,
                format!("{works}, but refuses connections to {socket}"),
                "make its server listen on that address and port, and its firewall admit them; for a server that listens \
                 only on its own address, use method \"snat\"",
            ),
            // A firewall may admit the clients and no member.
            Answer::Silent => findings.untested(
                subject,
                format!("{works}, but does not answer a SYN to {socket}"),
                "let its firewall admit that port, also from the members' addresses",
            ),
            Answer::NotProbed => findings.untested(subject, format!("{works}, but its port was not probed"), NOT_PROBED),
        }
    }
}

impl Probes for Pings<'_> {
    fn send(&mut self, index: usize, round: usize) {
        let target = &self.targets[index];
        let (backend, vip, token) = (target.backend, target.vip, self.replies.token);
        let ping =
            |from: Option<IpAddr>, to, size| Label { token, target: index as u16, size }.packet(from?, to);
        let netlink = std::cell::RefCell::new(&mut self.routes.netlink);
        let route_source = |to| netlink.borrow_mut().lookup(&Lookup::to(to)).ok()?.source;
        // A ping that cannot be sent is not answered.
        if !target.hides_vip
            && let Some(packet) = ping(
                source_address::for_health_check(self.member, vip, backend.ip(), route_source),
                vip,
                TO_VIP,
            )
        {
            let _ = self.forwarder.send_probe(&backend, &packet);
        }
        if (round > 0 || target.hides_vip)
            && let Some(packet) = ping(route_source(backend.ip()), backend.ip(), TO_OWN_ADDRESS)
        {
            let _ = self.sender.send(&packet);
        }
    }

    fn receive(&mut self) {
        for Label { target, size, .. } in self.replies.receive() {
            if let Some(target) = self.targets.get_mut(usize::from(target)) {
                target.vip_answers |= size == TO_VIP;
                target.own_address_answers |= size == TO_OWN_ADDRESS;
            }
        }
    }

    fn is_settled(&self, index: usize) -> bool {
        let target = &self.targets[index];
        target.vip_answers || target.hides_vip && target.own_address_answers
    }
}
