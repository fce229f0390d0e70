//! Which services `phalanx rebalance` accepts, and how it describes its plan.
//!
//! A rebalance evicts flows from overloaded backends, so that their clients reconnect to others. That is useless for a
//! service whose clients would return to the same backend.

use std::time::Duration;

use phalanx_admin::{BackendShare, Done, Rebalance, RebalanceOrder, Refusal, rough_duration};
use phalanx_config::{OwnerSite, Protocol, ServiceSpec, counted};
use phalanx_control::rebalance::{EvictionPlan, Victims};
use phalanx_flow::MemberId;

use crate::problems::named;

/// Returns the service that `order` names, and the flows that are worth evicting in it.
pub fn target<'a>(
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
    let service = find(order, services)?;
    let why = if service.is_stateless {
        "it is stateless, so every datagram goes to its hashed backend already"
    } else if service.affinity_timeout.is_some() {
        "its clients would return to their backends, because of affinity_timeout; to move a backend's clients, drain it with \
         --deadline, or use --release-pins for all clients"
    } else if service.protocol == Protocol::Udp || service.affinity.is_some() {
        // These flows go to their hashed backend after an eviction, so only those that are elsewhere can move.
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

/// Returns the service whose pins `order` releases.
pub fn pinning_target<'a>(
    order: &RebalanceOrder,
    services: &'a [ServiceSpec],
) -> Result<&'a ServiceSpec, Refusal> {
    let service = find(order, services)?;
    if order.stop {
        Err(Refusal::Invalid(
            "stop",
            "a release of pins takes effect at once, and cannot be stopped".to_owned(),
        ))
    } else if service.affinity_timeout.is_none() {
        Err(Refusal::Conflict(format!("service {} has no affinity_timeout, and so no pins", service.name)))
    } else {
        Ok(service)
    }
}

fn find<'a>(order: &RebalanceOrder, services: &'a [ServiceSpec]) -> Result<&'a ServiceSpec, Refusal> {
    let service = services.iter().find(|service| service.name == order.service);
    service.ok_or_else(|| {
        Refusal::Unknown("service", "no such service; `phalanx services` lists them".to_owned())
    })
}

/// Describes the release of a service's pins, of which it had `count`. The `missing` members have not confirmed it.
pub fn describe_release(order: &RebalanceOrder, count: u64, missing: &[u32]) -> Done {
    let verb = if order.dry_run { "would release" } else { "released" };
    let clients = counted(count as usize, "client", "clients");
    let warning = |id: &u32| {
        format!("member {} did not reply, and may keep its pins; run the command again", named(MemberId(*id)))
    };
    Done {
        done: format!("{verb} the pins of {clients} of service {}; open connections continue", order.service),
        changed: Some(!order.dry_run && count > 0),
        warnings: missing.iter().map(warning).collect(),
        ..Done::default()
    }
}

/// Returns the time that the evictions take.
pub fn length(order: &RebalanceOrder, plan: &EvictionPlan) -> Duration {
    Duration::from_secs(plan.evicts()) / order.rate.unwrap_or(RebalanceOrder::DEFAULT_RATE)
}

/// Builds the operator's reply to `phalanx rebalance`: one sentence on the outcome, and each backend's share by `plan`.
///
/// `order` may start a rebalance, stop one, or be a dry run. For a start, `remaining` is the number of flows that
/// `plan` evicts. Otherwise it is the number that a running rebalance has yet to evict, or 0 if none runs. `members`
/// lists the members whose connections `plan` has counted.
pub fn describe(
    order: &RebalanceOrder,
    protocol: Protocol,
    plan: &EvictionPlan,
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
    let changed = Some(!order.dry_run && remaining > 0);
    let remaining = if order.stop { 0 } else { remaining };
    let members = members.iter().map(|member| member.0).collect();
    let rebalance = Rebalance { backends: plan.backends.iter().map(share).collect(), remaining, members };
    Done { done, changed, rebalance: Some(rebalance), ..Done::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pins_are_released_only_in_a_service_that_has_them() {
        for (timeout, stop, is_accepted) in
            [(Some(9), false, true), (None, false, false), (Some(9), true, false)]
        {
            let mut services = phalanx_testkit::config::small("").services;
            services[0].affinity_timeout = timeout.map(Duration::from_secs);
            let order =
                RebalanceOrder { service: services[0].name.clone(), stop, ..RebalanceOrder::default() };
            assert_eq!(pinning_target(&order, &services).is_ok(), is_accepted);
        }
    }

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
