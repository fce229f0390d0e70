//! Has the configuration reader judge the output, and removes the parts that it rejects.

use std::path::Path;

use phalanx_config::init::check_draft;
use phalanx_config::{ConfigError, Environment};

use crate::files::MAX_BYTES;
use crate::notes::{Location, Notes, Refusal};
use crate::render;
use crate::service::{Backend, Service};

pub(crate) struct Validator<'a> {
    /// The sections in front of the services.
    header: String,
    host: &'a dyn Environment,
}

impl<'a> Validator<'a> {
    pub(crate) const fn new(header: String, host: &'a dyn Environment) -> Self {
        Self { header, host }
    }

    /// Returns the whole configuration with these services, or its first error.
    pub(crate) fn document(&self, services: &str) -> Result<String, String> {
        let text = format!("{}{services}", self.header);
        if text.len() > MAX_BYTES {
            return Err(format!("the configuration would be larger than {} MB", MAX_BYTES / 1_000_000));
        }
        match self.errors(&text).first() {
            Some(error) => Err(format!("{}: {}", error.field, error.message)),
            None => Ok(text),
        }
    }

    /// Returns the first error in `[member]`.
    pub(crate) fn seeds_problem(&self) -> Option<String> {
        let mut errors = self.errors(&self.header).into_iter();
        errors.find(|error| error.field.starts_with("member.")).map(|error| error.message)
    }

    /// Returns the services without the parts that are invalid.
    pub(crate) fn accepted(
        &self,
        services: Vec<Service>,
        notes: &mut Notes,
    ) -> Result<Vec<Service>, Refusal> {
        let mut accepted = Vec::new();
        for mut service in services {
            if self.check(&service).is_ok() {
                accepted.push(service);
                continue;
            }
            let (location, what) = (service.location.clone(), format!("service {}", service.name()));
            let previous = service.previous.take();
            match self.repair(service, notes) {
                Ok(repaired) => {
                    // Without its takeover, a service would break connections that the operator expects to survive.
                    let repaired = Service { previous, ..repaired };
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
        let bare = Service { affinity_prefix: None, idle_timeout: None, gateway: None, ..service.clone() };
        self.check(&bare)?;
        let mut fits = |trial: Service, location: &Location, what: &str| {
            self.check(&trial).inspect_err(|why| notes.left_out(location, what, why)).is_ok()
        };
        service.affinity_prefix = service.affinity_prefix.filter(|at| {
            let trial = Service { affinity_prefix: Some(at.clone()), ..bare.clone() };
            fits(trial, &at.location, "the persistence granularity")
        });
        service.idle_timeout = service.idle_timeout.filter(|at| {
            fits(Service { idle_timeout: Some(at.clone()), ..bare.clone() }, &at.location, "the timeout")
        });
        service.gateway = service.gateway.filter(|at| {
            fits(Service { gateway: Some(at.clone()), ..bare.clone() }, &at.location, "the gateway")
        });
        let with = |backend: Backend| Service { backends: vec![backend], ..bare.clone() };
        let mut fits = |trial: Service, location: &Location, what: &str| {
            self.check(&trial).inspect_err(|why| notes.lost(location, what, why)).is_ok()
        };
        for mut backend in backends {
            let (check, what) = (backend.check.take(), format!("backend {}", backend.address));
            if fits(with(backend.clone()), &backend.location, &what) {
                let check = check.filter(|at| {
                    let trial = with(Backend { check: Some(at.clone()), ..backend.clone() });
                    fits(trial, &at.location, "the health check")
                });
                service.backends.push(Backend { check, ..backend });
            }
        }
        if service.backends.is_empty() {
            return Err("none of its backends is left".to_owned());
        }
        self.check(&service)?;
        Ok(service)
    }

    fn check(&self, service: &Service) -> Result<(), String> {
        self.document(&render::service(service)).map(drop)
    }

    fn errors(&self, text: &str) -> Vec<ConfigError> {
        check_draft(Path::new("phalanx.toml"), text, self.host).err().unwrap_or_default()
    }
}
