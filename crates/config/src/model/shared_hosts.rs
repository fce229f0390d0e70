//! What a service with source NAT needs if a backend shares its host with a member.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;

use phalanx_flow::Method;

use crate::{Config, ForwarderKind, Protocol, ServiceSpec};

/// `RT_TABLE_MAIN`.
const MAIN_TABLE: u32 = 254;

/// The addresses of the members' hosts, and this member's settings, against which such services are judged.
#[derive(Clone, Debug)]
pub struct SharedHosts<'a> {
    config: &'a Config,
    own: BTreeSet<IpAddr>,
    peers: BTreeSet<IpAddr>,
}

impl Config {
    /// Returns the rules for backends at the addresses of this member and its seeds.
    pub fn shared_hosts(&self) -> SharedHosts<'_> {
        let seeds = self.member.seeds.iter().chain(&self.member.remote_seeds);
        let peers = seeds.map(|seed| seed.address.ip()).collect();
        SharedHosts { config: self, own: BTreeSet::from([self.member.address]), peers }
    }
}

impl SharedHosts<'_> {
    /// Adds further addresses of this member's host.
    #[must_use]
    pub fn with_own(mut self, addresses: impl IntoIterator<Item = IpAddr>) -> Self {
        self.own.extend(addresses);
        self
    }

    /// Adds the addresses of members that are no seeds.
    #[must_use]
    pub fn with_peers(mut self, addresses: impl IntoIterator<Item = IpAddr>) -> Self {
        self.peers.extend(addresses);
        self
    }

    /// Finds a service that cannot work. Returns the field to change, and one sentence without a full stop.
    pub fn conflict<'s>(
        &self,
        services: impl IntoIterator<Item = &'s ServiceSpec, IntoIter: Clone>,
    ) -> Option<(&'static str, String)> {
        let services = services.into_iter();
        let on_loopback: HashMap<IpAddr, &ServiceSpec> = services
            .clone()
            .filter(|service| self.needs_vip_on_members(service))
            .map(|service| (service.address, service))
            .collect();
        for service in services.filter(|service| service.method == Method::Snat) {
            let ServiceSpec { name, address: vip, .. } = service;
            if self.config.member.route_table == Some(MAIN_TABLE)
                && let Some(backend) = self.own_backend(service)
            {
                let message = format!(
                    "backend {backend} of service {name} is on this host, whose replies to the source prefix would end at \
                     the member's own routes in table {MAIN_TABLE}: use another route_table, such as 100, or [bgp]"
                );
                return Some(("member.route_table", message));
            }
            if let Some(ServiceSpec { name: other, protocol, .. }) = on_loopback.get(vip)
                && let Some(backend) = self.shared_backend(service)
            {
                let or_source_nat = match protocol {
                    Protocol::Tcp => format!(
                        ", or give {other} method \"snat\" with the members' addresses as its backends"
                    ),
                    Protocol::Udp => String::new(),
                };
                let message = format!(
                    "backend {backend} of service {name} is on a member's host, but service {other} puts VIP {vip} on that \
                     host's lo, where the kernel would refuse clients of {name}: remove one of the two services, or move it to \
                     another VIP{or_source_nat}"
                );
                return Some(("service.address", message));
            }
        }
        None
    }

    /// Like [`Self::conflict`], but ignores a conflict that the services had `before` a change, which must not block it.
    pub fn new_conflict<'s>(
        &self,
        before: impl IntoIterator<Item = &'s ServiceSpec, IntoIter: Clone>,
        after: impl IntoIterator<Item = &'s ServiceSpec, IntoIter: Clone>,
    ) -> Option<String> {
        let conflict = self.conflict(after).filter(|new| Some(new) != self.conflict(before).as_ref());
        conflict.map(|(_, message)| message)
    }

    /// Returns one sentence without a full stop, if the forwarder serves this host's backend of `service` badly.
    pub fn warning(&self, service: &ServiceSpec) -> Option<String> {
        if self.config.forwarder.kind != ForwarderKind::Xdp || !self.config.member.answer_arp {
            return None;
        }
        let backend = self.own_backend(service)?;
        Some(format!(
            "service {}: XDP does not see the replies of backend {backend} on this host, so they pass a peer, or without one \
             the daemon, which is slow: set forwarder.kind = \"tc\"",
            service.name
        ))
    }

    /// Returns true if a member's own server receives the service's packets with the VIP as their destination.
    fn needs_vip_on_members(&self, service: &ServiceSpec) -> bool {
        service.on_members.is_some() || !service.method.translates() && self.shared_backend(service).is_some()
    }

    /// Returns a backend on any member's host.
    fn shared_backend(&self, service: &ServiceSpec) -> Option<IpAddr> {
        let mut addresses = service.listed_backends().iter().map(|backend| backend.address);
        addresses.find(|address| self.own.contains(address) || self.peers.contains(address))
    }

    /// Returns a backend with source NAT on this host, if this member advertises the service's prefix.
    fn own_backend(&self, service: &ServiceSpec) -> Option<IpAddr> {
        if service.method != Method::Snat || !service.is_at(&self.config.member.site) {
            return None;
        }
        service.backends.iter().map(|backend| backend.address).find(|address| self.own.contains(address))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{SMALL, good, parse};

    /// Returns a file of the member at 10.0.1.11, with a service whose only backend is at 10.0.1.`host`.
    fn file(member_lines: &str, host: u8, other: &str) -> String {
        let (settings, _) = SMALL.split_once("[[service]]").unwrap();
        let settings =
            settings.replace("[cluster]", &format!("seeds = ['10.0.1.12']\n{member_lines}\n[cluster]"));
        format!(
            "{settings}[[service]]\nname = 'db'\naddress = '10.0.1.100'\nport = 5000\nmethod = 'snat'\n\
             source = '10.0.1.224/29'\nbackend = [{{ address = '10.0.1.{host}' }}]\n{other}"
        )
    }

    fn web(vip: u8, lines: &str) -> String {
        format!("[[service]]\nname = 'web'\naddress = '10.0.1.{vip}'\nport = 80\n{lines}\n")
    }

    #[test]
    fn only_what_cannot_work_is_refused() {
        let members = "backends = 'members'";
        let listed =
            |method, host| format!("method = '{method}'\nbackend = [{{ address = '10.0.1.{host}' }}]");
        for (member_lines, host, other, refusal) in [
            ("", 11, String::new(), None),
            ("route_table = 100", 11, String::new(), None),
            ("route_table = 254", 11, String::new(), Some("use another route_table")),
            ("route_table = 254", 12, String::new(), None),
            ("", 11, web(100, members), Some("give web method \"snat\"")),
            ("", 12, web(100, members), Some("give web method \"snat\"")),
            ("", 11, web(100, &listed("ipip", 12)), Some("move it to another VIP, or give")),
            ("", 21, web(100, members), None),
            ("", 11, web(101, members), None),
            ("", 11, web(100, &listed("ipip", 21)), None),
            ("", 11, web(100, &(listed("snat", 11) + "\nsource = '10.0.1.224/29'")), None),
        ] {
            let text = file(member_lines, host, &other);
            match (parse(&text), refusal) {
                (Ok(_), None) => {}
                (Err(errors), Some(words)) if errors[0].message.contains(words) => {}
                (result, _) => panic!("{text}{:?}", result.err()),
            }
        }
    }

    #[test]
    fn source_nat_is_not_suggested_for_udp() {
        let errors = parse(&file("", 11, &web(100, "protocol = 'udp'\nbackends = 'members'"))).unwrap_err();
        assert!(
            errors[0].message.contains("another VIP") && !errors[0].message.contains("snat"),
            "{errors:?}"
        );
    }

    #[test]
    fn further_addresses_count() {
        let config = good(&file("route_table = 254", 21, ""));
        let address = [IpAddr::from([10, 0, 1, 21])];
        assert!(config.shared_hosts().with_own(address).conflict(&config.services).is_some());
        let config = good(&file("", 21, &web(100, "backends = 'members'")));
        assert!(config.shared_hosts().with_peers(address).conflict(&config.services).is_some());
    }

    #[test]
    fn xdp_warns_only_with_arp_and_a_backend_on_this_host() {
        for (kind, answers_arp, host, warns) in [
            (ForwarderKind::Xdp, true, 11, true),
            (ForwarderKind::Tc, true, 11, false),
            (ForwarderKind::Xdp, false, 11, false),
            (ForwarderKind::Xdp, true, 12, false),
        ] {
            let mut config = good(&file(&format!("answer_arp = {answers_arp}"), host, ""));
            config.forwarder.kind = kind;
            assert_eq!(config.shared_hosts().warning(&config.services[0]).is_some(), warns);
        }
    }
}
