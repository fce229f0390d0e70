//! Selects the backends that receive new flows.

/// The properties of a backend that decide whether it receives new flows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Candidate {
    /// Weight for new flows: 0 for a backend that is drained.
    pub weight: u32,
    /// The result of the health checks. True if the service has none.
    pub healthy: bool,
}

/// The weights with which a service's backends are ranked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Usable {
    /// One weight per candidate, in the same order. A backend with weight 0 receives no new flows.
    pub weights: Vec<u32>,
    /// No backend that takes new flows is healthy, so all of them are used.
    pub fail_open: bool,
}

/// Computes the weights of a service's backends for new flows.
///
/// Unhealthy backends get none, unless no backend would remain. In that case health is ignored (fail open): if all
/// checks fail at once, the checking itself is probably broken, and a backend that may be dead is no worse than none.
/// Drained backends never get new flows.
pub fn usable_backends(candidates: &[Candidate]) -> Usable {
    let takes = |candidate: &&Candidate| candidate.weight > 0;
    let any = candidates.iter().any(|candidate| candidate.weight > 0);
    let fail_open = any && !candidates.iter().filter(takes).any(|candidate| candidate.healthy);
    let weight = |candidate: &Candidate| {
        if candidate.healthy || fail_open { candidate.weight } else { 0 }
    };
    Usable { weights: candidates.iter().map(weight).collect(), fail_open }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn usable(candidates: &[(u32, bool)]) -> (Vec<u32>, bool) {
        let candidates: Vec<Candidate> =
            candidates.iter().map(|&(weight, healthy)| Candidate { weight, healthy }).collect();
        let Usable { weights, fail_open } = usable_backends(&candidates);
        (weights, fail_open)
    }

    #[test]
    fn only_healthy_backends_keep_their_weight() {
        assert_eq!(usable(&[(100, true), (50, false), (25, true)]), (vec![100, 0, 25], false));
        assert_eq!(usable(&[(100, true), (50, true)]), (vec![100, 50], false));
    }

    #[test]
    fn fails_open_when_no_backend_is_healthy() {
        assert_eq!(usable(&[(100, false), (50, false)]), (vec![100, 50], true));
        // One healthy backend is enough to stop failing open.
        assert_eq!(usable(&[(100, false), (50, true)]), (vec![0, 50], false));
    }

    #[test]
    fn drained_backend_is_unused_even_if_only_it_is_healthy() {
        assert_eq!(usable(&[(0, true), (50, true)]), (vec![0, 50], false));
        assert_eq!(usable(&[(0, true), (50, false)]), (vec![0, 50], true));
        assert_eq!(usable(&[(0, false), (50, false)]), (vec![0, 50], true));
    }

    #[test]
    fn fully_drained_service_does_not_fail_open() {
        assert_eq!(usable(&[(0, true), (0, false)]), (vec![0, 0], false));
        assert_eq!(usable(&[]), (vec![], false));
    }
}
