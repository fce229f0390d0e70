//! Decides which VIPs this member advertises, through routing daemons or through ARP and NDP.

use std::collections::{BTreeMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use phalanx_config::{AllDown, ServiceSpec};
use phalanx_health::{HealthStatusHandle, HealthTable};
use phalanx_status::Readiness;

/// The evaluation interval, which equals the refresh interval of the status.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The number of consecutive not-ready evaluations that withdraw the VIPs. A short pause of the host must not move its
/// clients to another site.
const UNREADY_POLLS: u32 = 4;

/// The withdrawal reason of a VIP that a reload has removed.
pub(crate) const UNUSED_VIP: &str = "no service uses it any more";

/// Maps each VIP to the reason why it is withdrawn, or to `None` if it is advertised.
pub(crate) type VipStates = BTreeMap<IpAddr, Option<String>>;

/// The facts that decide which VIPs this member advertises.
pub struct VipInputs {
    readiness: Arc<Readiness>,
    checks: HealthStatusHandle,
    services: ArcSwap<Services>,
}

struct Services {
    services: Arc<Vec<ServiceSpec>>,
    fail_open: Arc<HealthTable>,
}

impl VipInputs {
    /// Creates the inputs of a member whose services have not failed open.
    pub fn new(
        readiness: Arc<Readiness>,
        checks: HealthStatusHandle,
        services: Arc<Vec<ServiceSpec>>,
    ) -> Self {
        Self {
            readiness,
            checks,
            services: ArcSwap::from_pointee(Services { services, fail_open: Arc::default() }),
        }
    }

    /// Replaces the services, and the record of which of them have no healthy backend.
    pub fn update(&self, services: Arc<Vec<ServiceSpec>>, fail_open: Arc<HealthTable>) {
        self.services.store(Arc::new(Services { services, fail_open }));
    }
}

/// Computes [`VipStates`], and caches the result until its inputs change.
#[derive(Default)]
pub(crate) struct VipEvaluator {
    /// The number of not-ready evaluations left before the VIPs are withdrawn.
    polls_left: u32,
    /// This field and the next two are the inputs of the cached result.
    ready: bool,
    services: Arc<Vec<ServiceSpec>>,
    fail_open: Arc<HealthTable>,
    /// Services with a backend that has passed a check. Until then backends count as healthy without any evidence.
    proven: HashSet<(IpAddr, u16, u8)>,
    /// Whether a service with `all_down = "withdraw"` still awaits its first passed check.
    awaits_first_check: bool,
    vip_states: VipStates,
}

impl VipEvaluator {
    /// Returns the current state of each VIP. Call it every [`POLL_INTERVAL`].
    pub(crate) fn evaluate(&mut self, inputs: &VipInputs) -> &VipStates {
        let is_ready = inputs.readiness.condition().obstacles.is_empty();
        self.polls_left = if is_ready { UNREADY_POLLS } else { self.polls_left.saturating_sub(1) };
        self.refresh(inputs, self.polls_left > 0)
    }

    fn refresh(&mut self, inputs: &VipInputs, ready: bool) -> &VipStates {
        let status = inputs.services.load();
        if self.awaits_first_check {
            let statuses = inputs.checks.statuses().into_iter();
            self.proven.extend(
                statuses
                    .filter(|check| check.good > 0)
                    .map(|check| (check.service.address, check.service.port, check.service.protocol)),
            );
        }
        let is_cached = ready == self.ready
            && Arc::ptr_eq(&self.services, &status.services)
            && Arc::ptr_eq(&self.fail_open, &status.fail_open);
        if !is_cached || self.awaits_first_check {
            self.ready = ready;
            self.services = Arc::clone(&status.services);
            self.fail_open = Arc::clone(&status.fail_open);
            self.vip_states = compute_states(&self.services, ready, &self.fail_open, &self.proven);
            self.awaits_first_check = self
                .services
                .iter()
                .any(|service| may_withdraw(service) && !self.proven.contains(&identity(service)));
        }
        &self.vip_states
    }
}

fn identity(service: &ServiceSpec) -> (IpAddr, u16, u8) {
    (service.address, service.port, service.protocol.number())
}

fn may_withdraw(service: &ServiceSpec) -> bool {
    service.all_down == AllDown::Withdraw && service.health.is_some()
}

/// A VIP is advertised while the member is ready and none of the VIP's services requires its withdrawal.
fn compute_states(
    services: &[ServiceSpec],
    ready: bool,
    fail_open: &HealthTable,
    proven: &HashSet<(IpAddr, u16, u8)>,
) -> VipStates {
    let mut vip_states = VipStates::new();
    for service in services {
        let name = &service.name;
        let reason = if !ready {
            Some("this member is not ready".to_owned())
        } else if may_withdraw(service) && fail_open.fails_open(service.key()) {
            Some(format!("no backend of service {name} passes its health checks"))
        } else if may_withdraw(service) && !proven.contains(&identity(service)) {
            Some(format!("no backend of service {name} has passed a health check yet"))
        } else {
            None
        };
        let known = vip_states.entry(service.address).or_default();
        *known = known.take().or(reason);
    }
    vip_states
}

#[cfg(test)]
mod tests {
    use super::*;
    use phalanx_config::fixtures::small;

    /// Returns one service on 192.0.2.1 for each `all_down` setting, named by its index.
    fn services(all_down: &[AllDown]) -> Vec<ServiceSpec> {
        let checked = phalanx_config::fixtures::checked();
        let service = |(index, all_down): (usize, &AllDown)| ServiceSpec {
            name: index.to_string(),
            port: 80 + index as u16,
            all_down: *all_down,
            ..checked.services[0].clone()
        };
        all_down.iter().enumerate().map(service).collect()
    }

    /// Returns why the VIP is withdrawn. Services in `down` have no healthy backend, and those in `proven` have had one.
    fn reason(services: &[ServiceSpec], down: &[&str], proven: &[&str]) -> Option<String> {
        let failing = services.iter().filter(|service| down.contains(&&*service.name));
        let failing = failing
            .map(|one| (one.key(), one.backend_id(&one.backends[0]), phalanx_health::Health::Unhealthy));
        let down = HealthTable::default().next(services, failing);
        let proven =
            services.iter().filter(|service| proven.contains(&&*service.name)).map(identity).collect();
        let vip_states = compute_states(services, true, &down, &proven);
        let [reason] = &vip_states.into_values().collect::<Vec<_>>()[..] else { panic!("one address") };
        reason.clone()
    }

    #[test]
    fn vip_is_withdrawn_when_a_withdrawing_service_is_down() {
        let both = services(&[AllDown::Use, AllDown::Withdraw]);
        assert_eq!(reason(&both, &[], &["1"]), None);
        assert_eq!(reason(&both, &["0"], &["1"]), None, "service 0 fails open");
        assert!(reason(&both, &["1"], &["1"]).is_some_and(|reason| reason.contains("service 1 passes")));
        assert!(reason(&both, &[], &["0"]).is_some_and(|reason| reason.contains("service 1 has passed")));
    }

    #[test]
    fn service_without_health_checks_is_advertised() {
        let mut services = services(&[AllDown::Withdraw]);
        services[0].health = None;
        assert_eq!(reason(&services, &[], &[]), None);
    }

    #[test]
    fn unready_member_advertises_nothing() {
        let config = small("");
        let of = |ready| compute_states(&config.services, ready, &HealthTable::default(), &HashSet::new());
        assert!(of(false).values().all(Option::is_some) && of(true).values().all(Option::is_none));
        assert_eq!(of(false).len(), 1);
    }
}
