//! Decides which addresses each Service has, and which it should have.

use std::collections::BTreeMap;
use std::net::IpAddr;

use phalanx_config::{AddressPool, shown};

use crate::cluster::Cluster;
use crate::objects::{Family, Key, Request, Service};
use crate::report::{Reason, Report};
use crate::status::StatusWrite;
use crate::{Reserved, pools};

mod ledger;
#[cfg(test)]
mod tests;

use ledger::Ledger;

/// The writes that were requested but are not yet visible in the cluster. Each may or may not have happened.
pub(crate) type Pending = BTreeMap<Key, StatusWrite>;

#[derive(Debug, Default)]
pub(crate) struct Allocation<'a> {
    /// The VIPs to serve: the addresses in each status, without those that the Service has lost in a conflict.
    pub(crate) vips: BTreeMap<&'a Key, Vec<IpAddr>>,
    /// The addresses that each Service without a pending write should have. Writing any subset is safe, in any order.
    pub(crate) targets: Vec<(&'a Service, Vec<IpAddr>)>,
    pub(crate) problems: Vec<Report>,
}

pub(crate) fn allocate<'a>(
    cluster: &'a Cluster,
    pools: &'a [AddressPool],
    reserved: &'a Reserved,
    pending: &Pending,
) -> Allocation<'a> {
    let mut allocator =
        Allocator { pools, ledger: Ledger::new(cluster, reserved), result: Allocation::default() };
    let mut services: Vec<&Service> = cluster.own_services().collect();
    // A Service that causes a conflict, by adding a port or by dropping its sharing key, must be the one that loses.
    services
        .sort_by_key(|&service| (service.has_new_port(), service.sharing_key.is_none(), service.seniority()));
    for service in &services {
        allocator.confirm_status(service);
    }
    // An address is free only once no status has it, and no write that may still succeed.
    for service in cluster.services.objects.values() {
        let written = pending.get(&service.key).into_iter().flat_map(|write| &write.addresses);
        for address in service.status.addresses.iter().chain(written) {
            allocator.ledger.insert(*address, service);
        }
    }
    let targets = allocator.assign(&services, pending);
    services.sort_by_key(|&service| service.seniority());
    for service in services.into_iter().filter(|service| !pending.contains_key(&service.key)) {
        let addresses = service.families.iter().filter_map(|family| targets.get(&(&service.key, *family)));
        allocator.result.targets.push((service, addresses.copied().collect()));
    }
    allocator.result
}

struct Allocator<'a> {
    pools: &'a [AddressPool],
    ledger: Ledger<'a>,
    result: Allocation<'a>,
}

impl<'a> Allocator<'a> {
    /// Lets a Service keep the addresses in its status, unless a node or an earlier Service has them.
    fn confirm_status(&mut self, service: &'a Service) {
        for address in service.families.iter().filter_map(|family| family.first_in(&service.status.addresses))
        {
            if let Some(obstacle) = self.ledger.obstacle_to_keeping(address, service) {
                self.report(
                    service,
                    Reason::AddressConflict,
                    format!("{address} is withdrawn, because {obstacle}"),
                );
                continue;
            }
            if let Some(obstacle) = self.ledger.lesser_obstacle(address, service) {
                self.report(
                    service,
                    Reason::AddressConflict,
                    format!("{address} is kept, although {obstacle}"),
                );
            }
            if !self.pools.iter().any(|pool| pool.contains(address) && pool.admits(&service.key.namespace)) {
                let message = format!(
                    "{address} is kept, although it is in no pool that this namespace may use: add it to one, or \
                     annotate the Service with phalanx/pool to move it"
                );
                self.report(service, Reason::AddressOutsidePools, message);
            }
            self.ledger.insert(address, service);
            self.result.vips.entry(&service.key).or_default().push(address);
        }
    }

