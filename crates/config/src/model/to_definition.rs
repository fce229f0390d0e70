//! Converts a validated service back to its definition.

use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use data_encoding::HEXLOWER;
use ipnet::IpNet;

use crate::model::expected_response::range_text;
use crate::model::notation::source_text;
use crate::model::service_spec::defaults;
use crate::{
    Active, Affinity, AllDown, BackendDefinition, BackendSource, BackendSpec, BytePattern, CheckProtocol,
    CheckTarget, DEFAULT_WEIGHT, Exchange, ExpectedReply, GUE_PORT, HealthDefinition, HealthKind, HealthSpec,
    OnFailure, OnMove, OnRecovery, Payload, Priority, Protocol, RecordType, ReplyLength, ServiceDefinition,
    ServicePorts, ServiceSpec, StatusList, StatusRange, Statuses,
};

impl ServiceSpec {
    /// Returns the canonical definition, which omits defaults. Validating it gives an equal service.
    pub fn definition(&self) -> ServiceDefinition {
        Defaults::Omitted.service(self)
    }

    /// Returns the definition with every default filled in.
    pub(crate) fn effective_definition(&self) -> ServiceDefinition {
        Defaults::Written.service(self)
    }
}

/// Formats a duration as it is written in the configuration file.
pub(crate) fn duration_text(time: Duration) -> String {
    humantime::format_duration(time).to_string().replace(' ', "")
}

fn prefix_list(prefixes: &[IpNet]) -> Option<Vec<String>> {
    (!prefixes.is_empty()).then(|| prefixes.iter().map(source_text).collect())
}

fn status_list(statuses: &Statuses) -> StatusList {
    let item = |range: &RangeInclusive<u16>| {
        if range.start() == range.end() {
            StatusRange::Status(*range.start())
        } else {
            StatusRange::Range(range_text(range))
        }
    };
    match statuses.ranges() {
        [one] => StatusList::One(item(one)),
        several => StatusList::Several(several.iter().map(item).collect()),
    }
}

/// Whether a definition has the fields whose value is the default.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Defaults {
    Omitted,
    Written,
}

impl Defaults {
    fn field<T: PartialEq>(self, value: T, default: T) -> Option<T> {
        (self == Self::Written || value != default).then_some(value)
    }

    fn duration(self, value: Duration, default: Duration) -> Option<String> {
        self.field(value, default).map(duration_text)
    }

