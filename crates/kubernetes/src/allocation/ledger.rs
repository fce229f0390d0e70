//! Tracks who uses each address, and decides whether another Service may use it too.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;

use crate::Reserved;
use crate::cluster::Cluster;
use crate::objects::{Key, Service};

pub(super) struct Ledger<'a> {
    users: BTreeMap<IpAddr, Vec<&'a Service>>,
    /// The Services that list each address in `externalIPs`.
    external: HashMap<IpAddr, Vec<&'a Service>>,
    nodes: HashMap<IpAddr, &'a Key>,
    reserved: &'a Reserved,
}

impl<'a> Ledger<'a> {
    pub(super) fn new(cluster: &'a Cluster, reserved: &'a Reserved) -> Self {
        let nodes = cluster.nodes.objects.iter();
        let nodes = nodes.flat_map(|(key, node)| node.addresses.iter().map(move |address| (*address, key)));
        let mut external = HashMap::<_, Vec<_>>::new();
        for service in cluster.services.objects.values() {
            service
                .external_ips
                .iter()
                .for_each(|address| external.entry(*address).or_default().push(service));
        }
        Self { users: BTreeMap::new(), external, nodes: nodes.collect(), reserved }
    }

    pub(super) fn insert(&mut self, address: IpAddr, service: &'a Service) {
        let users = self.users.entry(address).or_default();
        if users.iter().all(|user| user.key != service.key) {
            users.push(service);
        }
    }

    pub(super) fn is_unused(&self, address: IpAddr) -> bool {
        !self.users.contains_key(&address)
            && !self.external.contains_key(&address)
            && !self.nodes.contains_key(&address)
            && !self.reserved.is_host(address)
            && !self.reserved.is_vip(address)
    }

    /// Returns the addresses of the Services with this sharing key, in ascending order.
    pub(super) fn shared_under(&self, key: &str) -> impl Iterator<Item = IpAddr> {
        let has_key = move |user: &&Service| user.sharing_key.as_deref() == Some(key);
        self.users.iter().filter(move |(_, users)| users.iter().any(has_key)).map(|(address, _)| *address)
    }

    /// Returns why `service` cannot keep an address. It depends only on the cluster, so that all members agree.
    pub(super) fn obstacle_to_keeping(&self, address: IpAddr, service: &Service) -> Option<String> {
        if let Some(node) = self.nodes.get(&address) {
            return Some(format!("it is an address of node {}", node.name));
        }
        self.others(address, service).find_map(|other| {
            if !other.is_ours {
                return Some(format!("another load balancer has given it to Service {}", other.key));
            }
            if other.sharing_key.is_none() || service.sharing_key.is_none() {
                return Some(format!("Service {} has it, and the two have no common sharing key", other.key));
            }
            let port =
                service.port_numbers().find(|port| other.port_numbers().any(|theirs| theirs == *port))?;
            Some(format!("Service {} has its port {}/{}", other.key, port.number, port.protocol))
        })
    }

    /// Returns why `service` cannot receive an address.
    pub(super) fn obstacle_to_receiving(&self, address: IpAddr, service: &Service) -> Option<String> {
        self.obstacle_to_keeping(address, service).or_else(|| self.lesser_obstacle(address, service))
    }

    /// Returns a reason against a new allocation that does not justify taking the address away: sharing keys are
    /// renamed one Service at a time, and the members' files may differ.
    pub(super) fn lesser_obstacle(&self, address: IpAddr, service: &Service) -> Option<String> {
        if let Some(other) =
            self.others(address, service).find(|other| other.sharing_key != service.sharing_key)
        {
            return Some(format!("Service {} has it under another sharing key", other.key));
        }
        for other in
            self.external.get(&address).into_iter().flatten().filter(|other| other.key != service.key)
        {
            if let Some(port) =
                service.port_numbers().find(|port| other.port_numbers().any(|theirs| theirs == *port))
            {
                return Some(format!(
                    "Service {} has it in externalIPs, with its port {}/{}",
                    other.key, port.number, port.protocol
                ));
            }
        }
        if self.reserved.is_host(address) {
            return Some(
                "it is the address of a member, a default gateway, or a host in Phalanx's configuration"
                    .to_owned(),
            );
        }
        let port = service.port_numbers().find(|port| self.reserved.has_port(address, port))?;
        Some(format!("a service in Phalanx's configuration has its port {}/{}", port.number, port.protocol))
    }

    fn others(&self, address: IpAddr, service: &Service) -> impl Iterator<Item = &'a Service> {
        self.users.get(&address).into_iter().flatten().copied().filter(|other| other.key != service.key)
    }
}
