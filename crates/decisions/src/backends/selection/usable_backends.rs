//! Selects the backends that receive new flows.

use phalanx_config::{AllDown, Spares};

use crate::backends::Health;

/// The properties of a backend that decide whether it receives new flows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Candidate {
    /// Weight for new flows: 0 for a backend that is drained.
    pub(crate) weight: u32,
    /// True if the backend is used only while no regular one is usable.
    pub(crate) spare: bool,
    /// The result of the health checks. Healthy if the backend has none.
    pub(crate) health: Health,
    /// The latest check contradicts `health`, which may be about to change.
    pub(crate) is_wavering: bool,
}

/// How a service makes up for a lack of usable regular backends. By default it does not need to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Fallback {
    /// The backends that take new flows are unhealthy, and are used all the same.
    pub fail_open: bool,
    /// The backends that take new flows are spares.
    pub spares: bool,
    /// No backend takes new flows, and their clients are told so (`all_down = "refuse"`).
    pub refuses: bool,
}

/// Which of a service's backends take new flows, given their health.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Usable {
    /// One weight per backend, in configuration order. A backend with weight 0 receives no new flows.
    pub weights: Vec<u32>,
    /// Whether the backends with a weight are unhealthy, or spares.
    pub fallback: Fallback,
    /// For each backend, whether it may lose its flows if it is unhealthy. In a service that can fail open, it must have
    /// failed its latest check, and a backend in use must have passed its own. Backends that fail or recover together, as
    /// with a wrong check, differ only by the timing of their checks.
    pub may_evict: Vec<bool>,
}

