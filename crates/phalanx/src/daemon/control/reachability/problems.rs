//! Words the problem for each cause of a demotion. It is a warning once a peer has taken over, because that peer serves the
//! clients.

use std::net::IpAddr;
use std::time::Duration;

use phalanx_config::ServiceSpec;
use phalanx_decisions::backends::HealthTable;
use phalanx_decisions::member::fitness::Outage;
use phalanx_flow::MemberId;
use phalanx_forwarder::Bypass;
use phalanx_status::{Code, Condition, Severity, condition, named};

/// The problem of a member that reaches no backend of a service, and for which the `better` one has taken over.
pub(super) fn backends_unreachable(
    outage: &Outage,
    better: MemberId,
    services: &[ServiceSpec],
    health: &HealthTable,
) -> Condition {
    let unserved = &outage.services;
    let names: Vec<&str> = services
        .iter()
        .filter(|service| unserved.contains_key(&service.key()))
        .map(|service| service.name.as_str())
        .take(3)
        .collect();
    let more = if unserved.len() > names.len() { " and others" } else { "" };
    let regular = if unserved.keys().any(|key| health.uses_spares(*key)) { "regular " } else { "" };
    let detail = format!(
        "this member finds no healthy {regular}backend of service {}{more}, but member {better} does; check this member's routes and links to the backends",
        names.join(", "),
        better = named(better)
    );
    condition!(Code::BackendsUnreachable, Severity::NotReady, "backends unreachable from this member", detail, peer = %better)
        .while_clients_are_served()
}

/// The problem of a member whose hand-offs reach no peer, and for which the `better` one has taken over.
///
/// The demotion has had its own delay, and the member is unready at once.
pub(super) fn hand_offs_lost(better: MemberId) -> Condition {
    let detail = format!(
        "this member's hand-offs reach no other member, although gossip does, so member {} has taken over; \
         check that no firewall drops the hand-off port to or from this host",
        named(better)
    );
    condition!(Code::HandOffsBlocked, Severity::NotReady, "hand-offs reach no other member", detail, peer = %better)
        .raise_after(Duration::ZERO)
        .while_clients_are_served()
}

/// The problem of a member whose replies are lost. It is not ready if a `better` peer has taken over.
pub(super) fn clients_unreachable(vip: IpAddr, why: &str, better: Option<MemberId>) -> Condition {
    let (severity, outcome) = match better {
        Some(peer) => (Severity::NotReady, format!("member {} can, and has taken over", named(peer))),
        None => (Severity::Warning, "no member that can has taken over".to_owned()),
    };
    let detail = format!("this member cannot deliver the replies from {vip}, because {why}; {outcome}");
    let why = why.to_owned();
    let condition = condition!(
        Code::ClientsUnreachable,
        severity,
        "clients unreachable from this member",
        detail,
        %vip,
        reason = why
    );
    if better.is_some() { condition.while_clients_are_served() } else { condition.critical_unless_brief() }
}

/// The problem of a member whose forwarder was bypassed. It is not ready if a `better` peer has taken over.
pub(super) fn bypassed(Bypass { programs, lasts }: &Bypass, better: Option<MemberId>) -> Condition {
    let (severity, outcome) = match better {
        Some(peer) => (
            Severity::NotReady,
            format!("it has done so repeatedly, so member {} has taken over", named(peer)),
        ),
        None if *lasts => (Severity::Warning, "it has done so repeatedly".to_owned()),
        None => (Severity::Warning, "this member has attached its program in front again".to_owned()),
    };
    let detail = format!(
        "{programs} has run before this member's tc program, and has passed its packets to the host; {outcome}; \
         make it return TC_ACT_UNSPEC, or attach it last"
    );
    let programs = programs.clone();
    let condition = condition!(
        Code::ForwarderBypassed,
        severity,
        "another tc program bypasses the forwarder",
        detail,
        programs
    );
    if *lasts && better.is_none() {
        condition.critical_unless_brief()
    } else {
        condition.while_clients_are_served()
    }
}
