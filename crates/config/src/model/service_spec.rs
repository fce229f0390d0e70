//! What follows from the settings of a service, a backend and a health check, and the types of their validated values.

use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::time::Duration;

use ipnet::IpNet;
use phalanx_flow::{BackendId, MemberId, Method};
use phalanx_forwarder::{BackendKey, ServiceKey};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::model::notation::ports_text;
use crate::{BackendSpec, DnsQuery, Exchange, ExpectedResponse, HealthSpec, RunAs, ServiceSpec, Spares};

/// The defaults that several modules need.
pub(crate) mod defaults {
    use super::{CheckTarget, Duration, IpAddr, Method};

    pub(crate) const RETRIES: u32 = 2;
    pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(1);
    pub(crate) const CHECK_PATH: &str = "/";
    pub(crate) const QUERY_NAME: &str = ".";
    /// The role and the database that `initdb` creates.
    pub(crate) const POSTGRES_NAME: &str = "postgres";
    pub(crate) const RISE: u32 = 2;
    pub(crate) const FALL: u32 = 3;
    pub(crate) const PREVIOUS_METHOD: Method = Method::L2;

    /// The whole address.
    pub(crate) const fn affinity_prefix(vip: IpAddr) -> u8 {
        if vip.is_ipv4() { 32 } else { 128 }
    }

    /// With NAT, 0 stands for each backend's port.
    pub(crate) const fn check_port(is_nat: bool, service_port: u16) -> u16 {
        if is_nat { 0 } else { service_port }
    }

    pub(crate) const fn check_target(is_nat: bool) -> CheckTarget {
        if is_nat { CheckTarget::Backend } else { CheckTarget::Vip }
    }

    pub(crate) fn check_timeout(interval: Duration) -> Duration {
        interval.min(Duration::from_secs(1))
    }
}

/// `service.previous` and `service.previous_method`: the load balancer that keeps the connections that began on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Previous {
    /// The previous load balancer's own address.
    pub address: IpAddr,
    /// The method by which packets reach it: l2 (the default), ipip or gue.
    pub method: Method,
}

/// The servers on which a service's health check is meant to pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DatabaseRole {
    /// Only one: `primary_only` or `single_primary`.
    Primary,
    /// All but one: `replicas_only`.
    Replica,
    /// Any number, even none: `may_be_empty`.
    Optional,
}

/// The values of `service.protocol`.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, ToSchema,
)]
#[serde(rename_all = "lowercase")]
#[schema(as = ServiceProtocol)]
pub enum Protocol {
    /// A TCP service.
    #[default]
    Tcp,
    /// A UDP service.
    Udp,
}

impl Protocol {
    /// IP protocol number.
    pub const fn number(self) -> u8 {
        match self {
            Self::Tcp => phalanx_flow::key::TCP,
            Self::Udp => phalanx_flow::key::UDP,
        }
    }

    /// The protocol's name in the configuration file.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
        }
    }
}

/// The values of `service.all_down`: what happens when all of a service's backends are unhealthy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum AllDown {
    /// All backends take new connections, although they are unhealthy.
    #[default]
    Use,
    /// The route to the VIP is withdrawn, which affects every service on it. Packets that still arrive use all
    /// backends, or are refused if those are the members.
    Withdraw,
    /// New connections get a RST or an ICMP error, and the VIP stays advertised.
    Refuse,
}

impl AllDown {
    /// This value's name in the configuration file.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Use => "use",
            Self::Withdraw => "withdraw",
            Self::Refuse => "refuse",
        }
    }
}

impl BackendSpec {
    /// Returns a member's own server.
    pub fn of_member(id: MemberId, address: IpAddr, name: &str, site: &str) -> Self {
        Self { name: name.to_owned(), site: site.to_owned(), member: Some(id), ..Self::new(address) }
    }

    /// Returns the backend's identity within its service.
    pub const fn key(&self) -> BackendKey {
        BackendKey { address: self.address, port: self.port }
    }

