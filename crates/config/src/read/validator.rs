//! Validates service definitions that do not come from the configuration file, with that file's reader.

use std::net::IpAddr;
use std::path::Path;

use toml::de::{DeTable, DeValue};

use crate::error::{ConfigError, ConfigErrorKind as Kind, ConfigWarning};
use crate::host::checks::HostChecks;
use crate::read::from_toml::SCHEMA;
use crate::read::service_fields::Parent;
use crate::read::service_rules::{self, Identities, Lines};
use crate::read::{health_check, on_members, service};
use crate::syntax::document;
use crate::syntax::format::{DocumentFormat, TopLevel};
use crate::syntax::toml_reader::{At, Section, Source};
use crate::syntax::values;
use crate::{BackendSpec, Environment, ServiceSpec};

/// A valid definition.
#[derive(Clone, Debug, PartialEq)]
pub struct Validated<T> {
    /// The definition's content.
    pub value: T,
    /// Settings that are valid but risky, ordered by line.
    pub warnings: Vec<ConfigWarning>,
}

/// Validates service definitions as `phalanx check` does. The default makes no checks against a host. Script
/// checks are always refused.
///
/// Errors and warnings have an empty file name. Their line is 0 if they concern an argument instead of the text.
#[derive(Default)]
pub struct Validator<'a> {
    /// The address of the member that validates.
    pub member: Option<IpAddr>,
    /// The addresses of the other members, which must not become VIPs.
    pub others: Vec<IpAddr>,
    /// The member's site, if each site forwards on its own.
    pub local_site: Option<String>,
    /// The member's host, for the checks against its addresses and routes.
    pub environment: Option<&'a dyn Environment>,
}

impl Validator<'_> {
    /// Reads a document with any number of services. The other sections of a configuration file are ignored with one
    /// warning. JSON may also be a bare array of services.
    pub fn services(
        &self,
        text: &str,
        format: DocumentFormat,
    ) -> Result<Validated<Vec<ServiceSpec>>, Vec<ConfigError>> {
        self.services_of_site(text, format, None)
    }

    /// Like [`Self::services`]. With a `site`, `site_addresses` stands only for that site's service.
    pub fn services_of_site(
        &self,
        text: &str,
        format: DocumentFormat,
        site: Option<&str>,
    ) -> Result<Validated<Vec<ServiceSpec>>, Vec<ConfigError>> {
        validate(text, (format, TopLevel::ArrayOf("service")), |source, table| {
            let mut root = Section::root(source, "", table);
            ignore_other_sections(&mut root);
            let services = service::services_of_site(&mut root, &self.host(), site);
            root.finish();
            services
        })
    }

    /// Reads one service, whose fields are at the top level. The text may omit `name`, but must not contradict it.
    pub fn service(
        &self,
        name: &str,
        text: &str,
        format: DocumentFormat,
    ) -> Result<Validated<ServiceSpec>, Vec<ConfigError>> {
        validate(text, (format, TopLevel::Object), |source, table| {
            let mut section = Section::root(source, "service", table);
            let name = identifier(&mut section, "name", &DeValue::String(name.into()), values::name)
                .map(|at| at.value);
            let (host, mut lines) = (self.host(), Lines::default());
            section.conflict("site_addresses", "stands for several services: use `phalanx apply`");
            let service = service::service(&mut section, name.unwrap_or_default(), None, &host, &mut lines);
            section.finish();
            service
        })
    }

    /// Reads one backend of `service`, whose fields are at the top level. `key` is its address, with or without a port.
    /// The text may be empty, and may omit what `key` gives but must not contradict it. The service's present backends
    /// are ignored.
    pub fn backend(
        &self,
        service: &ServiceSpec,
        key: &str,
        text: &str,
        format: DocumentFormat,
    ) -> Result<Validated<BackendSpec>, Vec<ConfigError>> {
        // Only TOML has an empty document.
        let (text, format) = if text.trim().is_empty() { ("", DocumentFormat::Toml) } else { (text, format) };
        validate(text, (format, TopLevel::Object), |source, table| {
            let mut section = Section::root(source, "service.backend", table);
            if service.on_members.is_some() {
                section.fail(0, "address", Kind::Conflict, on_members::TAKES_NO_BACKENDS);
            }
            let socket = values::parse_socket(key);
            let address = socket.map_or_else(|| key.to_owned(), |socket| socket.ip().to_string());
            let read_address = |value: &DeValue<'_>| service::backend_address(value, Some(service.method));
            let address = identifier(&mut section, "address", &DeValue::String(address.into()), read_address);
            let port = socket.map(|socket| socket.port().to_string());
            let port = match port.as_deref().and_then(|port| DeValue::parse(port).ok()) {
                Some(port) => identifier(&mut section, "port", port.get_ref(), values::port),
                None => section.take("port", values::port),
            };
            let mut backend =
                service::backend(&mut section, address.as_ref(), port, &parent(service), &self.host());
            if let Some(check) = &mut backend.health {
                if service.has_one_writer() {
                    check.apply_writer_defaults();
                }
                health_check::check_default_timeout(&mut section, check);
            }
            section.finish();
            backend
        })
    }

    /// Applies the rules that span services, or a service and its backends, to all services that would be in force. The
    /// line numbers are 0.
    pub fn together(&self, services: &[ServiceSpec]) -> Result<Vec<ConfigWarning>, Vec<ConfigError>> {
        let validated = validate("", (DocumentFormat::Toml, TopLevel::Object), |source, table| {
            let [root, section, backend_section] =
                ["", "service", "service.backend"].map(|name| Section::root(source, name, table));
            let mut identities = Identities::default();
            let mut lines = Lines { services: vec![0; services.len()], backends: Vec::new() };
            for service in services {
                identities.insert(&section, service, 0);
                service_rules::check_weights(&section, 0, &service.name, &service.backends);
                for backend in service.listed_backends() {
                    let address = At { value: backend.address, line: 0 };
                    service_rules::check_backend(&backend_section, &address, &parent(service));
                    lines.backends.push(address);
                }
            }
            // Without line numbers, the warnings about one address would be identical.
            lines.backends.sort_by_key(|at| at.value);
            lines.backends.dedup_by_key(|at| at.value);
            service_rules::check_across(&root, services, &self.host(), &lines);
        });
        validated.map(|validated| validated.warnings)
    }

    fn host(&self) -> HostChecks<'_> {
        let mut host =
            HostChecks::on(self.member, self.others.clone(), self.environment.and_then(Environment::network));
        host.local_site.clone_from(&self.local_site);
        host
    }
}