    fn service(self, service: &ServiceSpec) -> ServiceDefinition {
        let on_members = service.on_members.as_ref();
        ServiceDefinition {
            name: Some(service.name.clone()),
            address: service.address,
            port: match service.ports().len() {
                1 => ServicePorts::One(service.port),
                _ => ServicePorts::Several(service.ports_text()),
            },
            protocol: self.field(service.protocol, Protocol::default()),
            method: service.method.into(),
            backends: on_members.map(|_| BackendSource::Members),
            active: on_members.and_then(|own| self.field(own.active, Active::default())),
            priority: on_members.and_then(|own| self.field(own.priority.clone(), Priority::default())),
            preempt: on_members.and_then(|own| self.field(own.preempt, true)),
            group: on_members.and_then(|own| own.group.clone()),
            takeover_delay: on_members.and_then(|own| self.duration(own.takeover_delay, Duration::ZERO)),
            // Also written beside `single_primary`, for clients that know only this field.
            primary_only: self.field(service.is_primary_only(), false),
            single_primary: self.field(service.single_primary, false),
            replicas_only: self.field(service.role == Some(crate::DatabaseRole::Replica), false),
            on_move: on_members.and_then(|own| self.field(own.on_move, OnMove::Keep)),
            interface: service.interface.clone(),
            sites: if service.has_site_addresses() { Vec::new() } else { service.sites.clone() },
            gue_port: self.field(service.gue_port, GUE_PORT).filter(|_| service.uses_gue()),
            gateway: service.gateway.filter(|_| service.site_gateways.is_empty()),
            site_gateways: service
                .site_gateways
                .iter()
                .map(|(site, gateway)| (site.clone(), gateway.to_string()))
                .collect(),
            source: service
                .source
                .filter(|_| service.site_sources.is_empty())
                .map(|prefix| prefix.to_string()),
            site_sources: service
                .site_sources
                .iter()
                .map(|(site, prefix)| (site.clone(), prefix.to_string()))
                .collect(),
            direct_clients: prefix_list(&service.direct_clients),
            affinity: self
                .field(service.affinity.map_or(Affinity::None, |_| Affinity::Client), Affinity::None),
            affinity_prefix: service
                .affinity
                .and_then(|prefix| self.field(prefix, defaults::affinity_prefix(service.address))),
            affinity_timeout: service.affinity_timeout.map(duration_text),
            balance: self.field(service.balance, crate::Balance::Hash),
            slow_start: service.slow_start.map(duration_text),
            allowed_sources: prefix_list(&service.allowed_sources),
            denied_sources: prefix_list(&service.denied_sources),
            stateless: self.field(service.is_stateless, false).filter(|_| service.protocol == Protocol::Udp),
            previous: service.previous.map(|previous| previous.address),
            previous_method: service
                .previous
                .and_then(|previous| self.field(previous.method, defaults::PREVIOUS_METHOD))
                .map(Into::into),
            idle_timeout: self.duration(service.idle_timeout, defaults::idle_timeout(service.protocol)),
            linger: self.duration(service.linger, defaults::LINGER),
            reset_linger: self.duration(service.reset_linger, defaults::RESET_LINGER),
            half_open_timeout: self.duration(service.half_open_timeout, defaults::HALF_OPEN_TIMEOUT),
            fragment: self.field(service.fragment, false),
            local_percent: self.field(service.local_percent, defaults::LOCAL_PERCENT),
            all_down: self.field(service.all_down, AllDown::default()),
            spares: self.field(service.spares, crate::Spares::All),
            retries: service
                .sources()
                .next()
                .and(self.field(service.retries_in_force(), service.default_retries())),
            log_connections: self.field(service.logs_connections, false),
            eject_for: service.eject_for.map(duration_text),
            bgp: (!service.bgp.is_empty()).then(|| service.bgp.clone()),
            health: service.health.as_ref().map(|health| self.health(health, service)),
            backend: service.listed_backends().iter().map(|backend| self.backend(backend, service)).collect(),
        }
    }