    /// Describes the backend for people, as `10.0.2.21` or `web1 (10.0.2.21)`.
    pub fn label(&self) -> String {
        if self.name.is_empty() { self.key().to_string() } else { format!("{} ({})", self.name, self.key()) }
    }

    /// Returns true if an operator's `text` is this backend's name, its address, or its address and port.
    pub fn is_called(&self, text: &str) -> bool {
        text.parse()
            .map_or_else(|_| !text.is_empty() && self.name == text, |key: BackendKey| key.selects(self.key()))
    }

    /// The backend's weight for new flows.
    pub const fn effective_weight(&self) -> u32 {
        if self.drain { 0 } else { self.weight }
    }
}

impl HealthSpec {
    /// Returns the port that is checked on `backend`.
    pub const fn port_of(&self, backend: &BackendSpec) -> u16 {
        match (self.port, backend.port) {
            (0, Some(port)) => port,
            (port, _) => port,
        }
    }

    /// Returns true if the check is sent to the VIP, through the forwarder.
    pub const fn uses_vip(&self) -> bool {
        matches!(self.target, CheckTarget::Vip) && !matches!(self.kind, HealthKind::Script { .. })
    }
}

/// The values of `health.target`: the address that a check is sent to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum CheckTarget {
    /// The VIP on the backend, by the service's forwarding method.
    #[default]
    Vip,
    /// The backend's own address, by the kernel's routes.
    Backend,
}

/// The values of `health.on_failure`: what happens to the connections of an unhealthy backend.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum OnFailure {
    /// Keep the connections, in case the backend recovers before the client gives up.
    #[default]
    Keep,
    /// Send the client and the server a RST, so that the client can reconnect at once.
    Reset,
}

/// The values of `health.on_recovery`: what happens when a backend that failed passes its checks again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum OnRecovery {
    /// The backend takes new connections again.
    #[default]
    Auto,
    /// The backend stays drained until an operator undrains it.
    Manual,
    /// The backend stays drained until no other backend is usable.
    Stay,
}

/// `health.kind` and the fields that depend on it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum HealthKind {
    /// The check passes if the backend accepts a TCP connection.
    Tcp,
    /// Kind `tcp` with an expected reply: the check passes if that arrives on the connection.
    TcpExchange(Exchange),
    /// The check sends a datagram, and fails on an ICMP error. Silence passes unless a reply is expected.
    Udp(Exchange),
    /// The check passes if the gRPC health service reports SERVING.
    Grpc {
        /// True if the connection uses TLS. The certificate is not verified.
        tls: bool,
        /// The service whose status is requested. The default is empty, and stands for the whole server.
        service: String,
        /// The `:authority`, which also supplies the TLS server name; default the checked address.
        host: Option<String>,
    },
    /// The check passes if a request returns the expected response.
    Http {
        /// True for kind `https`. The certificate is not verified.
        tls: bool,
        /// The request's method.
        method: crate::HttpMethod,
        /// The path and query of the health check's HTTP request, default `/`.
        path: String,
        /// The Host header, which also supplies the TLS server name; default the checked address.
        host: Option<String>,
        /// The conditions on the response.
        expect: ExpectedResponse,
    },
    /// The check passes if the response to a DNS query has the code NOERROR.
    Dns(DnsQuery),
    /// The check passes if a MySQL or MariaDB server lets a user log in without a password.
    Mysql {
        /// The account's name.
        user: String,
    },
    /// The check passes if a PostgreSQL server asks a user for credentials, or admits it without any.
    Postgres {
        /// True if the connection uses TLS. The certificate is not verified.
        tls: bool,
        /// The role's name, default `postgres`.
        user: String,
        /// The database's name, default `postgres`. If it is empty, the check names none.
        database: String,
    },
    /// The check passes if a program exits with status 0. Only the configuration file can define it.
    Script {
        /// The program's absolute path, followed by its arguments.
        command: Vec<String>,
        /// The program's user, default the daemon's.
        run_as: Option<RunAs>,
    },
}

