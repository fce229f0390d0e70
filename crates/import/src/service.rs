//! The definition of an IPVS service, with the lines that its parts come from. A part that is invalid gets a note there.

use std::net::IpAddr;

use phalanx_config::{
    BackendDefinition, CheckProtocol, DatabaseRole, ForwardingMethod, HealthDefinition, Protocol,
    ServiceDefinition,
};

use crate::ipvs::IpvsPorts;
use crate::notes::{At, Location, Notes};
use crate::{definition, render, role};

#[derive(Clone)]
pub(crate) struct Service {
    pub(crate) location: Location,
    pub(crate) ports: IpvsPorts,
    /// The definition without the backends.
    pub(crate) settings: ServiceDefinition,
    pub(crate) affinity_prefix_line: Option<Location>,
    pub(crate) idle_timeout_line: Option<Location>,
    pub(crate) gateway_line: Option<Location>,
    /// True if the input does not show which floating address the backends route through.
    pub(crate) is_gateway_guessed: bool,
    pub(crate) backends: Vec<Backend>,
    /// True if the servers are not equal: one takes over from another.
    pub(crate) has_order: bool,
    /// The fewest real servers without which a later server would take the clients of a missing one.
    pub(crate) required_servers: usize,
}

#[derive(Clone)]
pub(crate) struct Backend {
    pub(crate) location: Location,
    pub(crate) address: IpAddr,
    /// `Some` exactly with NAT.
    pub(crate) port: Option<u16>,
    pub(crate) weight: u32,
    pub(crate) is_spare: bool,
    pub(crate) is_sorry_server: bool,
    pub(crate) check: Option<At<HealthDefinition>>,
}

impl Service {
    pub(crate) fn name(&self) -> String {
        self.settings.name.clone().unwrap_or_default()
    }

    pub(crate) fn protocol(&self) -> Protocol {
        self.settings.protocol.unwrap_or_default()
    }

    pub(crate) fn is_nat(&self) -> bool {
        self.settings.method == ForwardingMethod::Nat
    }

    /// Fails if the service lacks too many of its backends.
    pub(crate) fn require_servers(&self) -> Result<(), &'static str> {
        match self.backends.iter().filter(|backend| !backend.is_sorry_server).count() {
            count if count >= self.required_servers => Ok(()),
            0 => Err("none of its real servers is left"),
            _ => Err("another server would take the place of one that is left out"),
        }
    }

    /// Returns the role that the checks select.
    pub(crate) fn role(&self) -> Option<DatabaseRole> {
        let checks = self.backends.iter().filter_map(|backend| {
            Some((&backend.check.as_ref()?.value, backend.port.or(self.ports.single())))
        });
        role::of_checks(checks)
    }

    /// Returns the service's sections.
    pub(crate) fn text(&self) -> String {
        let backends = self.backends.iter().map(|backend| BackendDefinition {
            address: Some(backend.address),
            port: backend.port,
            weight: Some(backend.weight),
            spare: backend.is_spare.then_some(true),
            health: backend.check.as_ref().map(|at| at.value.clone()),
            ..Default::default()
        });
        let mut whole = self.settings.clone();
        role::set(&mut whole, self.role());
        definition::set_backends(&mut whole, backends.collect());
        render::service(&self.location, &whole)
    }

    /// Notes the checks that `phalanx apply` refuses.
    pub(crate) fn note_scripts(&self, notes: &mut Notes) {
        for check in self.backends.iter().filter_map(|backend| backend.check.as_ref()) {
            if check.value.kind == CheckProtocol::Script {
                let what =
                    "`phalanx apply` refuses script checks, so put this service into the configuration file";
                notes.review(&check.location, what);
            }
        }
    }
}
