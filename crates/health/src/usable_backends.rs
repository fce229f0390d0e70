//! Selects the backends that receive new flows.

use super::Health;

/// The properties of a backend that decide whether it receives new flows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Candidate {
    /// Weight for new flows: 0 for a backend that is drained.
    pub(crate) weight: u32,
    /// The result of the health checks. Healthy if the service has none.
    pub(crate) health: Health,
}

/// Which of a service's backends take new flows, given their health.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Usable {
    /// One weight per backend, in configuration order. A backend with weight 0 receives no new flows.
    pub weights: Vec<u32>,
    /// The backends that take new flows are unhealthy, and are used all the same.
    pub fail_open: bool,
    /// Flows may be evicted from unhealthy backends. This is false until another backend has passed its check, because
    /// a wrong check fails on all backends, one after the other.
    pub may_evict: bool,
}

/// Computes the weights of a service's backends for new flows.
///
/// Unhealthy and new backends get none, unless no backend would remain. If all are unhealthy, health is ignored (fail
/// open): the checking itself is probably broken, and a backend that may be dead is no worse than none. A new backend
/// neither starts nor ends failing open before it is checked, so `was_open` then stays in force. Drained backends
/// never get new flows.
pub(crate) fn usable_backends(candidates: &[Candidate], was_open: bool) -> Usable {
    let any = |test: fn(Health) -> bool| candidates.iter().any(|one| one.weight > 0 && test(one.health));
    let is_new = |health| health == Health::Unknown { in_use: false };
    let is_unhealthy = |health| health == Health::Unhealthy;
    let (is_used, fail_open): (fn(Health) -> bool, bool) = if any(Health::is_usable) {
        (Health::is_usable, false)
    } else if any(is_unhealthy) && (was_open || !any(is_new)) {
        (is_unhealthy, true)
    } else {
        (is_new, was_open && any(is_new))
    };
    Usable {
        weights: candidates.iter().map(|one| if is_used(one.health) { one.weight } else { 0 }).collect(),
        fail_open,
        may_evict: any(|health| health == Health::Healthy) || !any(|_| true),
    }
}

#[cfg(test)]
mod tests {
    use super::Health::{Healthy, Unhealthy};
    use super::*;

    const IN_USE: Health = Health::Unknown { in_use: true };
    const NEW: Health = Health::Unknown { in_use: false };

    fn select(candidates: &[(u32, Health)], was_open: bool) -> Usable {
        let candidates: Vec<Candidate> =
            candidates.iter().map(|&(weight, health)| Candidate { weight, health }).collect();
        usable_backends(&candidates, was_open)
    }

    fn usable(candidates: &[(u32, Health)], was_open: bool) -> (Vec<u32>, bool) {
        let Usable { weights, fail_open, .. } = select(candidates, was_open);
        (weights, fail_open)
    }

    #[test]
    fn healthy_backends_and_those_in_use_keep_their_weight() {
        let all = [(100, Healthy), (50, Unhealthy), (25, IN_USE), (10, NEW)];
        assert_eq!(usable(&all, false), (vec![100, 0, 25, 0], false));
        assert_eq!(usable(&all[1..], true), (vec![0, 25, 0], false));
    }

    #[test]
    fn fails_open_when_all_backends_are_unhealthy() {
        assert_eq!(usable(&[(100, Unhealthy), (50, Unhealthy)], false), (vec![100, 50], true));
        assert_eq!(usable(&[(100, Unhealthy), (50, Healthy)], true), (vec![0, 50], false));
    }

    #[test]
    fn new_backend_neither_starts_nor_ends_failing_open() {
        assert_eq!(usable(&[(100, NEW), (50, NEW)], false), (vec![100, 50], false));
        assert_eq!(usable(&[(100, Unhealthy), (50, NEW)], false), (vec![0, 50], false));
        assert_eq!(usable(&[(100, Unhealthy), (50, NEW)], true), (vec![100, 0], true));
        assert_eq!(usable(&[(50, NEW)], true), (vec![50], true));
    }

    #[test]
    fn drained_backend_is_unused_even_if_only_it_is_healthy() {
        assert_eq!(usable(&[(0, Healthy), (50, Healthy)], false), (vec![0, 50], false));
        assert_eq!(usable(&[(0, Healthy), (50, Unhealthy)], false), (vec![0, 50], true));
    }

    #[test]
    fn fully_drained_service_does_not_fail_open() {
        assert_eq!(usable(&[(0, Healthy), (0, Unhealthy)], true), (vec![0, 0], false));
        assert_eq!(usable(&[], false), (vec![], false));
    }

    #[test]
    fn eviction_waits_until_another_backend_has_passed() {
        let may_evict = |other| select(&[(100, Unhealthy), (100, other)], false).may_evict;
        assert_eq!([Healthy, IN_USE, NEW, Unhealthy].map(may_evict), [true, false, false, false]);
        assert!(select(&[(0, Unhealthy)], false).may_evict, "a drained service does not fail open");
    }
}
