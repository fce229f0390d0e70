//! A drawn service, its configuration, and its part of the report.

use std::fmt::{self, Write as _};
use std::net::SocketAddr;

use phalanx_flow::Method;
use serde::Serialize;

use crate::LabOptions;
use crate::member::BackendLine;
use crate::runner::method_name;
use crate::services::LabServices;
use crate::topology::{SERVICE_PORT, nat_gateway, service_address};

const LEAST_CONNECTIONS: &str = "balance = \"least_connections\"\n";

/// The ways to balance, as lines of a service.
pub(crate) const BALANCES: [&str; 7] = [
    "",
    LEAST_CONNECTIONS,
    "affinity = \"client\"\n",
    "slow_start = \"20s\"\n",
    "affinity = \"client\"\naffinity_timeout = \"30s\"\n",
    "balance = \"least_connections\"\nslow_start = \"20s\"\n",
    "eject_for = \"1m\"\n",
];

/// What a drawn service is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServiceKind {
    /// TCP to the lab's backends.
    Tcp,
    /// TCP to a server on each member.
    OnMembers,
    /// Stateless UDP to the lab's backends.
    StatelessUdp,
}

/// A service on another port of the lab's VIP, with clients of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DrawnService {
    /// The protocol and the servers.
    pub role: ServiceKind,
    /// The forwarding method.
    pub method: Method,
    /// The port of the service, and of its servers.
    pub port: u16,
    /// The `retries` of a service with source NAT.
    pub retries: u32,
    pub(crate) first_balance: u32,
}

impl DrawnService {
    pub(crate) fn name(&self) -> String {
        let role = match self.role {
            ServiceKind::Tcp => "tcp",
            ServiceKind::OnMembers => "members",
            ServiceKind::StatelessUdp => "udp",
        };
        format!("{role}-{}", method_name(self.method))
    }

    pub(crate) const fn target(&self, ipv6: bool) -> SocketAddr {
        SocketAddr::new(service_address(ipv6), self.port)
    }

    /// Returns the way to balance after a number of changes.
    pub(crate) fn balance(&self, options: &LabOptions, changes: u32) -> &'static str {
        let is_allowed = |lines: &&str| !(options.has_owners_at_entry() && lines.contains(LEAST_CONNECTIONS));
        let mut allowed = BALANCES.into_iter().filter(is_allowed).cycle();
        allowed.nth((self.first_balance + changes) as usize).unwrap_or_default()
    }

    /// Renders the `[[service]]` section. The backends must have addresses that suit the method.
    pub(crate) fn to_toml(
        self,
        options: &LabOptions,
        services: &LabServices,
        backends: &[BackendLine],
    ) -> String {
        let mut text = format!(
            "\n[[service]]\nname = \"{}\"\naddress = \"{}\"\nport = {}\nmethod = \"{}\"\n",
            self.name(),
            service_address(options.ipv6),
            self.port,
            method_name(self.method)
        );
        match self.method {
            Method::Nat => text += &format!("gateway = \"{}\"\n", nat_gateway(options.ipv6)),
            Method::Snat => text += &format!("{}retries = {}\n", options.source_line(), self.retries),
            Method::L2 | Method::IpIp | Method::Gue => {}
        }
        let balance = self.balance(options, services.balance_changes());
        // Writing to a String cannot fail.
        let _ = match self.role {
            ServiceKind::Tcp => write!(text, "{balance}{}", services.check_lines()),
            // A check that resets would end the connections of a member that is only paused.
            ServiceKind::OnMembers => {
                return format!(
                    "{text}{balance}backends = \"members\"\n{}",
                    LabServices::new(true).check_lines()
                );
            }
            ServiceKind::StatelessUdp if services.check().is_some() => {
                let check = LabServices::new(true).check_lines();
                writeln!(text, "protocol = \"udp\"\nstateless = true\n{check}port = {SERVICE_PORT}")
            }
            ServiceKind::StatelessUdp => writeln!(text, "protocol = \"udp\"\nstateless = true"),
        };
        for backend in backends {
            let _ = write!(text, "\n[[service.backend]]\n{}", backend.to_toml(None));
        }
        text
    }
}

/// The connections of one drawn service. With UDP, a request and its reply count as one.
#[derive(Clone, Debug, Serialize)]
pub struct ServiceReport {
    /// The service's name.
    pub name: String,
    /// Connections that the clients tried to open.
    pub attempted: u64,
    /// Connections that broke although their server was in the cluster.
    pub broken: u64,
    /// Connections to the server of a member that was stopped or cut off meanwhile.
    pub lost_with_server: u64,
}

impl fmt::Display for ServiceReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "service {:<13} {} of {} broken", self.name, self.broken, self.attempted)?;
        if self.lost_with_server > 0 {
            write!(f, ", and {} lost with their server", self.lost_with_server)?;
        }
        Ok(())
    }
}
