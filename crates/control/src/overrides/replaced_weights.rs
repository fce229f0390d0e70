//! A drain remembers the weight that it replaces, so that the weight can return afterwards.
//!
//! The weight returns as an ordinary record.

use std::time::{Duration, Instant};

use phalanx_flow::MemberId;

use super::wire::WireReplacedWeight;
use super::{MAX_NAME, Override, OverrideRequest, OverrideSubject, OverrideValue, Overrides};

/// A weight override that a drain has replaced.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplacedWeight {
    /// The weight.
    pub weight: u32,
    /// The operator who set it.
    pub author: String,
    /// When it would have expired.
    pub ends: Option<Instant>,
}

impl ReplacedWeight {
    /// The request that puts the weight in force again.
    pub fn request(&self, now: Instant, subject: OverrideSubject) -> OverrideRequest {
        OverrideRequest {
            subject,
            value: OverrideValue::Weight(self.weight),
            author: self.author.clone(),
            lasts: self.ends.map(|ends| ends.saturating_duration_since(now)),
            deadline: None,
        }
    }
}

impl Override {
    /// The weight that this override sets, or that this drain has replaced and that has not expired.
    pub fn weight(&self, now: Instant) -> Option<ReplacedWeight> {
        match self.value {
            OverrideValue::Weight(weight) => {
                Some(ReplacedWeight { weight, author: self.author.clone(), ends: self.ends })
            }
            _ => self.replaced.clone().filter(|replaced| replaced.ends.is_none_or(|ends| now < ends)),
        }
    }
}

impl Overrides {
    /// Restores the weights that expired drains had replaced, and returns their subjects.
    ///
    /// Every member does so, in the name of the member that set the drain. Any later request of an operator wins.
    pub(super) fn restore_weights(&mut self, now: Instant) -> Vec<OverrideSubject> {
        let expired =
            self.records.iter().filter(|(_, record)| record.replaced.is_some() && !record.is_active(now));
        let restorations: Vec<(MemberId, OverrideRequest)> = expired
            .filter_map(|(subject, record)| {
                Some((MemberId(record.version.member), record.weight(now)?.request(now, subject.clone())))
            })
            .collect();
        let subjects = restorations.iter().map(|(_, request)| request.subject.clone()).collect();
        for (member, request) in restorations {
            self.set_yielding(now, member, request);
        }
        subjects
    }

    /// Adds the received weights to the drains that replaced them. A drain that is known already gets its weight too.
    pub(super) fn merge_replaced_weights(&mut self, now: Instant, mut received: Vec<WireReplacedWeight>) {
        received.sort_unstable_by_key(|one| one.drain);
        let drains = self.records.values_mut().filter(|record| record.value == OverrideValue::Drain);
        for record in drains.filter(|record| record.replaced.is_none()) {
            let Ok(at) = received.binary_search_by_key(&record.version, |one| one.drain) else { continue };
            let WireReplacedWeight { weight, author, ends_in_ms, .. } = received[at].clone();
            if author.len() <= MAX_NAME {
                let ends = ends_in_ms.map(|ms| now + Duration::from_millis(ms).min(super::MAX_DURATION));
                record.replaced = Some(ReplacedWeight { weight, author, ends });
            }
        }
    }

    pub(super) fn replaced_weights_to_wire(&self, now: Instant) -> Vec<WireReplacedWeight> {
        let encode = |record: &Override| {
            let ReplacedWeight { weight, author, ends } = record.replaced.clone()?;
            let ends_in_ms = ends.map(|ends| ends.saturating_duration_since(now).as_millis() as u64);
            Some(WireReplacedWeight { drain: record.version, weight, author, ends_in_ms })
        };
        self.records.values().filter_map(encode).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::{OverrideEvent, OverrideExchange, WireOverrides};
    use super::*;
    use crate::overrides::OverrideValue::{Drain, File, Weight};

    const SUBJECT: OverrideSubject = OverrideSubject::Member(3);
    const SECOND: Duration = Duration::from_secs(1);

    /// Sets these overrides in turn, each with its duration in seconds.
    fn after(now: Instant, requests: &[(OverrideValue, Option<u32>)]) -> OverrideExchange {
        let mut exchange = OverrideExchange::default();
        for &(value, seconds) in requests {
            let lasts = seconds.map(|seconds| seconds * SECOND);
            let request = OverrideRequest {
                subject: SUBJECT,
                value,
                author: "alice".to_owned(),
                lasts,
                deadline: None,
            };
            exchange.set(now, 1, MemberId(1), vec![request]);
        }
        exchange
    }

    fn value_at(exchange: &mut OverrideExchange, now: Instant) -> Option<OverrideValue> {
        exchange.handle_timeout(now);
        exchange.overrides().get(now, &SUBJECT).map(|set| set.value)
    }

    #[test]
    fn weight_returns_at_the_end_of_a_drain_unless_it_has_ended_too() {
        let now = crate::test_epoch();
        let (weight, drain) = ((Weight(5), None), (Drain, Some(10)));
        // The values after 10 and 20 s.
        for (requests, expected) in [
            (&[weight, drain][..], [Some(Weight(5)); 2]),
            (&[weight, (Drain, None), drain], [Some(Weight(5)); 2]),
            (&[(Weight(5), Some(15)), drain], [Some(Weight(5)), None]),
            (&[(Weight(5), Some(5)), drain], [None; 2]),
            (&[weight, (File, None), drain], [None; 2]),
            (&[weight, drain, (File, None)], [None; 2]),
            (&[weight, drain, (Weight(7), Some(10))], [None; 2]),
        ] {
            let mut setter = after(now, requests);
            let mut peer = OverrideExchange::default();
            peer.handle_request(now, setter.overrides().to_wire(now));
            for member in [&mut setter, &mut peer] {
                assert_eq!(
                    [10, 20].map(|seconds| value_at(member, now + seconds * SECOND)),
                    expected,
                    "{requests:?}"
                );
            }
        }
    }

    #[test]
    fn member_that_missed_the_end_or_the_weight_catches_up() {
        let now = crate::test_epoch();
        let stored =
            after(now, &[(Weight(5), None), (Drain, Some(10))]).overrides().to_wire(now).aged(60_000);
        let mut member = OverrideExchange::default();
        member.handle_request(now, WireOverrides { replaced_weights: Vec::new(), ..stored.clone() });
        assert_eq!(value_at(&mut member, now), None, "the drain has arrived without its weight");
        member.handle_request(now, stored);
        while member.poll_event().is_some() {}
        assert_eq!(value_at(&mut member, now), Some(Weight(5)));
        assert_eq!(member.poll_event(), Some(OverrideEvent::Changed));
    }
}