impl HealthKind {
    /// Returns the transport protocol of the check, or `None` for a script.
    pub const fn protocol(&self) -> Option<Protocol> {
        match self {
            Self::Tcp
            | Self::TcpExchange(_)
            | Self::Grpc { .. }
            | Self::Http { .. }
            | Self::Mysql { .. }
            | Self::Postgres { .. } => Some(Protocol::Tcp),
            Self::Udp(_) => Some(Protocol::Udp),
            Self::Dns(query) => Some(query.protocol),
            Self::Script { .. } => None,
        }
    }

    /// Returns true if a check passes only when the checked address replies, which proves the path to it.
    pub const fn needs_reply(&self) -> bool {
        !matches!(self, Self::Script { .. } | Self::Udp(Exchange { expect: None, .. }))
    }
}

impl ServiceSpec {
    /// Returns true if the members at `site` offer the service to clients.
    pub fn is_at(&self, site: &str) -> bool {
        self.sites.is_empty() || self.sites.iter().any(|name| name == site)
    }

    /// All addresses of [`Self::source`].
    pub fn source_addresses(&self) -> impl Iterator<Item = IpAddr> + Clone + use<> {
        phalanx_forwarder::source_addresses(self.source)
    }

    /// Names what a firewall must open for the service, such as `TCP port 80`.
    pub fn firewall_port(&self) -> String {
        let protocol = self.protocol.as_str().to_uppercase();
        match (self.port, self.last_port) {
            (0, u16::MAX) => format!("all {protocol} ports"),
            (first, last) if first == last => format!("{protocol} port {first}"),
            (first, last) => format!("{protocol} ports {first}-{last}"),
        }
    }

    /// The default of [`Self::retries`]. With affinity, another backend lacks the client's state.
    pub const fn default_retries(&self) -> u32 {
        if self.affinity.is_some() { 0 } else { defaults::RETRIES }
    }

    /// The number of further backends that a refused SYN may try.
    pub fn retries_in_force(&self) -> u32 {
        self.retries.unwrap_or_else(|| self.default_retries())
    }

    /// Says how many connections source NAT allows, in one sentence without a full stop.
    pub fn describe_source_capacity(&self) -> Option<String> {
        let smallest = self.sources().max_by_key(IpNet::prefix_len);
        let prefix = smallest.filter(|_| self.method == Method::Snat)?;
        let records = phalanx_forwarder::source_capacity(prefix);
        // A record outlasts its linger time by up to a second.
        let per_second = records / (self.reset_linger.as_secs() + 1);
        Some(format!(
            "service {}: source {prefix} allows each backend about {records} open connections, or {} new ones per second",
            self.name,
            per_second / 100 * 100
        ))
    }

    /// Returns the service's identity.
    pub const fn key(&self) -> ServiceKey {
        ServiceKey { address: self.address, port: self.port, protocol: self.protocol.number() }
    }

    /// Returns the ID that identifies one of the service's backends on the wire.
    pub fn backend_id(&self, backend: &BackendSpec) -> BackendId {
        BackendId::new(backend.address, self.method, backend.port.unwrap_or(self.gue_port))
    }

    /// Returns the ID under which the previous load balancer stands in for a backend.
    pub fn previous_id(&self) -> Option<BackendId> {
        self.previous.map(|previous| BackendId::new(previous.address, previous.method, self.gue_port))
    }

    /// Returns the service's ports, which are `0..=65535` for "all".
    pub const fn ports(&self) -> RangeInclusive<u16> {
        self.port..=self.last_port
    }

    /// Returns true if the service's replies take the routes of the members' hosts.
    pub const fn replies_through_members(&self) -> bool {
        self.method.translates() || self.on_members.is_some()
    }

    /// Returns the service's ports as they are written: `80`, `20000-20100` or `all`.
    pub fn ports_text(&self) -> String {
        ports_text(&self.ports())
    }

    /// Returns the VIP with the ports: `192.0.2.1:80`, `192.0.2.1:20000-20100` or `[2001:db8::1]:all`.
    pub fn socket_text(&self) -> String {
        match self.address {
            IpAddr::V4(address) => format!("{address}:{}", self.ports_text()),
            IpAddr::V6(address) => format!("[{address}]:{}", self.ports_text()),
        }
    }