    fn health(self, health: &HealthSpec, service: &ServiceSpec) -> HealthDefinition {
        let is_nat = service.method.translates();
        let needs_port = health
            .kind
            .protocol()
            .is_some_and(|protocol| protocol != service.protocol || service.ports().len() > 1);
        let default_port = defaults::check_port(is_nat, service.port);
        let port = if needs_port { Some(health.port) } else { self.field(health.port, default_port) };
        let common = HealthDefinition {
            kind: CheckProtocol::Tcp,
            target: self.field(health.target, defaults::check_target(is_nat)),
            // Port 0 is a default that cannot be written.
            port: port.filter(|port| *port != 0),
            interval: self.duration(health.interval, defaults::CHECK_INTERVAL),
            retry_interval: self.duration(health.retry_interval, health.interval),
            timeout: self.duration(health.timeout, defaults::check_timeout(health.interval)),
            connect_timeout: self
                .duration(health.connect_timeout, health.timeout)
                .filter(|_| health.kind.protocol() == Some(Protocol::Tcp)),
            rise: self.field(health.rise, defaults::RISE),
            fall: self.field(health.fall, defaults::FALL),
            on_failure: self.field(health.on_failure, OnFailure::default()),
            on_recovery: self.field(health.on_recovery, OnRecovery::default()),
            ..HealthDefinition::default()
        };
        // With another target, the default differs between the backends.
        let default_host = (self == Self::Written && health.uses_vip())
            .then(|| SocketAddr::new(service.address, health.port).to_string());
        match &health.kind {
            HealthKind::Tcp => common,
            HealthKind::TcpExchange(exchange) => self.exchange(exchange, common),
            HealthKind::Udp(exchange) => {
                self.exchange(exchange, HealthDefinition { kind: CheckProtocol::Udp, ..common })
            }
            HealthKind::Grpc { tls, service, host } => HealthDefinition {
                kind: CheckProtocol::Grpc,
                tls: self.field(*tls, false),
                grpc_service: self.field(service.as_str(), "").map(str::to_owned),
                host: host.clone().or(default_host),
                ..common
            },
            HealthKind::Http { tls, method, path, host, expect } => HealthDefinition {
                kind: if *tls { CheckProtocol::Https } else { CheckProtocol::Http },
                method: self.field(*method, crate::HttpMethod::default()),
                path: self.field(path.as_str(), defaults::CHECK_PATH).map(str::to_owned),
                host: host.clone().or(default_host),
                expect_status: self.field(&expect.statuses, &Statuses::default()).map(status_list),
                expect_body: expect.text.clone(),
                expect_md5: expect.md5.map(|digest| HEXLOWER.encode(&digest)),
                ..common
            },
            HealthKind::Dns(query) => HealthDefinition {
                kind: CheckProtocol::Dns,
                query_name: self.field(query.name.as_str(), defaults::QUERY_NAME).map(str::to_owned),
                query_type: self.field(query.record_type, RecordType::default()),
                ..common
            },
            HealthKind::Mysql { user } => {
                HealthDefinition { kind: CheckProtocol::Mysql, user: Some(user.clone()), ..common }
            }
            HealthKind::Postgres { tls, user, database } => HealthDefinition {
                kind: CheckProtocol::Postgres,
                tls: self.field(*tls, false),
                user: self.field(user.as_str(), defaults::POSTGRES_NAME).map(str::to_owned),
                database: self.field(database.as_str(), defaults::POSTGRES_NAME).map(str::to_owned),
                ..common
            },
            HealthKind::Script { command, run_as } => HealthDefinition {
                kind: CheckProtocol::Script,
                // With NAT, the default of a script cannot be written.
                target: Some(health.target).filter(|target| *target == CheckTarget::Backend),
                user: run_as.as_ref().map(|run_as| run_as.user.clone()),
                group: run_as.as_ref().and_then(|run_as| run_as.group.clone()),
                command: Some(command.clone()),
                ..common
            },
        }
    }

    fn exchange(self, exchange: &Exchange, mut definition: HealthDefinition) -> HealthDefinition {
        match &exchange.send {
            Some(Payload::Text(text)) => definition.send = Some(text.clone()),
            Some(Payload::Binary(bytes)) => {
                definition.send_hex = Some(BytePattern::from(&bytes[..]).to_string())
            }
            Some(Payload::File { path, .. }) => definition.send_file = Some(path.display().to_string()),
            None => {}
        }
        match &exchange.expect {
            Some(reply) if *reply != ExpectedReply::default() => {
                definition.expect.clone_from(&reply.text);
                definition.expect_hex = reply.start.as_ref().map(BytePattern::to_string);
                definition.expect_length = reply.length.as_ref().map(|range| match range.len() {
                    1 => ReplyLength::Exact(*range.start()),
                    _ => ReplyLength::Range(range_text(range)),
                });
            }
            any => definition.expect_reply = self.field(any.is_some(), false),
        }
        definition
    }

    fn backend(self, backend: &BackendSpec, service: &ServiceSpec) -> BackendDefinition {
        BackendDefinition {
            address: Some(backend.address),
            port: backend.port.and_then(|port| self.field(port, service.port)),
            name: self.field(backend.name.as_str(), "").map(str::to_owned),
            weight: self.field(backend.weight, DEFAULT_WEIGHT),
            drain: self.field(backend.drain, false),
            spare: self.field(backend.spare, false),
            site: self.field(backend.site.as_str(), "").map(str::to_owned),
            health: backend.health.as_deref().map(|health| self.health(health, service)),
        }
    }
}
