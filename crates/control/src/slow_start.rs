//! Raises the weight of a backend that has become usable in steps (`slow_start`).
//!
//! Each step is an ordinary change of weights, so it works for the hash and for least connections alike.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use phalanx_flow::{BackendId, RankedBackend};
use phalanx_forwarder::ServiceKey;

/// The share of its weight that a backend has in each equal part of the ramp, in tenths. Each step rebuilds the service's
/// slot table, so there are few.
const STEPS: [u32; 5] = [1, 3, 5, 7, 9];

/// The usable backends of the services that have the setting.
#[derive(Clone, Debug, Default)]
pub struct SlowStart {
    /// Each backend with the beginning of its ramp, while that lasts.
    usable: HashMap<ServiceKey, HashMap<BackendId, Option<Instant>>>,
    percents: HashMap<(ServiceKey, BackendId), u32>,
    next_step: Option<Instant>,
}

impl SlowStart {
    /// Lowers the weights of the ramping backends. `services` has the usable backends of every service, with its setting.
    ///
    /// A member that is not active yet starts no ramp: the backends that it discovers have long been in use. Nor does a
    /// service that has just got the setting.
    pub fn apply<'a>(
        &mut self,
        now: Instant,
        is_active: bool,
        services: impl Iterator<Item = (ServiceKey, Option<Duration>, &'a mut [RankedBackend])>,
    ) {
        let mut before = std::mem::take(self).usable;
        for (service, length, usable) in services {
            let Some(length) = length else { continue };
            let known = before.remove(&service);
            // The beginning of the ramp for a backend that has just become usable, or `None` if it gets no ramp.
            let if_new = known.as_ref().filter(|_| is_active).map(|known| beginning(now, length, known));
            let known = known.unwrap_or_default();
            let began = |id| known.get(id).copied().unwrap_or(if_new).filter(|began| now < *began + length);
            let ramps: HashMap<_, _> =
                usable.iter().map(|backend| (backend.id, began(&backend.id))).collect();
            // A tenth of a small weight would round to nothing, so all weights are then scaled up by ten instead.
            let is_coarse =
                usable.iter().any(|backend| ramps[&backend.id].is_some() && backend.weight % 10 != 0);
            for backend in usable {
                let tenths = ramps[&backend.id].map_or(10, |began| self.step(now, began, length));
                backend.weight = backend.weight * tenths / if is_coarse { 1 } else { 10 };
                if tenths < 10 {
                    self.percents.insert((service, backend.id), tenths * 10);
                }
            }
            self.usable.insert(service, ramps);
        }
    }

    /// The time at which [`Self::apply`] would give other weights.
    pub const fn poll_timeout(&self) -> Option<Instant> {
        self.next_step
    }

    /// The percentage of its weight that each ramping backend has.
    pub const fn percents(&self) -> &HashMap<(ServiceKey, BackendId), u32> {
        &self.percents
    }

    /// Returns the tenths of its weight that a backend has in a ramp that `began` then. Also notes when the next step
    /// is due.
    fn step(&mut self, now: Instant, began: Instant, length: Duration) -> u32 {
        let part = length / STEPS.len() as u32;
        let index = ((now - began).as_nanos() / part.as_nanos()).min(STEPS.len() as u128 - 1) as u32;
        let ends = began + part * (index + 1);
        self.next_step = Some(self.next_step.map_or(ends, |other| other.min(ends)));
        STEPS[index as usize]
    }
}

/// Returns the beginning of a new ramp. Backends that start together, as after an outage, share one ramp. Otherwise the
/// one that is a step ahead would get most connections, although it is just as cold.
fn beginning(now: Instant, length: Duration, others: &HashMap<BackendId, Option<Instant>>) -> Instant {
    let earliest = others.values().min().copied().flatten();
    earliest.filter(|began| now < *began + length / STEPS.len() as u32).unwrap_or(now)
}

#[cfg(test)]
mod tests {
    use phalanx_flow::Method;

    use super::*;

    /// Returns the weights at this time, if the backends with these numbers are usable.
    fn weights(ramp: &mut SlowStart, at: Instant, is_active: bool, weight: u32, numbers: &[u8]) -> Vec<u32> {
        let service = ServiceKey { address: [192, 0, 2, 1].into(), port: 80, protocol: 6 };
        let backend = |number: &u8| BackendId::new([10, 0, 0, *number].into(), Method::L2, 0);
        let mut usable: Vec<_> =
            numbers.iter().map(|number| RankedBackend { id: backend(number), weight }).collect();
        ramp.apply(at, is_active, [(service, Some(Duration::from_secs(50)), &mut usable[..])].into_iter());
        usable.iter().map(|backend| backend.weight).collect()
    }

    #[test]
    fn backend_ramps_each_time_it_becomes_usable() {
        let start = crate::test_epoch();
        let at = |second| start + Duration::from_secs(second);
        let mut ramp = SlowStart::default();
        for (second, usable, expected, next_step) in [
            (0, &[1][..], &[100][..], None),
            (5, &[1, 2], &[100, 10], Some(15)),
            (15, &[1, 2], &[100, 30], Some(25)),
            (54, &[1, 2], &[100, 90], Some(55)),
            (55, &[1, 2], &[100, 100], None),
            (60, &[2], &[100], None),
            (61, &[1, 2], &[10, 100], Some(71)),
            (62, &[1, 2, 3], &[10, 100, 10], Some(71)),
            (71, &[1, 2, 3], &[30, 100, 10], Some(72)),
            // After an outage, the backends that return within one step stay equal.
            (80, &[], &[], None),
            (90, &[1], &[10], Some(100)),
            (93, &[1, 2], &[10, 10], Some(100)),
            (100, &[1, 2], &[30, 30], Some(110)),
            (101, &[1, 2, 3], &[30, 30, 10], Some(110)),
        ] {
            assert_eq!(weights(&mut ramp, at(second), true, 100, usable), expected, "second {second}");
            assert_eq!(ramp.poll_timeout(), next_step.map(at), "second {second}");
        }
    }

    #[test]
    fn small_weights_ramp_too_and_a_joining_member_starts_no_ramp() {
        let now = crate::test_epoch();
        for (is_active, expected) in [(true, [10, 1]), (false, [1, 1])] {
            let mut ramp = SlowStart::default();
            weights(&mut ramp, now, is_active, 1, &[1]);
            assert_eq!(weights(&mut ramp, now, is_active, 1, &[1, 2]), expected);
        }
    }
}
