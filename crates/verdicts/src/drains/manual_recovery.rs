//! Decides which failed backends stay drained (`on_recovery = "manual"`).

use std::collections::{BTreeSet, HashMap};
use std::time::Instant;

use phalanx_config::{OnRecovery, ServiceSpec};
use phalanx_control::overrides::{Cause, OverrideRequest, OverrideValue, Overrides, Subject};
use phalanx_forwarder::BackendKey;

use crate::{BackendCheck, Health, HealthTable, ServiceBackend};

/// The backends that this member would drain, until the members agree.
#[derive(Default)]
pub(crate) struct ManualRecovery {
    /// They have failed while in use. A standby that never passed its check is not among them, so that it can still be
    /// promoted.
    failed: BTreeSet<ServiceBackend>,
    /// For those of them that a sibling has outlived, the number of their failed checks at that time.
    outlived_at: HashMap<ServiceBackend, u64>,
}

/// What the checks of one backend have shown.
pub(crate) struct CheckHistory {
    /// The backend.
    pub(crate) backend: ServiceBackend,
    /// The number of its failed checks.
    pub(crate) failures: u64,
    /// The end of the first failed check since one passed.
    pub(crate) failing_since: Option<Instant>,
    /// When a check last passed.
    pub(crate) last_success_at: Option<Instant>,
}

impl From<&BackendCheck> for CheckHistory {
    fn from(check: &BackendCheck) -> Self {
        Self {
            backend: (check.service, BackendKey::of(&check.backend)),
            failures: check.bad,
            failing_since: check.failing_since,
            last_success_at: check.last_success_at,
        }
    }
}

impl ManualRecovery {
    /// The backends on which the members must agree.
    pub(crate) const fn failed(&self) -> &BTreeSet<ServiceBackend> {
        &self.failed
    }

    /// Counts a backend as having been in use, because a spare has taken its place. [`Self::update`] must follow.
    pub(crate) fn handle_replaced(&mut self, backend: ServiceBackend) {
        self.failed.insert(backend);
    }

    /// Takes this member's own results, which follow `before`.
    pub(crate) fn update(
        &mut self,
        now: Instant,
        services: &[ServiceSpec],
        before: &HealthTable,
        health: &HealthTable,
        overrides: &Overrides,
    ) {
        let earlier = std::mem::take(&mut self.failed);
        for service in services.iter().filter(|service| service.has_manual_recovery()) {
            for backend in &service.backends {
                let key = service.key();
                let id = service.backend_id(backend);
                let is_manual =
                    service.health_of(backend).is_some_and(|check| check.on_recovery == OnRecovery::Manual);
                let was_in_use = earlier.contains(&(key, backend.key()))
                    || before.get(key, id).is_some_and(Health::is_usable);
                // Once any member has set the drain, a later `undrain` must be the last word.
                let set = overrides.get(now, &Subject::Backend(key, backend.key()));
                let stays_drained =
                    set.is_some_and(|set| set.value == OverrideValue::Drain && set.ends.is_none());
                if is_manual && was_in_use && health.is_unhealthy(key, id) && !stays_drained {
                    self.failed.insert((key, backend.key()));
                }
            }
        }
    }

    /// Returns the drains of the failed backends on which the members agree.
    ///
    /// While a member is missing, this one may be the one that is cut off, and its drains would spread when it returns. It
    /// then drains only a backend that still fails after another one of its service has passed a check.
    pub(crate) fn poll_drains(
        &mut self,
        is_agreed: impl Fn(&ServiceBackend) -> bool,
        is_member_missing: bool,
        checks: impl FnOnce() -> Vec<CheckHistory>,
    ) -> Vec<OverrideRequest> {
        self.outlived_at.retain(|backend, _| self.failed.contains(backend));
        let checks = if is_member_missing && !self.failed.is_empty() { checks() } else { Vec::new() };
        let mut is_outlived = |backend: &ServiceBackend| {
            let own = checks.iter().find(|check| check.backend == *backend)?;
            let since = own.failing_since?;
            checks
                .iter()
                .find(|sibling| sibling.backend.0 == backend.0 && sibling.last_success_at > Some(since))?;
            // The first of two further checks may have begun too early.
            Some(own.failures >= *self.outlived_at.entry(*backend).or_insert(own.failures) + 2)
        };
        let agreed = self.failed.extract_if(.., |backend| {
            is_agreed(backend) && (!is_member_missing || is_outlived(backend) == Some(true))
        });
        let drain = |(service, backend)| OverrideRequest {
            subject: Subject::Backend(service, backend),
            value: OverrideValue::Drain,
            author: Cause::Failure.author().to_owned(),
            lasts: None,
            deadline: None,
        };
        agreed.map(drain).collect()
    }
}
