//! Converts a validated service back to its definition.

use std::net::SocketAddr;
use std::ops::RangeInclusive;

use data_encoding::HEXLOWER;
use ipnet::IpNet;

use crate::model::expected_response::range_text;
use crate::model::notation::{duration_text, source_text};
use crate::model::one_writer::Implied;
use crate::model::service_spec::defaults;
use crate::{
    Active, Affinity, BackendDefinition, BackendSource, BackendSpec, BytePattern, CheckProtocol, CheckTarget,
    Exchange, ExpectedReply, HealthDefinition, HealthKind, HealthSpec, HookConfig, Payload, Priority,
    Protocol, RecordType, ReplyLength, ServiceDefinition, ServicePorts, ServiceSpec, StatusList, StatusRange,
    Statuses,
};

impl ServiceSpec {
    /// Returns the canonical definition, which omits defaults. Validating it gives an equal service.
    pub fn definition(&self) -> ServiceDefinition {
        let mut definition = Defaults::Omitted.service(self);
        self.write_writer_settings(&mut definition, Implied::Omitted);
        definition
    }

    /// Returns the definition for the catalog. It spells out the defaults for one writer, which version 0.9 lacks.
    pub fn stored_definition(&self) -> ServiceDefinition {
        let mut definition = Defaults::Omitted.service(self);
        self.write_writer_settings(&mut definition, Implied::Written);
        definition
    }

    /// Returns the definition with every default filled in, for a member with these hooks.
    pub(crate) fn effective_definition(&self, hooks: &[HookConfig]) -> ServiceDefinition {
        let takeover_delay = self.on_members.as_ref().map(|_| duration_text(self.takeover_delay(hooks)));
        ServiceDefinition { takeover_delay, ..Defaults::Written.service(self) }
    }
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
pub(crate) enum Defaults {
    Omitted,
    Written,
}

impl Defaults {
    /// Returns `value` if the definition has the field.
    pub(crate) fn field<T: PartialEq>(self, value: T, default: T) -> Option<T> {
        (self == Self::Written || value != default).then_some(value)
    }

    fn service(self, service: &ServiceSpec) -> ServiceDefinition {
        let on_members = service.on_members.as_ref();
        let ports = match service.ports().len() {
            1 => ServicePorts::One(service.port),
            _ => ServicePorts::Several(service.ports_text()),
        };
        let mut plain = ServiceDefinition::new(service.address, ports, service.method.into());
        service.write_plain_settings(&mut plain, self);
        ServiceDefinition {
            name: Some(service.name.clone()),
            protocol: self.field(service.protocol, Protocol::default()),
            backends: on_members.map(|_| BackendSource::Members),
            active: on_members.and_then(|own| self.field(own.active, Active::default())),
            priority: on_members.and_then(|own| self.field(own.priority.clone(), Priority::default())),
            preempt: on_members.and_then(|own| self.field(own.preempt, true)),
            group: on_members.and_then(|own| own.group.clone()),
            takeover_delay: on_members.and_then(|own| own.takeover_delay).map(duration_text),
            // Also written beside `single_primary`, for clients that know only this field.
            primary_only: self.field(service.is_primary_only(), false),
            replicas_only: self.field(service.role == Some(crate::DatabaseRole::Replica), false),
            may_be_empty: self.field(service.role == Some(crate::DatabaseRole::Optional), false),
            sites: if service.has_site_addresses() { Vec::new() } else { service.sites.clone() },
            gue_port: plain.gue_port.filter(|_| service.uses_gue()),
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
            allowed_sources: prefix_list(&service.allowed_sources),
            denied_sources: prefix_list(&service.denied_sources),
            stateless: self.field(service.is_stateless, false).filter(|_| service.protocol == Protocol::Udp),
            previous: service.previous.map(|previous| previous.address),
            previous_method: service
                .previous
                .and_then(|previous| self.field(previous.method, defaults::PREVIOUS_METHOD))
                .map(Into::into),
            retries: service
                .sources()
                .next()
                .and(self.field(service.retries_in_force(), service.default_retries())),
            log_connections: self.field(service.logs_connections, false),
            bgp: (!service.bgp.is_empty()).then(|| service.bgp.clone()),
            health: service.health.as_ref().map(|health| self.health(health, service)),
            backend: service.listed_backends().iter().map(|backend| self.backend(backend, service)).collect(),
            ..plain
        }
    }

    pub(crate) fn health(self, health: &HealthSpec, service: &ServiceSpec) -> HealthDefinition {
        let is_nat = service.method.translates();
        let needs_port = health
            .kind
            .protocol()
            .is_some_and(|protocol| protocol != service.protocol || service.ports().len() > 1);
        let default_port = defaults::check_port(is_nat, service.port);
        let port = if needs_port { Some(health.port) } else { self.field(health.port, default_port) };
        let mut common = HealthDefinition {
            target: self.field(health.target, defaults::check_target(is_nat)),
            // Port 0 is a default that cannot be written.
            port: port.filter(|port| *port != 0),
            ..HealthDefinition::default()
        };
        health.write_plain_settings(&mut common, self);
        if health.kind.protocol() != Some(Protocol::Tcp) {
            common.connect_timeout = None;
        }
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
        let mut definition = BackendDefinition {
            address: Some(backend.address),
            port: backend.port.and_then(|port| self.field(port, service.port)),
            health: backend.health.as_deref().map(|health| self.health(health, service)),
            ..BackendDefinition::default()
        };
        backend.write_plain_settings(&mut definition, self);
        definition
    }
}