    /// Returns the address that each Service should have in each family. A Service whose request cannot be met keeps
    /// what it has, so that a mistyped annotation breaks no connection.
    fn assign(&mut self, services: &[&'a Service], pending: &Pending) -> BTreeMap<(&'a Key, Family), IpAddr> {
        let mut targets = BTreeMap::new();
        let mut wanted: Vec<(&Service, &Request, Family)> = Vec::new();
        for &service in services {
            let written = pending.get(&service.key).map(|write| &write.addresses);
            let held = written.or(self.result.vips.get(&service.key)).into_iter().flatten();
            targets.extend(held.map(|address| ((&service.key, Family::of(*address)), *address)));
            match &service.request {
                Err(message) => self.report(service, Reason::InvalidAnnotation, message.clone()),
                Ok(_) if service.port_numbers().all(|port| port.supported_protocol().is_none()) => {}
                Ok(request) => {
                    wanted.extend(service.families.iter().map(|family| (service, request, *family)))
                }
            }
        }
        // Requests come first, so that no requested address goes to a Service that would take any.
        wanted.sort_by_key(|&(service, request, family)| {
            (family.first_in(&request.addresses).is_none(), service.seniority())
        });
        let mut failures = Vec::new();
        for (service, request, family) in wanted {
            let held = targets.get(&(&service.key, family)).copied();
            match self.choose(service, request, family, held) {
                Ok(address) => {
                    self.ledger.insert(address, service);
                    targets.insert((&service.key, family), address);
                }
                Err(message) => {
                    let is_optional = service.is_one_family_enough
                        && held.is_none()
                        && family.first_in(&request.addresses).is_none();
                    failures.push((service, is_optional, message));
                }
            }
        }
        for (service, is_optional, message) in failures {
            if !is_optional
                || service.families.iter().all(|family| !targets.contains_key(&(&service.key, *family)))
            {
                self.report(service, Reason::AllocationFailed, message);
            }
        }
        targets
    }

    fn choose(
        &self,
        service: &Service,
        request: &Request,
        family: Family,
        held: Option<IpAddr>,
    ) -> Result<IpAddr, String> {
        let namespace = &service.key.namespace;
        let named = request.pool.as_deref().map(|name| self.pool(name, namespace)).transpose()?;
        if let Some(address) = family.first_in(&request.addresses) {
            return if held == Some(address) { Ok(address) } else { self.requested(service, address, named) };
        }
        if let Some(address) = held.filter(|held| named.is_none_or(|pool| pool.contains(*held))) {
            return Ok(address);
        }
        let is_usable = |pool: &&AddressPool| {
            named.map_or(pool.auto_assign && pool.admits(namespace), |named| named.name == pool.name)
        };
        let mut usable: Vec<&AddressPool> = self.pools.iter().filter(is_usable).collect();
        usable.sort_by_key(|pool| pool.namespaces.is_empty());
        let shared =
            service.sharing_key.iter().flat_map(|key| self.ledger.shared_under(key)).filter(|address| {
                Family::of(*address) == family
                    && usable.iter().any(|pool| pool.contains(*address))
                    && self.ledger.obstacle_to_receiving(*address, service).is_none()
            });
        let unused = usable.iter().flat_map(|pool| pools::assignable(pool, family));
        let unused = unused.filter(|address| self.ledger.is_unused(*address));
        shared.chain(unused).next().ok_or_else(|| {
            let place = named
                .map_or("any pool with auto_assign that this namespace may use".to_owned(), |pool| {
                    format!("pool {}", pool.name)
                });
            format!("no {family} address is free in {place}: add addresses to [[kubernetes.pool]]")
        })
    }

    fn requested(
        &self,
        service: &Service,
        address: IpAddr,
        named: Option<&AddressPool>,
    ) -> Result<IpAddr, String> {
        let obstacle = match (self.pools.iter().find(|pool| pool.contains(address)), named) {
            (None, _) => Some("it is in no pool".to_owned()),
            (Some(pool), Some(named)) if pool.name != named.name => {
                Some(format!("it is not in pool {}", named.name))
            }
            (Some(pool), _) if !pool.admits(&service.key.namespace) => {
                Some(format!("its pool {} is limited to other namespaces", pool.name))
            }
            _ => self.ledger.obstacle_to_receiving(address, service),
        };
        obstacle
            .map_or(Ok(address), |obstacle| Err(format!("{address} cannot be assigned, because {obstacle}")))
    }

    fn pool(&self, name: &str, namespace: &str) -> Result<&'a AddressPool, String> {
        match self.pools.iter().find(|pool| pool.name == name) {
            Some(pool) if pool.admits(namespace) => Ok(pool),
            Some(_) => Err(format!(
                "pool {name} is limited to other namespaces: add {namespace} to them, or use another"
            )),
            None => {
                Err(format!("no pool is named \"{}\": correct the annotation, or add the pool", shown(name)))
            }
        }
    }

    fn report(&mut self, service: &Service, reason: Reason, message: String) {
        self.result.problems.push(Report::new(service, reason, message));
    }
}