fn validate<T>(
    text: &str,
    syntax: (DocumentFormat, TopLevel),
    read_fields: impl FnOnce(&Source<'_>, &DeTable<'_>) -> T,
) -> Result<Validated<T>, Vec<ConfigError>> {
    let (value, findings) = document::read(Path::new(""), text, syntax, &SCHEMA, read_fields);
    if findings.errors.is_empty() {
        Ok(Validated { value, warnings: findings.warnings })
    } else {
        Err(document::first_errors(findings.errors))
    }
}

fn parent(service: &ServiceSpec) -> Parent<'_> {
    let ServiceSpec { ref name, address, protocol, method, .. } = *service;
    let previous = service.previous.map(|previous| previous.address);
    Parent {
        name,
        address,
        ports: service.ports(),
        protocol,
        method: Some(method),
        gateways: service.gateways().collect(),
        sites: &service.sites,
        previous,
    }
}

/// Accepts the sections that a configuration file has besides its services, with one warning.
fn ignore_other_sections(root: &mut Section<'_, '_>) {
    let others = SCHEMA.iter().filter(|key| !key.contains('.') && *key != "service");
    let mut present: Vec<(usize, &str)> =
        others.filter_map(|key| Some((root.skip(key)?, key.as_str()))).collect();
    present.sort_unstable();
    if let Some((line, _)) = present.first() {
        let names: Vec<String> = present.iter().map(|(_, key)| format!("[{key}]")).collect();
        root.warn(*line, "", format!("only services are applied; ignored {}", names.join(", ")));
    }
}

/// Reads the name, address or port that a request gives outside its text, and checks that the field `key` agrees with it.
fn identifier<T: PartialEq + std::fmt::Display>(
    section: &mut Section<'_, '_>,
    key: &'static str,
    given: &DeValue<'_>,
    read: impl Fn(&DeValue<'_>) -> values::Read<T>,
) -> Option<At<T>> {
    let written = section.take(key, &read);
    let value = read(given).map_err(|(kind, message)| section.fail(0, key, kind, message)).ok()?;
    if let Some(At { value: written, line }) = written.as_ref().filter(|at| at.value != value) {
        let message =
            format!("the request is for {value}, but the definition has {written}: correct one of them");
        section.fail(*line, key, Kind::Conflict, message);
    }
    Some(At { value, line: written.map_or(0, |at| at.line) })
}
