//! Table tests of the rules, on one service with `on_recovery = "manual"`.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use phalanx_config::{BackendSpec, OnRecovery, ServiceSpec};
use phalanx_control::overrides::{Cause, OverrideRequest, OverrideSubject, OverrideValue, Overrides};
use phalanx_flow::MemberId;
use phalanx_forwarder::BackendKey;
use phalanx_testkit::members::member;

use crate::backends::{CheckResult, Checked, Health, HealthTable};

mod eviction;
mod manual_recovery;
mod member;
mod primaries;
mod provisional_drains;
mod resets;
mod silent_sites;
mod writers;

const LOCAL: MemberId = MemberId(1);
const SECOND: Duration = Duration::from_secs(1);

/// Returns a check that takes no time.
pub(crate) fn result_at(now: Instant, outcome: CheckResult) -> Checked {
    Checked {
        began: now,
        ended: now,
        wall_clock: SystemTime::UNIX_EPOCH,
        outcome,
        reason: String::new(),
        symptom: None,
    }
}

fn backend(index: usize) -> BackendKey {
    IpAddr::from([10, 0, 2, 21 + index as u8]).into()
}

/// A member's state, with one letter for each backend: healthy (`.`), unhealthy (`x`), drained by an operator (`d`), or
/// drained by its failure (`f`).
struct Cluster {
    now: Instant,
    services: Vec<ServiceSpec>,
    overrides: Overrides,
    health: HealthTable,
}

impl Cluster {
    fn new(backends: &str) -> Self {
        Self::with(backends, |_| {})
    }

    fn with(backends: &str, change: impl Fn(&mut ServiceSpec)) -> Self {
        let now = crate::test_epoch();
        let mut service = phalanx_testkit::config::checked().services.remove(0);
        let first = service.backends[0].clone();
        let spec = |(at, state)| BackendSpec {
            address: backend(at).address,
            drain: matches!(state, 'd' | 'f'),
            ..first.clone()
        };
        service.backends = backends.chars().enumerate().map(spec).collect();
        service.eject_for = Some(SECOND * 30);
        service.health.as_mut().unwrap().on_recovery = OnRecovery::Manual;
        change(&mut service);
        let mut overrides = Overrides::default();
        overrides.set_services([(service.key(), service.name.clone())]);
        let mut results = Vec::new();
        for (spec, state) in service.backends.iter().zip(backends.chars()) {
            let result = if state == 'x' { Health::Unhealthy } else { Health::Healthy };
            results.push((service.key(), service.backend_id(spec), result));
            let author = match state {
                'd' => "alice",
                'f' => Cause::Failure.author(),
                _ => continue,
            };
            let drain = OverrideRequest {
                subject: OverrideSubject::Backend(service.key(), spec.key()),
                value: OverrideValue::Drain,
                author: author.to_owned(),
                lasts: None,
                deadline: None,
            };
            overrides.set(now, 1, LOCAL, drain);
        }
        let services = vec![service];
        Self { now, health: HealthTable::default().next(&services, results), services, overrides }
    }

    fn service(&self) -> &ServiceSpec {
        &self.services[0]
    }

    const fn overrides(&self) -> &Overrides {
        &self.overrides
    }
}
