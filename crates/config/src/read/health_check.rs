//! Reads `[service.health]` and `[service.backend.health]`.

use phalanx_flow::Method;
use toml::de::DeValue;

use crate::error::ConfigErrorKind as Kind;
use crate::host::checks::HostChecks;
use crate::model::definition::CheckProtocol::{
    self, Dns, Grpc, Http, Https, Mysql, Postgres, Script, Tcp, Udp,
};
use crate::model::one_writer::Origin;
use crate::model::server_name::server_name;
use crate::model::service_spec::defaults;
use crate::read::service_fields::Parent;
use crate::read::{
    database_check, dns_check, exchange_check, http_check, request_fields, response_check, script_check,
};
use crate::syntax::keywords::keyword;
use crate::syntax::toml_reader::{At, Section};
use crate::syntax::values::{self, Read};
use crate::{
    CheckOrigins, CheckTarget, DnsQuery, Exchange, ExpectedReply, ExpectedResponse, HealthKind, HealthSpec,
    HttpMethod, Payload, Protocol, duration_text,
};

const KINDS: &[(&str, CheckProtocol)] = &[
    ("tcp", Tcp),
    ("udp", Udp),
    ("http", Http),
    ("https", Https),
    ("grpc", Grpc),
    ("dns", Dns),
    ("mysql", Mysql),
    ("postgres", Postgres),
    ("script", Script),
];

/// Reads the `health` subsection of a service or a backend, if there is one.
pub(crate) fn read(
    outer: &mut Section<'_, '_>,
    service: &Parent<'_>,
    host: &HostChecks<'_>,
) -> Option<HealthSpec> {
    let mut section = outer.section("health")?;
    let kind = section.require("kind", "\"tcp\"", |value| values::choice(value, KINDS));
    let port = section.take("port", values::port).map(|at| at.value);
    let lacks_port = section.skip("port").is_none();
    if let Some(At { value: Tcp | Http | Https | Grpc | Mysql | Postgres, line }) = kind
        && service.protocol == Protocol::Udp
        && lacks_port
    {
        let message = "this kind of check uses TCP, but the service is UDP: set a TCP port that its backends also \
            listen on, such as port = 53, or use kind = \"udp\", \"dns\" or \"script\"";
        section.fail(line, "kind", Kind::Conflict, message);
    } else if let Some(At { value: Udp, line }) = kind
        && service.protocol == Protocol::Tcp
        && lacks_port
    {
        let message = "this kind of check uses UDP, but the service is TCP: set a UDP port that its backends also listen \
            on, or use kind = \"tcp\"";
        section.fail(line, "kind", Kind::Conflict, message);
    } else if let Some(At { value: Tcp | Udp | Http | Https | Grpc | Dns | Mysql | Postgres, line }) = kind
        && service.ports.len() > 1
        && lacks_port
    {
        let message = "the service has several ports, so this field has no default: add the port to check";
        section.fail(line, "port", Kind::Missing, message);
    }
    let is_nat = service.method.is_some_and(Method::translates);
    let port = port.unwrap_or(defaults::check_port(is_nat, *service.ports.start()));
    let mut fields = KindFields { section: &mut section, kind };
    let target = fields.section.take("target", keyword::<CheckTarget>);
    let default_target = defaults::check_target(is_nat && fields.line_if(&[Script]).is_none());
    if let Some(At { value: CheckTarget::Vip, line }) = target.as_ref().filter(|_| is_nat) {
        let message = format!(
            "a backend of method \"{}\" does not have the VIP: remove the field to check its own address",
            service.method.map_or("nat", crate::method_name)
        );
        fields.section.fail(*line, "target", Kind::Conflict, message);
    }
    let authority = fields.take("host", &[Http, Https, Grpc], http_check::host);
    let tls = fields.take("tls", &[Grpc, Postgres], values::boolean).is_some_and(|at| at.value);
    let user = fields.user();
    let kinds = [
        fields.exchange(service.name, host),
        fields.http(port, authority.as_ref()),
        fields.grpc(tls, authority.as_ref()),
        fields.database(tls, user.as_ref()),
        fields.dns(service.protocol),
        fields.script(service.name, user, host),
    ];
    let health = HealthSpec {
        kind: kinds.into_iter().flatten().next().unwrap_or(HealthKind::Tcp),
        target: target.map_or(default_target, |at| at.value),
        port,
        origins: CheckOrigins {
            timeout: Origin::of(section.skip("timeout")),
            connect_timeout: Origin::of(section.skip("connect_timeout")),
        },
        ..HealthSpec::blank()
    }
    .with_plain_settings(&mut section);
    check_conflicts(&mut section, &health);
    section.finish();
    Some(health)
}

