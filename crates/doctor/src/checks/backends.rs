//! Tests that each backend receives this member's packets to its VIPs, and that its replies from them pass.
//!
//! A healthy check of the VIP proves that. Other backends get a ping to the VIP through the forwarder, and one to their own
//! address, which shows whether they answer pings at all.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;

use phalanx_admin::Subject;
use phalanx_config::{CheckTarget, source_address};
use phalanx_flow::BackendId;
use phalanx_forwarder::Forwarder;
use phalanx_health::{Health, expected_failures, silent_vip_causes};
use phalanx_netlink::{Lookup, RoutedSender};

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
        } else if takes_clients_path && is_passing {
            findings.pass(subject, format!("{name} passes its health checks"));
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
            open.push((index, subject, name, unhealthy));
        }
    }
    let (count, member) = (targets.len(), facts.config.member.address);
    let (routes, sender, replies) = (Routes::open()?, RoutedSender::open()?, PingReplies::open()?);
    let mut pings = Pings { targets, member, forwarder, routes, sender, replies };
    let has_result = rounds::run(&mut pings, count);
    for (index, subject, name, unhealthy) in open {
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
            None if vip_answers => findings.pass(subject, format!("{name} answers pings to {vip}")),
            None if !has_result[index] => findings.untested(subject, format!("{name} was not probed"), NOT_PROBED),
            None if own_address_answers && hides_vip => {
                findings.pass(subject, format!("{name} answers pings to its own address"));
            }
            None if own_address_answers => findings.fail(
                subject,
                format!("{name} answers pings to its own address, but not to {vip}"),
                &silent_vip_causes(backend),
            ),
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