    /// Returns this service on another single port.
    #[must_use]
    pub fn with_port(self, port: u16) -> Self {
        Self { port, last_port: port, ..self }
    }

    /// Returns true if the backends or the previous load balancer are reached at `gue_port`.
    pub fn uses_gue(&self) -> bool {
        self.method == Method::Gue || self.previous.is_some_and(|previous| previous.method == Method::Gue)
    }

    /// Iterates over the health checks of the service and of its backends.
    pub fn checks(&self) -> impl Iterator<Item = &HealthSpec> {
        self.health.iter().chain(self.backends.iter().filter_map(|backend| backend.health.as_deref()))
    }

    /// Returns the server of a member, if the service is on the members.
    pub fn server_of(&self, member: MemberId) -> Option<&BackendSpec> {
        self.on_members
            .as_ref()
            .and_then(|_| self.backends.iter().find(|backend| backend.member == Some(member)))
    }

    /// Returns the backends that the service's definition lists, which the members are not.
    pub fn listed_backends(&self) -> &[BackendSpec] {
        if self.on_members.is_some() { &[] } else { &self.backends }
    }

    /// Returns what happens to new connections while no backend is healthy. After the withdrawal of a floating IP,
    /// neighbours still send to the member that had it, and must not reach its failed server.
    pub const fn when_all_down(&self) -> AllDown {
        match self.all_down {
            AllDown::Withdraw if self.on_members.is_some() => AllDown::Refuse,
            other => other,
        }
    }

    /// Returns true if the service expects only one backend to pass its check.
    pub fn is_primary_only(&self) -> bool {
        self.role == Some(DatabaseRole::Primary)
    }

    /// Returns true if a spare or a standby server loses its connections when another backend takes over.
    pub fn resets_on_move(&self) -> bool {
        self.on_move == crate::OnMove::Reset
    }

    /// Returns true if the members drain a backend that has failed, because `on_recovery` is `manual` or `stay`.
    pub fn drains_failed_backends(&self) -> bool {
        self.checks().any(|health| health.on_recovery != OnRecovery::Auto)
    }

    /// Returns true if a check has `on_recovery = "stay"`.
    pub fn stays_on_substitute(&self) -> bool {
        self.checks().any(|health| health.on_recovery == OnRecovery::Stay)
    }

    /// Returns what happens when one of the service's backends passes its checks again.
    pub fn recovery_of(&self, backend: &BackendSpec) -> OnRecovery {
        self.health_of(backend).map_or(OnRecovery::Auto, |health| health.on_recovery)
    }

    /// Returns true if a check has `on_recovery = "manual"`.
    pub fn has_manual_recovery(&self) -> bool {
        self.checks().any(|health| health.on_recovery == OnRecovery::Manual)
    }

    /// Returns the health check of one of the service's backends.
    pub fn health_of<'a>(&'a self, backend: &'a BackendSpec) -> Option<&'a HealthSpec> {
        backend.health.as_deref().or(self.health.as_ref())
    }

    /// Returns true if a regular backend has a weight and is not drained, so that only health can bring in the spares.
    pub fn has_regular_backend(&self) -> bool {
        self.backends.iter().any(|backend| !backend.spare && backend.effective_weight() > 0)
    }

    /// Iterates over the spares in their order, if that matters.
    pub fn ordered_spares(&self) -> impl Iterator<Item = &BackendSpec> {
        let backends = if self.spares == Spares::First { &self.backends[..] } else { &[] };
        backends.iter().filter(|backend| backend.spare)
    }

    /// The service's VIP and first port.
    pub const fn socket(&self) -> SocketAddr {
        SocketAddr::new(self.address, self.port)
    }
}

/// The name of a forwarding method as it is written in the file.
pub const fn method_name(method: Method) -> &'static str {
    match method {
        Method::L2 => "l2",
        Method::IpIp => "ipip",
        Method::Gue => "gue",
        Method::Nat => "nat",
        Method::Snat => "snat",
    }
}