/// Rejects plain settings that do not fit the check's others.
fn check_conflicts(section: &mut Section<'_, '_>, health: &HealthSpec) {
    if health.kind.protocol() != Some(Protocol::Tcp) {
        let message =
            "this check opens no TCP connection: remove the field, and limit the whole check with timeout";
        section.conflict("connect_timeout", message);
    } else if section.skip("timeout").is_some() && !section.is_invalid("timeout") {
        check_connect_timeout(section, health);
    }
}

/// Checks `connect_timeout` against a `timeout` that the check omits. That default is known only once the whole service is
/// read. `outer` is the section of the service or the backend.
pub(crate) fn check_default_timeout(outer: &mut Section<'_, '_>, health: &HealthSpec) {
    if health.connect_timeout > health.timeout
        && health.kind.protocol() == Some(Protocol::Tcp)
        && let Some(mut section) = outer.section("health")
        && section.skip("timeout").is_none()
    {
        check_connect_timeout(&mut section, health);
    }
}

fn check_connect_timeout(section: &mut Section<'_, '_>, health: &HealthSpec) {
    if health.connect_timeout > health.timeout {
        let message = format!(
            "exceeds timeout, which is {} and includes connecting: lower this field, or raise timeout",
            duration_text(health.timeout)
        );
        section.conflict("connect_timeout", message);
    }
}

/// Reads the fields that apply only to some kinds. A kind's method returns `None` if the check is of another kind.
struct KindFields<'s, 'a, 'i> {
    section: &'s mut Section<'a, 'i>,
    /// `None` if the field is invalid.
    kind: Option<At<CheckProtocol>>,
}

