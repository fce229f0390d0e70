//! Has the configuration reader judge the output, and removes the parts that it rejects.

use std::cell::Cell;
use std::path::Path;

use phalanx_config::init::check_draft;
use phalanx_config::{CheckProtocol, ConfigError, Environment, HealthDefinition, ServiceDefinition};

use crate::files::MAX_BYTES;
use crate::limits::MAX_VALIDATED_BYTES;
use crate::notes::{ImportError, Location, Notes};
use crate::service::{Backend, Service};

pub(crate) struct Validator<'a> {
    /// The sections in front of the services.
    header: String,
    host: &'a dyn Environment,
    /// The bytes of configuration that have been validated.
    spent: Cell<usize>,
}

impl<'a> Validator<'a> {
    pub(crate) const fn new(header: String, host: &'a dyn Environment) -> Self {
        Self { header, host, spent: Cell::new(0) }
    }

    /// Returns the whole configuration with these services, or its first error.
    pub(crate) fn document(&self, services: &str) -> Result<String, String> {
        let text = format!("{}{services}", self.header);
        self.spent.set(self.spent.get() + text.len());
        if text.len() > MAX_BYTES {
            return Err(format!("the configuration would be larger than {} MB", MAX_BYTES / 1_000_000));
        }
        match self.errors(&text).first() {
            Some(error) if error.field.is_empty() => Err(error.message.clone()),
            Some(error) => Err(format!("{}: {}", error.field, error.message)),
            None => Ok(text),
        }
    }

    /// Returns the first error in `[member]`.
    pub(crate) fn seeds_problem(&self) -> Option<String> {
        let mut errors = self.errors(&self.header).into_iter();
        errors.find(|error| error.field.starts_with("member.")).map(|error| error.message)
    }

    /// Returns the first error in the source prefix of these services.
    pub(crate) fn source_problem(&self, services: &str) -> Option<String> {
        let mut errors = self.errors(&format!("{}{services}", self.header)).into_iter();
        errors.find(|error| error.field == "service.source").map(|error| error.message)
    }

    /// Returns the services without the parts that are invalid.
    pub(crate) fn accepted(
        &self,
        services: Vec<Service>,
        notes: &mut Notes,
    ) -> Result<Vec<Service>, ImportError> {
        let mut accepted = Vec::new();
        for mut service in services {
            self.check_budget(&service.location)?;
            if self.check(&service).is_ok() {
                accepted.push(service);
                continue;
            }
            let (location, what) = (service.location.clone(), format!("service {}", service.name()));
            let previous = service.settings.previous.take();
            let previous_method = service.settings.previous_method.take();
            let repaired = self.repair(service, notes);
            self.check_budget(&location)?;
            match repaired {
                Ok(mut repaired) => {
                    // Without its takeover, a service would break connections that the operator expects to survive.
                    repaired.settings.previous = previous;
                    repaired.settings.previous_method = previous_method;
                    self.check(&repaired)
                        .map_err(|why| location.refuse(format!("--previous does not fit: {why}")))?;
                    accepted.push(repaired);
                }
                Err(why) => notes.lost(&location, what, why),
            }
        }
        Ok(accepted)
    }

    /// Tries each optional part of a service by itself, and keeps those that are valid.
    fn repair(&self, mut service: Service, notes: &mut Notes) -> Result<Service, String> {
        let backends = std::mem::take(&mut service.backends);
        let mut bare = service.clone();
        bare.settings =
            ServiceDefinition { affinity_prefix: None, idle_timeout: None, gateway: None, ..bare.settings };
        self.check(&bare)?;
        type Transfer = fn(&ServiceDefinition, &mut ServiceDefinition);
        if service.settings.affinity_prefix == Some(0) {
            return Err(
                "its persistence keeps all clients on one server, which the input does not name".to_owned()
            );
        }
        let parts: [(&Option<Location>, &str, Transfer); 3] = [
            (&bare.affinity_prefix_line, "the persistence granularity", |from, to| {
                to.affinity_prefix = from.affinity_prefix
            }),
            (&bare.idle_timeout_line, "the timeout", |from, to| {
                to.idle_timeout.clone_from(&from.idle_timeout)
            }),
            (&bare.gateway_line, "the gateway", |from, to| to.gateway = from.gateway),
        ];
        for (line, what, transfer) in parts {
            let Some(line) = line else { continue };
            let mut trial = bare.clone();
            transfer(&service.settings, &mut trial.settings);
            if let Err(why) = self.check(&trial) {
                notes.left_out(line, what, why);
                transfer(&bare.settings, &mut service.settings);
            }
        }
        service.backends = self.valid_backends(&bare, backends, notes)?;
        service.require_servers()?;
        if service.backends.is_empty() {
            return Err("none of its backends is left".to_owned());
        }
        self.check(&service)?;
        Ok(service)
    }

    /// Returns the backends and their checks that are valid in `bare`. It finds the others by bisection.
    fn valid_backends(
        &self,
        bare: &Service,
        backends: Vec<Backend>,
        notes: &mut Notes,
    ) -> Result<Vec<Backend>, String> {
        let mut trial = Service { backends, ..bare.clone() };
        if self.is_exhausted() {
            return Ok(Vec::new());
        }
        let Err(why) = self.check(&trial) else { return Ok(trial.backends) };
        if trial.backends.len() > 1 {
            let second = trial.backends.split_off(trial.backends.len() / 2);
            let mut valid = self.valid_backends(bare, trial.backends, notes)?;
            valid.extend(self.valid_backends(bare, second, notes)?);
            return Ok(valid);
        }
        let check = trial.backends.first_mut().and_then(|backend| backend.check.take());
        let without_check = if check.is_some() { self.check(&trial) } else { Err(why.clone()) };
        if let Err(why) = without_check {
            for backend in trial.backends.drain(..) {
                notes.lost_server(&backend.location, format!("backend {}", backend.address), &why);
            }
        } else if let Some(check) = check {
            if bare.has_order || !only_shows_life(&check.value, bare) {
                return Err(format!(
                    "its check at {} may choose the server, and is invalid: {why}",
                    check.location
                ));
            }
            notes.lost(&check.location, "the health check", why);
        }
        Ok(trial.backends)
    }

    fn is_exhausted(&self) -> bool {
        self.spent.get() > MAX_VALIDATED_BYTES
    }

    pub(crate) fn check_budget(&self, location: &Location) -> Result<(), ImportError> {
        if self.is_exhausted() {
            let message =
                "too many services or backends are invalid: correct those in the notes, or import in parts";
            return Err(location.refuse(message));
        }
        Ok(())
    }

    fn check(&self, service: &Service) -> Result<(), String> {
        self.document(&service.text()).map(drop)
    }

    fn errors(&self, text: &str) -> Vec<ConfigError> {
        check_draft(Path::new("phalanx.toml"), text, self.host).err().unwrap_or_default()
    }
}

/// Returns true if a check only tests whether the port of `service` is open.
fn only_shows_life(check: &HealthDefinition, service: &Service) -> bool {
    matches!(check.kind, CheckProtocol::Tcp | CheckProtocol::Udp | CheckProtocol::Dns)
        && check.expect_hex.is_none()
        && (check.port.is_none() || check.port == service.ports.single())
}
