//! Which services `phalanx rebalance` accepts, and how it describes its plan.

use std::time::Duration;

use phalanx_admin::{BackendShare, Done, Rebalance, RebalanceOrder, Refusal, rough_duration};
use phalanx_config::{OwnerSite, Protocol, ServiceSpec, counted};
use phalanx_control::rebalance::{Plan, Victims};
use phalanx_flow::MemberId;

/// Returns the service that `order` names, and the flows that are worth evicting in it.
pub(crate) fn target<'a>(
    order: &RebalanceOrder,
    services: &'a [ServiceSpec],
    owner_site: OwnerSite,
) -> Result<(&'a ServiceSpec, Victims), Refusal> {
    if order.rate.is_some_and(|rate| !(1..=RebalanceOrder::MAX_RATE).contains(&rate)) {
        return Err(Refusal::Invalid(
            "rate",
            format!("the rate must be from 1 to {}", RebalanceOrder::MAX_RATE),
        ));
    }
    let Some(service) = services.iter().find(|service| service.name == order.service) else {
        return Err(Refusal::Unknown("service", "no such service; `phalanx services` lists them".to_owned()));
    };
    let why = if service.is_stateless {
        "it is stateless, so every datagram goes to its hashed backend already"
    } else if service.affinity_timeout.is_some() {
        "its clients would return to their backends, because of affinity_timeout; to move a backend's clients, drain it with \
         --deadline"
    } else if service.protocol == Protocol::Udp || service.affinity.is_some() {
        return Ok((service, Victims::Misplaced));
    } else if service.previous.is_some() {
        "its clients cannot be sent to the emptiest backends during a takeover"
    } else if owner_site == OwnerSite::Entry {
        "its clients cannot be sent to the emptiest backends with owner_site = \"entry\""
    } else {
        return Ok((service, Victims::Surplus));
    };
    Err(Refusal::Conflict(format!("service {} cannot be rebalanced: {why}", service.name)))
}

/// Returns the time that the evictions take.
pub(crate) fn length(order: &RebalanceOrder, plan: &Plan) -> Duration {
    Duration::from_secs(plan.evicts()) / order.rate.unwrap_or(RebalanceOrder::DEFAULT_RATE)
}

/// Describes a rebalance that begins with `plan`, or would. `remaining` flows wait for their eviction on `members`.
pub(crate) fn describe(
    order: &RebalanceOrder,
    protocol: Protocol,
    plan: &Plan,
    remaining: u64,
    members: &[MemberId],
) -> Done {
    let service = &order.service;
    let all = plan.backends.iter().map(|backend| backend.active).sum::<u64>() as usize;
    let (flows, verb, participle) = match protocol {
        Protocol::Tcp => (counted(all, "connection", "connections"), "reset", "resetting"),
        Protocol::Udp => (counted(all, "flow", "flows"), "move", "moving"),
    };
    let what = format!(
        "{} of {flows} of service {service}, within {}",
        plan.evicts(),
        rough_duration(length(order, plan).max(Duration::from_secs(1)).as_millis() as u64)
    );
    let done = if order.stop && remaining > 0 {
        format!("stopped the rebalance of service {service}, with {remaining} left")
    } else if order.stop {
        format!("service {service} is not being rebalanced")
    } else if order.dry_run && remaining > 0 {
        format!("service {service} is being rebalanced, with {remaining} left to {verb}")
    } else if plan.evicts() == 0 && plan.victims == Victims::Misplaced {
        format!("all flows of service {service} are on their hashed backend, so nothing was changed")
    } else if plan.evicts() == 0 {
        format!("service {service} is as even as a rebalance can make it, so nothing was changed")
    } else if order.dry_run {
        format!("would {verb} {what}")
    } else {
        format!("{participle} {what}")
    };
    let share = |one: &phalanx_control::rebalance::PlannedBackend| BackendShare {
        backend: one.backend,
        active: one.active,
        share: one.share,
        evicted: one.evicts,
    };
    let remaining = if order.stop { 0 } else { remaining };
    let members = members.iter().map(|member| member.0).collect();
    let rebalance = Rebalance { backends: plan.backends.iter().map(share).collect(), remaining, members };
    Done { done, rebalance: Some(rebalance), ..Done::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn victims_depend_on_where_the_clients_go_next() {
        type Change = fn(&mut ServiceSpec);
        let table: [(Change, OwnerSite, Option<Victims>); 7] = [
            (|_| {}, OwnerSite::Any, Some(Victims::Surplus)),
            (|_| {}, OwnerSite::Entry, None),
            (|service| service.protocol = Protocol::Udp, OwnerSite::Entry, Some(Victims::Misplaced)),
            (|service| service.affinity = Some(32), OwnerSite::Any, Some(Victims::Misplaced)),
            (|service| service.affinity_timeout = Some(Duration::from_secs(9)), OwnerSite::Any, None),
            (|service| service.is_stateless = true, OwnerSite::Any, None),
            (|service| service.name.push('x'), OwnerSite::Any, None),
        ];
        for (row, (change, owner_site, expected)) in table.into_iter().enumerate() {
            let mut services = phalanx_testkit::config::small("").services;
            let order = RebalanceOrder { service: services[0].name.clone(), ..RebalanceOrder::default() };
            change(&mut services[0]);
            assert_eq!(
                target(&order, &services, owner_site).ok().map(|(_, victims)| victims),
                expected,
                "row {row}"
            );
        }
    }
}