/// Computes the weights of a service's backends for new flows.
///
/// Unhealthy and new backends get none, unless no backend would remain. If all are unhealthy, health is ignored (fail
/// open): the checking itself is probably broken, and a backend that may be dead is no worse than none. A new backend
/// neither starts nor ends failing open before it is checked, so the fallback from `before` then stays in force.
/// Drained backends never get new flows, nor do any while one has no first result and none is usable.
///
/// With [`AllDown::Refuse`] only usable backends are selected. A new backend neither starts nor ends the refusal.
///
/// Of the backends that these rules select, spares are used only if there is no regular one. A new regular backend
/// neither starts nor ends their use either, so a new service does not begin on a spare that happens to be checked first.
///
/// With [`Spares::First`] only the first of those spares is used, and none while an earlier one has no first result: the
/// other members may be using that one.
pub(crate) fn usable_backends(
    candidates: &[Candidate],
    all_down: AllDown,
    which_spares: Spares,
    before: Fallback,
) -> Usable {
    // A new backend has no result yet, because it was just added or the member has just started.
    let is_new = |health| matches!(health, Health::Unknown { in_use: false } | Health::Starting);
    let may_refuse = all_down == AllDown::Refuse;
    let is_unhealthy = |health| health == Health::Unhealthy;
    let any_regular = |test: fn(Health) -> bool| {
        candidates.iter().any(|one| one.weight > 0 && !one.spare && test(one.health))
    };
    // While a regular backend awaits its first result, a service that has not fallen back ignores its spares.
    let awaits_regular = before == Fallback::default() && any_regular(is_new);
    let is_eligible = |one: &Candidate| one.weight > 0 && !(one.spare && awaits_regular);
    let any = |test: fn(Health) -> bool| candidates.iter().any(|one| is_eligible(one) && test(one.health));

    // Choose the state whose backends get new flows: usable, else unhealthy, else new.
    // A starting member waits for its first results instead, because its peers may know that those backends have failed.
    let is_starting = any(|health| health == Health::Starting);
    let (is_selected, fail_open): (fn(Health) -> bool, bool) =
        if may_refuse || is_starting || any(Health::is_usable) {
            (Health::is_usable, false)
        } else if any(is_unhealthy) && (before.fail_open || !any(is_new)) {
            (is_unhealthy, true)
        } else {
            (is_new, before.fail_open && any(is_new))
        };

    // Of the backends in that state, use either the regular ones or the spares.
    let spares = any(is_selected) && !any_regular(is_selected);
    let is_used = |one: &Candidate| one.weight > 0 && one.spare == spares && is_selected(one.health);
    let mut weights: Vec<u32> =
        candidates.iter().map(|one| if is_used(one) { one.weight } else { 0 }).collect();
    if spares && which_spares == Spares::First {
        let is_starting_spare =
            |one: &Candidate| one.spare && one.weight > 0 && one.health == Health::Starting;
        let may_be_used = |one: &Candidate| is_used(one) || is_starting_spare(one);
        if let Some(first) = candidates.iter().position(may_be_used) {
            weights[first + 1..].fill(0);
        }
    }

    // A backend keeps its flows for as long as the service might fail open to it. Backends that fail together differ
    // only by the timing of their checks, so one whose latest check contradicts its health (it wavers) proves nothing.
    let has_successor = candidates
        .iter()
        .zip(&weights)
        .any(|(one, weight)| *weight > 0 && one.health == Health::Healthy && !one.is_wavering);
    let cannot_fail_open = may_refuse || !candidates.iter().any(is_eligible);
    Usable {
        weights,
        fallback: Fallback {
            fail_open,
            spares,
            refuses: may_refuse && !any(Health::is_usable) && (before.refuses || !any(is_new)),
        },
        may_evict: candidates
            .iter()
            .map(|one| cannot_fail_open || (has_successor && !one.is_wavering))
            .collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::Health::{Healthy, Unhealthy};
    use super::*;

    const IN_USE: Health = Health::Unknown { in_use: true };
    const NEW: Health = Health::Unknown { in_use: false };

    const fn settled(weight: u32, health: Health) -> Candidate {
        Candidate { weight, spare: false, health, is_wavering: false }
    }

    fn select(candidates: &[(u32, Health)], was_open: bool) -> Usable {
        let candidates: Vec<Candidate> =
            candidates.iter().map(|&(weight, health)| settled(weight, health)).collect();
        usable_backends(&candidates, AllDown::Use, Spares::All, Fallback { fail_open: was_open, ..NONE })
    }

    fn usable(candidates: &[(u32, Health)], was_open: bool) -> (Vec<u32>, bool) {
        let Usable { weights, fallback, .. } = select(candidates, was_open);
        (weights, fallback.fail_open)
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

    const NONE: Fallback = Fallback { fail_open: false, spares: false, refuses: false };
    const OPEN: Fallback = Fallback { fail_open: true, ..NONE };
    const SPARES: Fallback = Fallback { spares: true, ..NONE };
    const OPEN_SPARES: Fallback = Fallback { fail_open: true, ..SPARES };

    /// Selects among regular backends, followed by one spare.
    fn with_spare(regular: &[(u32, Health)], (weight, health): (u32, Health), before: Fallback) -> Usable {
        let regular = regular.iter().map(|&(weight, health)| settled(weight, health));
        usable_backends(
            &regular.chain([Candidate { spare: true, ..settled(weight, health) }]).collect::<Vec<_>>(),
            AllDown::Use,
            Spares::All,
            before,
        )
    }

    #[test]
    fn spare_is_used_only_without_a_usable_regular_backend() {
        for (regular, spare, before, weights, after) in [
            ((9, Healthy), (1, Healthy), SPARES, [9, 0], NONE),
            ((9, IN_USE), (1, Healthy), NONE, [9, 0], NONE),
            ((9, Unhealthy), (1, Healthy), NONE, [0, 1], SPARES),
            ((9, Unhealthy), (1, IN_USE), NONE, [0, 1], SPARES),
            ((9, Unhealthy), (1, NEW), NONE, [0, 1], SPARES),
            ((0, Healthy), (1, Healthy), NONE, [0, 1], SPARES),
            ((9, NEW), (1, NEW), NONE, [9, 0], NONE),
            ((9, NEW), (1, Healthy), NONE, [9, 0], NONE),
            ((9, NEW), (1, Healthy), SPARES, [0, 1], SPARES),
            ((9, Unhealthy), (1, Unhealthy), SPARES, [9, 0], OPEN),
            ((9, Unhealthy), (0, Healthy), SPARES, [9, 0], OPEN),
            ((0, Healthy), (1, Unhealthy), NONE, [0, 1], OPEN_SPARES),
            ((0, Healthy), (0, Healthy), SPARES, [0, 0], NONE),
        ] {
            let usable = with_spare(&[regular], spare, before);
            assert_eq!((usable.weights, usable.fallback), (weights.to_vec(), after), "{regular:?} {spare:?}");
        }
    }

    #[test]
    fn first_spare_stands_in_alone() {
        for (regular, first, second, which, weights) in [
            (Unhealthy, (1, Healthy), Healthy, Spares::All, [0, 1, 2]),
            (Unhealthy, (1, Healthy), Healthy, Spares::First, [0, 1, 0]),
            (Unhealthy, (1, Unhealthy), Healthy, Spares::First, [0, 0, 2]),
            (Unhealthy, (0, Healthy), Healthy, Spares::First, [0, 0, 2]),
            (Unhealthy, (1, NEW), Healthy, Spares::First, [0, 0, 2]),
            (Unhealthy, (1, Health::Starting), Healthy, Spares::First, [0, 0, 0]),
            (Unhealthy, (1, Healthy), Health::Starting, Spares::First, [0, 1, 0]),
            (Healthy, (1, Healthy), Healthy, Spares::First, [9, 0, 0]),
        ] {
            let spare = |(weight, health)| Candidate { spare: true, ..settled(weight, health) };
            let candidates = [settled(9, regular), spare(first), spare((2, second))];
            for all_down in [AllDown::Use, AllDown::Refuse] {
                assert_eq!(
                    usable_backends(&candidates, all_down, which, NONE).weights,
                    weights,
                    "{candidates:?}"
                );
            }
        }
    }

    #[test]
    fn selection_is_stable_and_never_mixes_spares_with_regular_backends() {
        let states: Vec<_> = [0, 1]
            .iter()
            .flat_map(|weight| [Healthy, Unhealthy, IN_USE, NEW].map(|health| (*weight, health)))
            .collect();
        for case in 0..states.len().pow(3) {
            let [a, b, spare] = [1, 8, 64].map(|step| states[case / step % 8]);
            for before in [NONE, OPEN, SPARES, OPEN_SPARES] {
                let usable = with_spare(&[a, b], spare, before);
                assert_eq!(
                    with_spare(&[a, b], spare, usable.fallback),
                    usable,
                    "{a:?} {b:?} {spare:?} {before:?}"
                );
                let [regular, spares] =
                    [usable.weights[0] + usable.weights[1], usable.weights[2]].map(|sum| sum > 0);
                assert_eq!(regular != spares, a.0 + b.0 + spare.0 > 0);
            }
        }
    }

    #[test]
    fn backend_without_a_first_result_is_never_used() {
        use Health::Starting;
        assert_eq!(usable(&[(9, Starting), (1, Healthy)], false), (vec![0, 1], false));
        for other in [Starting, NEW, Unhealthy] {
            assert_eq!(usable(&[(9, Starting), (1, other)], false), (vec![0, 0], false));
        }
        assert_eq!(with_spare(&[(9, Starting)], (1, Healthy), NONE).weights, [0, 0]);
    }

    #[test]
    fn refusing_service_uses_only_usable_backends_and_refuses_only_when_it_knows() {
        const REFUSES: Fallback = Fallback { refuses: true, ..NONE };
        for (other, before, weight, after) in [
            ((1, Healthy), REFUSES, 1, NONE),
            ((1, IN_USE), NONE, 1, NONE),
            ((1, Unhealthy), NONE, 0, REFUSES),
            ((0, Healthy), NONE, 0, REFUSES),
            ((1, Health::Starting), NONE, 0, NONE),
            ((1, NEW), NONE, 0, NONE),
            ((1, NEW), REFUSES, 0, REFUSES),
        ] {
            let candidates = [(9, Unhealthy), other].map(|(weight, health)| settled(weight, health));
            let expected = Usable { weights: vec![0, weight], fallback: after, may_evict: vec![true; 2] };
            assert_eq!(
                usable_backends(&candidates, AllDown::Refuse, Spares::All, before),
                expected,
                "{other:?}"
            );
        }
    }

    #[test]
    fn idle_spare_does_not_allow_eviction() {
        let may_evict = |other| with_spare(&[(9, Unhealthy), (9, other)], (1, Healthy), NONE).may_evict[0];
        assert_eq!([IN_USE, Unhealthy].map(may_evict), [false, true]);
    }

    #[test]
    fn eviction_waits_until_another_backend_has_passed() {
        let may_evict = |other| select(&[(100, Unhealthy), (100, other)], false).may_evict[0];
        assert_eq!([Healthy, IN_USE, NEW, Unhealthy].map(may_evict), [true, false, false, false]);
        assert!(select(&[(0, Unhealthy)], false).may_evict[0], "a drained service does not fail open");
    }

    #[test]
    fn backends_that_fail_or_recover_together_keep_their_flows() {
        // `.` is healthy and `x` unhealthy. `f` is healthy but has begun to fail, and `r` is unhealthy but has begun to pass.
        for (states, expected) in
            [("x.", true), ("xf.", true), ("xr.", true), ("xf", false), ("xfx", false), ("r.", false)]
        {
            let candidate = |state| Candidate {
                is_wavering: matches!(state, 'f' | 'r'),
                ..settled(1, if matches!(state, '.' | 'f') { Healthy } else { Unhealthy })
            };
            let candidates: Vec<_> = states.chars().map(candidate).collect();
            assert_eq!(
                usable_backends(&candidates, AllDown::Use, Spares::All, NONE).may_evict[0],
                expected,
                "{states}"
            );
            assert!(
                usable_backends(&candidates, AllDown::Refuse, Spares::All, NONE).may_evict[0],
                "{states}"
            );
        }
    }
}
