//! The services in the members' configuration, and the changes that reloads make to them.

use std::net::SocketAddr;

use anyhow::{Result, ensure};

use super::topology::{SERVICE_PORT, added_vip, service_address};

/// The initial name of the service that carries the traffic.
pub const NAME: &str = "web";
/// The port of the service that is added on the VIP in use.
const ADDED_PORT: u16 = 8080;
/// The backends' port for the service that carries the traffic, with method `nat`.
const NAT_PORT: u16 = 8080;

/// A change of the services. The lab rolls it out by reloading one member after another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServiceUpdate {
    /// Adds a service on a new VIP.
    AddVip,
    /// Adds a service on a new port of the VIP in use.
    AddPort,
    /// Removes the services that an earlier change added to the configuration.
    RemoveServices,
    /// Renames the service that carries the traffic.
    Rename,
    /// Adds a health check with `on_failure = "keep"`, or sets that on the existing check.
    AddCheck,
    /// Adds a health check with `on_failure = "reset"`, or sets that on the existing check.
    AddResetCheck,
    /// Changes the path and the interval of the health check.
    ChangeCheck,
    /// Removes the health check from the members' configuration.
    RemoveCheck,
    /// Gives each drawn service its next way to balance.
    ChangeBalance,
}

impl ServiceUpdate {
    /// The changes that need no drawn services.
    pub const ALL: [Self; 8] = [
        Self::AddVip,
        Self::AddPort,
        Self::RemoveServices,
        Self::Rename,
        Self::AddCheck,
        Self::AddResetCheck,
        Self::ChangeCheck,
        Self::RemoveCheck,
    ];

    /// The change's name in reports. With hyphens for spaces, it is also the name of its flag and scenario event.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::AddVip => "add vip",
            Self::AddPort => "add port",
            Self::RemoveServices => "remove services",
            Self::Rename => "rename service",
            Self::AddCheck => "add check",
            Self::AddResetCheck => "add reset check",
            Self::ChangeCheck => "change check",
            Self::RemoveCheck => "remove check",
            Self::ChangeBalance => "change balance",
        }
    }
}

/// The value of `service.health.on_failure`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnFailure {
    /// An unhealthy backend keeps its connections.
    Keep,
    /// The connections of an unhealthy backend are reset.
    Reset,
}

/// The configured services. All of them have the same backends and the same health check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LabServices {
    has_added_vip: bool,
    has_added_port: bool,
    renames: u32,
    check: Option<OnFailure>,
    check_changes: u32,
    balance_changes: u32,
}

impl LabServices {
    /// Returns the initial configuration: one service, with or without a health check.
    pub fn new(has_check: bool) -> Self {
        Self { check: has_check.then_some(OnFailure::Keep), ..Self::default() }
    }

    /// Returns the configuration after a change, or an error if the change would have no effect.
    pub fn after(mut self, change: ServiceUpdate) -> Result<Self> {
        let before = self;
        match change {
            ServiceUpdate::AddVip => self.has_added_vip = true,
            ServiceUpdate::AddPort => self.has_added_port = true,
            ServiceUpdate::RemoveServices => {
                ensure!(self.has_added_vip || self.has_added_port, "no service has been added");
                (self.has_added_vip, self.has_added_port) = (false, false);
            }
            ServiceUpdate::Rename => self.renames += 1,
            ServiceUpdate::ChangeBalance => self.balance_changes += 1,
            ServiceUpdate::AddCheck => self.check = Some(OnFailure::Keep),
            ServiceUpdate::AddResetCheck => self.check = Some(OnFailure::Reset),
            ServiceUpdate::ChangeCheck => {
                ensure!(self.check.is_some(), "the service has no health check");
                self.check_changes += 1;
            }
            ServiceUpdate::RemoveCheck => {
                ensure!(self.check.is_some(), "the service has no health check");
                self.check = None;
            }
        }
        ensure!(self != before, "it is already configured");
        Ok(self)
    }

    /// The name of the service that carries the traffic.
    pub fn name(&self) -> String {
        if self.renames == 0 { NAME.to_owned() } else { format!("{NAME}-{}", self.renames + 1) }
    }

    /// The health check's `on_failure`, or `None` if there is no check.
    pub const fn check(&self) -> Option<OnFailure> {
        self.check
    }

    /// How often the drawn services' way to balance has changed.
    pub(crate) const fn balance_changes(&self) -> u32 {
        self.balance_changes
    }

    /// Returns the names and addresses of the added services. `target` is the service that carries the traffic.
    pub fn added(&self, target: SocketAddr) -> Vec<(&'static str, SocketAddr)> {
        let [on_vip, on_port] = addable(target);
        let vip = self.has_added_vip.then_some(("added-vip", on_vip));
        vip.into_iter().chain(self.has_added_port.then_some(("added-port", on_port))).collect()
    }

    /// Renders the `[service.health]` section. The lab's servers answer health checks on each service's port.
    pub fn check_lines(&self) -> String {
        let on_failure = match self.check {
            None => return String::new(),
            Some(OnFailure::Keep) => "",
            Some(OnFailure::Reset) => "on_failure = \"reset\"\n",
        };
        let (path, interval) = [("/", "1s"), ("/ready", "800ms")][self.check_changes as usize % 2];
        format!(
            "\n[service.health]\nkind = \"http\"\npath = \"{path}\"\ninterval = \"{interval}\"\ntimeout = \"3s\"\n\
             {on_failure}"
        )
    }
}

/// Returns the addresses of the services that can be added next to `target`: on a new VIP, and on a new port.
pub(crate) const fn addable(target: SocketAddr) -> [SocketAddr; 2] {
    [SocketAddr::new(added_vip(target.is_ipv6()), SERVICE_PORT), SocketAddr::new(target.ip(), ADDED_PORT)]
}

/// Returns the backends' port for a service with method `nat`. No two NAT services may share a backend's port.
pub(crate) fn nat_port(service: SocketAddr) -> u16 {
    let target = SocketAddr::new(service_address(service.is_ipv6()), SERVICE_PORT);
    let added = addable(target).iter().position(|address| *address == service);
    NAT_PORT + added.map_or(0, |index| index as u16 + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_change_alters_the_configuration() {
        let target = "192.0.2.1:80".parse().unwrap();
        let rendered =
            |services: LabServices| (services.name(), services.added(target), services.check_lines());
        let mut services = LabServices::new(false);
        for change in ServiceUpdate::ALL {
            let next = services.after(change).unwrap();
            assert_ne!(rendered(next), rendered(services), "{change:?}");
            services = next;
        }
        assert_eq!(rendered(services), ("web-2".to_owned(), Vec::new(), String::new()));
    }

    #[test]
    fn change_without_effect_is_rejected() {
        for (services, change, reason) in [
            (LabServices::new(false), ServiceUpdate::RemoveServices, "no service"),
            (LabServices::new(false), ServiceUpdate::ChangeCheck, "no health check"),
            (LabServices::new(false), ServiceUpdate::RemoveCheck, "no health check"),
            (LabServices::new(true), ServiceUpdate::AddCheck, "already"),
            (LabServices::new(true).after(ServiceUpdate::AddVip).unwrap(), ServiceUpdate::AddVip, "already"),
        ] {
            let error = services.after(change).unwrap_err().to_string();
            assert!(error.contains(reason), "{change:?}: {error}");
        }
    }
}