impl<'a, 'i> KindFields<'_, 'a, 'i> {
    /// Reads an optional field, and rejects it unless the check is one of `kinds`.
    fn take<T>(
        &mut self,
        key: &'static str,
        kinds: &[CheckProtocol],
        read: impl FnOnce(&'a DeValue<'i>) -> Read<T>,
    ) -> Option<At<T>> {
        let field = self.section.take(key, |value| request_fields::read(key, value, read))?;
        if self.kind.is_some() && self.line_if(kinds).is_none() {
            let names = KINDS.iter().filter(|(_, kind)| kinds.contains(kind));
            let names: Vec<String> = names.map(|(name, _)| format!("\"{name}\"")).collect();
            let message =
                format!("applies only with kind = {}: remove it or change the kind", names.join(" or "));
            self.section.fail(field.line, key, Kind::Conflict, message);
        }
        Some(field)
    }

    /// Returns the line of `kind` if the check is one of `kinds`.
    fn line_if(&self, kinds: &[CheckProtocol]) -> Option<usize> {
        self.kind.as_ref().filter(|kind| kinds.contains(&kind.value)).map(|kind| kind.line)
    }

    /// Also returns `None` for a TCP check that only connects.
    fn exchange(&mut self, service: &str, host: &HostChecks<'_>) -> Option<HealthKind> {
        const KINDS: &[CheckProtocol] = &[Tcp, Udp];
        let text = self.take("send", KINDS, response_check::text);
        let binary = self.take("send_hex", KINDS, exchange_check::bytes);
        let file = self.take("send_file", KINDS, values::string);
        let reply = ExpectedReply {
            text: self.take("expect", KINDS, response_check::text).map(|at| at.value),
            start: self.take("expect_hex", KINDS, exchange_check::pattern).map(|at| at.value),
            length: self.take("expect_length", &[Udp], exchange_check::lengths).map(|at| at.value),
        };
        let any_reply = self.take("expect_reply", KINDS, values::boolean);
        self.line_if(KINDS)?;
        // An invalid condition counts too, so that it causes only one error.
        let has_condition =
            ["expect", "expect_hex", "expect_length"].iter().any(|key| self.section.skip(key).is_some());
        if let Some(At { value: false, line }) = any_reply.as_ref().filter(|_| has_condition) {
            let message = "the check has a condition on the reply, so it needs one: remove this field";
            self.section.fail(*line, "expect_reply", Kind::Conflict, message);
        }
        if let Some((start, length)) = reply.start.as_ref().zip(reply.length.as_ref())
            && start.length() > usize::from(*length.end())
        {
            let line = self.section.skip("expect_length")?;
            let message =
                format!("expect_hex has {} bytes, so no reply could pass: raise the length", start.length());
            self.section.fail(line, "expect_length", Kind::Conflict, message);
        }
        let expect = (has_condition || any_reply.is_some_and(|at| at.value)).then_some(reply);
        if let Some(At { line, .. }) = file.as_ref().filter(|_| text.is_some() || binary.is_some()) {
            let message = "a check sends one request: remove send or send_hex, or else this field";
            self.section.fail(*line, "send_file", Kind::Conflict, message);
        }
        let send = match (text, binary) {
            (Some(_), Some(At { line, .. })) => {
                self.section.fail(
                    line,
                    "send_hex",
                    Kind::Conflict,
                    "a check sends one request: remove this or send",
                );
                None
            }
            (Some(At { value, line }), None) => {
                if let Some(message) = exchange_check::literal_escape(&value) {
                    self.section.warn(line, "send", message);
                }
                Some(Payload::Text(value))
            }
            (None, Some(At { value, .. })) => Some(Payload::Binary(value)),
            (None, None) => {
                file.and_then(|path| exchange_check::request_file(self.section, path, service, host))
            }
        };
        let exchange = Exchange { send, expect };
        let Some(line) = self.line_if(&[Tcp]) else { return Some(HealthKind::Udp(exchange)) };
        if exchange.send.is_some() && exchange.expect.is_none() {
            let message = "a TCP check that sends a request must wait for the reply: add this field, or expect_reply = true";
            self.section.fail(line, "expect", Kind::Missing, message);
        }
        exchange.expect.is_some().then_some(HealthKind::TcpExchange(exchange))
    }

    fn grpc(&mut self, tls: bool, host: Option<&At<String>>) -> Option<HealthKind> {
        let service = self.take("grpc_service", &[Grpc], |value| match values::string(value)? {
            "" => Ok(String::new()),
            _ => response_check::text(value),
        });
        self.line_if(&[Grpc])?;
        Some(HealthKind::Grpc {
            tls,
            service: service.map(|at| at.value).unwrap_or_default(),
            // HTTP/2 cannot send an invalid authority, with or without TLS.
            host: self.host(host, true),
        })
    }

    /// Reads the account of a database or of a script.
    fn user(&mut self) -> Option<At<String>> {
        let is_database = self.line_if(&[Mysql, Postgres]).is_some();
        let read = if is_database { database_check::name } else { script_check::account };
        self.take("user", &[Mysql, Postgres, Script], read)
    }

    fn database(&mut self, tls: bool, user: Option<&At<String>>) -> Option<HealthKind> {
        let database = self.take("database", &[Postgres], database_check::database);
        let user = user.map(|at| at.value.clone());
        if let Some(line) = self.line_if(&[Mysql]) {
            if self.section.skip("user").is_none() {
                let message = "the server blocks a host whose connections do not log in: create an account without a \
                    password or privileges, and add its name, such as user = \"phalanx\"";
                self.section.fail(line, "user", Kind::Missing, message);
            }
            return Some(HealthKind::Mysql { user: user.unwrap_or_default() });
        }
        self.line_if(&[Postgres])?;
        Some(HealthKind::Postgres {
            tls,
            user: user.unwrap_or_else(|| defaults::POSTGRES_NAME.to_owned()),
            database: database.map_or_else(|| defaults::POSTGRES_NAME.to_owned(), |at| at.value),
        })
    }

    /// Reports a `host` that is a URL, or is not a server name although it must be.
    fn host(&self, host: Option<&At<String>>, needs_name: bool) -> Option<String> {
        let At { value: host, line } = host?;
        let url = http_check::host_is_url(host);
        if needs_name && server_name(host).is_none() {
            let message =
                "this is not a valid TLS server name (SNI): use a host name such as www.example.org";
            self.section.fail(*line, "host", Kind::Value, url.unwrap_or_else(|| message.to_owned()));
        } else if let Some(message) = url {
            self.section.warn(*line, "host", message);
        }
        Some(host.clone())
    }

    fn http(&mut self, port: u16, host: Option<&At<String>>) -> Option<HealthKind> {
        const HTTP: &[CheckProtocol] = &[Http, Https];
        let method = self.take("method", HTTP, keyword::<HttpMethod>);
        let path = self.take("path", HTTP, http_check::path);
        let statuses = self.take("expect_status", HTTP, response_check::statuses);
        let text = self.take("expect_body", HTTP, response_check::text);
        let md5 = self.take("expect_md5", HTTP, response_check::md5);
        let line = self.line_if(HTTP)?;
        let tls = self.line_if(&[Https]).is_some();
        let host = self.host(host, tls);
        http_check::warn_of_request(self.section, path.as_ref(), statuses.as_ref());
        http_check::warn_of_port(self.section, line, tls, port);
        if let Some(At { value: HttpMethod::Head, line }) = method
            && (text.is_some() || md5.is_some())
        {
            let message = "the response to HEAD has no body, so no check could pass: use \"GET\"";
            self.section.fail(line, "method", Kind::Conflict, message);
        }
        Some(HealthKind::Http {
            tls,
            method: method.map(|at| at.value).unwrap_or_default(),
            path: path.map_or_else(|| defaults::CHECK_PATH.to_owned(), |at| at.value),
            host,
            expect: ExpectedResponse {
                statuses: statuses.map(|at| at.value).unwrap_or_default(),
                text: text.map(|at| at.value),
                md5: md5.map(|at| at.value),
            },
        })
    }

    fn dns(&mut self, protocol: Protocol) -> Option<HealthKind> {
        let name = self.take("query_name", &[Dns], dns_check::name);
        let record_type = self.take("query_type", &[Dns], dns_check::record_type);
        self.line_if(&[Dns])?;
        Some(HealthKind::Dns(DnsQuery {
            name: name.map_or_else(|| defaults::QUERY_NAME.to_owned(), |at| at.value),
            record_type: record_type.map(|at| at.value).unwrap_or_default(),
            protocol,
        }))
    }

    fn script(
        &mut self,
        service: &str,
        user: Option<At<String>>,
        host: &HostChecks<'_>,
    ) -> Option<HealthKind> {
        let account = [user, self.take("group", &[Script], script_check::account)];
        let Some(line) = self.line_if(&[Script]) else {
            self.take("command", &[Script], script_check::command);
            return None;
        };
        // Whoever can write to the catalog, through the API or as a peer, must not be able to run programs.
        let Some(host) = host.host_of_file() else {
            self.section.skip("command");
            let message = format!(
                "a script runs with the daemon's privileges, so only the configuration file may define one: keep \
                 service {service} in the file and leave it out here, or use another kind"
            );
            self.section.fail(line, "kind", Kind::Conflict, message);
            return None;
        };
        let command = self.section.require("command", "[\"/usr/local/bin/check\"]", |value| {
            request_fields::read("command", value, script_check::command)
        })?;
        if let Some(message) = script_check::warning(&command.value[0], host) {
            self.section.warn(command.line, "command", message);
        }
        Some(HealthKind::Script {
            command: command.value,
            run_as: script_check::run_as(self.section, account, host),
        })
    }
}
