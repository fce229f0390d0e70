//! A service as it appears in the output.

use std::net::IpAddr;
use std::time::Duration;

use phalanx_config::Protocol;

use crate::Previous;
use crate::ipvs::{Check, Method, Ports, Probe};
use crate::notes::{At, Location, Notes};

#[derive(Clone)]
pub(crate) struct Service {
    pub(crate) location: Location,
    pub(crate) address: IpAddr,
    pub(crate) ports: Ports,
    pub(crate) protocol: Protocol,
    pub(crate) method: Method,
    /// Where the VIP is answered, if it is in no subnet of this host.
    pub(crate) interface: Option<String>,
    pub(crate) is_stateless: bool,
    pub(crate) has_affinity: bool,
    pub(crate) affinity_prefix: Option<At<u8>>,
    pub(crate) affinity_timeout: Option<Duration>,
    pub(crate) has_least_connections: bool,
    pub(crate) idle_timeout: Option<At<Duration>>,
    pub(crate) gateway: Option<At<IpAddr>>,
    /// True if the input does not show which floating address the backends route through.
    pub(crate) is_gateway_guessed: bool,
    pub(crate) previous: Option<Previous>,
    pub(crate) backends: Vec<Backend>,
}

#[derive(Clone)]
pub(crate) struct Backend {
    pub(crate) location: Location,
    pub(crate) address: IpAddr,
    /// `Some` exactly with NAT.
    pub(crate) port: Option<u16>,
    pub(crate) weight: u32,
    pub(crate) is_spare: bool,
    /// The check's `address` is `None` or the VIP, and its `port` is `None` where the default applies.
    pub(crate) check: Option<At<Check>>,
}

impl Service {
    /// Returns a name that is unique, because it consists of the protocol, the VIP and the ports.
    pub(crate) fn name(&self) -> String {
        format!("{}-{}-{}", self.protocol.as_str(), self.address, self.ports).replace(':', "_")
    }

    /// Notes the checks that `phalanx apply` refuses.
    pub(crate) fn note_scripts(&self, notes: &mut Notes) {
        for check in self.backends.iter().filter_map(|backend| backend.check.as_ref()) {
            if matches!(check.value.probe, Probe::Script(_)) {
                let what =
                    "`phalanx apply` refuses script checks, so put this service into the configuration file";
                notes.review(&check.location, what);
            }
        }
    }
}
