//! The names by which operators know services' endpoints, members and backends.

use phalanx_config::AddressRole;
use phalanx_forwarder::BackendKey;

use crate::{
    BackendHealth, BackendStatus, ConnectionBackend, MemberNames, Members, ServiceStatus, UnhealthyBackend,
    VipStatus,
};

impl ServiceStatus {
    /// Returns true if `name` is the service's own, or the one that it has in common with other sites' services.
    pub fn is_called(&self, name: &str) -> bool {
        self.name == name || self.common_name.as_deref() == Some(name)
    }

    /// Formats the protocol, VIP and ports, such as `tcp 192.0.2.1:80` or `udp 192.0.2.1:all`.
    pub fn endpoint(&self) -> String {
        let Self { protocol, address, port, .. } = self;
        let ports = match self.last_port {
            None => port.to_string(),
            Some(_) if *port == 0 => "all".to_owned(),
            Some(last) => format!("{port}-{last}"),
        };
        if address.is_ipv4() {
            format!("{protocol} {address}:{ports}")
        } else {
            format!("{protocol} [{address}]:{ports}")
        }
    }
}

impl VipStatus {
    /// What the cluster uses the address for.
    pub const fn role(&self) -> AddressRole {
        AddressRole::new(self.gateway, self.source_prefix)
    }
}

impl Members {
    /// The names of the current and the lost members.
    pub fn names(&self) -> MemberNames {
        let lost = self.lost.iter().map(|lost| (lost.id, lost.name.as_str()));
        let mut names: MemberNames =
            lost.chain(self.members.iter().map(|member| (member.id, member.name.as_str()))).collect();
        for member in &self.members {
            names.set_address(member.id, member.address);
        }
        names
    }
}

impl BackendStatus {
    /// Describes a backend that no longer belongs to its service, without its figures.
    pub const fn removed(BackendKey { address, port }: BackendKey) -> Self {
        Self {
            address,
            port,
            name: None,
            site: None,
            member: None,
            priority: None,
            weight: 0,
            drain: true,
            removed: true,
            spare: false,
            standby: false,
            health: BackendHealth::Unchecked,
            awaits_check: false,
            health_unknown: false,
            failure_expected: false,
            reason: None,
            down_since_ms: None,
            check_ms: None,
            checks_passed: None,
            checks_denied: None,
            ejected: false,
            slow_start_percent: None,
            pinned_clients: None,
            flows: 0,
            usage: None,
            sources: None,
            traffic: None,
            overridden: None,
        }
    }

    /// Returns the backend's address, with its port if it is a NAT backend.
    pub const fn key(&self) -> BackendKey {
        BackendKey { address: self.address, port: self.port }
    }
}

impl UnhealthyBackend {
    /// Returns the backend's address, with its port if it is a NAT backend.
    pub const fn key(&self) -> BackendKey {
        BackendKey { address: self.address, port: self.port }
    }
}

impl ConnectionBackend {
    /// Returns the backend's address, with its port if it is a NAT backend.
    pub const fn key(&self) -> BackendKey {
        BackendKey { address: self.address, port: self.port }
    }
}
