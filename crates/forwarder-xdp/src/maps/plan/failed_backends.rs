//! The entries of `FAILED`: the backends whose flows are evicted, and those that take no new connections.

use std::collections::HashMap;

use phalanx_flow::BackendIndex;
use phalanx_flow::decide::Admission;
use phalanx_forwarder::PlanService;

use crate::abi::{FailedKey, MAX_BACKENDS};

/// The pairs of a service and a backend that `FAILED` holds for each forwarding plan.
const MAX_FAILED: usize = MAX_BACKENDS as usize;

/// Builds the entries of the forwarding plan in place `plan`. `numbers` has the kernel's index of each backend. If there
/// is no room for all, draining backends are left out first, and evicted ones last.
pub(crate) fn entries(services: &[PlanService], numbers: &[u32], plan: u32) -> HashMap<FailedKey, u32> {
    let (mut evicted, mut failed, mut draining) = (Vec::new(), Vec::new(), Vec::new());
    for (service, listed) in (0_u32..).zip(services) {
        let key = |index: BackendIndex, plan| {
            numbers.get(index.0 as usize).map(|backend| FailedKey { service, backend: *backend, plan })
        };
        evicted.extend(listed.evicted.iter().filter_map(|index| Some((key(*index, plan)?, 1))));
        for &(index, admission) in listed.closed.iter() {
            let list = if admission == Admission::Failed { &mut failed } else { &mut draining };
            list.extend(key(index, plan | FailedKey::CLOSED).map(|key| (key, admission as u32)));
        }
    }
    if evicted.len() + failed.len() > MAX_FAILED {
        // New tuples still avoid these backends, which matters more.
        tracing::warn!(
            failed = evicted.len() + failed.len(),
            limit = MAX_FAILED,
            "too many failed backends; flows on some are not reset or moved"
        );
    }
    evicted.into_iter().chain(failed).chain(draining).take(MAX_FAILED).collect()
}
