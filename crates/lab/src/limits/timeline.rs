//! What a chaos run did to the cluster and what it observed, each with its time.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::{Duration, Instant};

use crate::action::LabAction;

/// The members' verdicts are sampled four times per second, and a paused member delays a round by 0.5 s.
const SAMPLING_LAG: Duration = Duration::from_secs(1);

/// A change or fault that the lab has applied.
#[derive(Clone, Debug)]
pub(crate) struct Fault {
    pub(crate) action: LabAction,
    /// The time that the lab took to apply it.
    pub(crate) applied: Range<Instant>,
    /// When the fault had ended and the cluster was safe to lose a member again, or `None` until then.
    pub(crate) settled: Option<Instant>,
}

impl Fault {
    /// Returns true if the cluster had not recovered from the fault at some moment of `time`.
    pub(crate) fn is_in_force(&self, time: &Range<Instant>) -> bool {
        self.applied.start <= time.end && self.settled.is_none_or(|settled| time.start <= settled)
    }
}

/// A state of the lab that no single action describes. A service is identified by its port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Observation {
    /// A member's verdict on a backend's health differs from that of a peer.
    Disagreement { member: u32, port: u16 },
    /// A member has changed its verdict on a backend's health.
    VerdictChange { port: u16 },
    /// A backend refuses SYNs.
    Refusal,
    /// A site has too few usable backends, so it also uses those of other sites.
    RemoteBackends,
}

/// The faults and observations of a run so far.
#[derive(Debug, Default)]
pub(crate) struct Timeline {
    faults: Vec<Fault>,
    observed: BTreeMap<Observation, Vec<Range<Instant>>>,
    /// The observations of the latest sample.
    current: BTreeSet<Observation>,
}

impl Timeline {
    pub(crate) fn note_fault(&mut self, action: LabAction, applied: Range<Instant>) {
        self.faults.push(Fault { action, applied, settled: None });
    }

    /// Notes that the cluster has recovered from all faults so far.
    pub(crate) fn note_settled(&mut self, now: Instant) {
        for fault in self.faults.iter_mut().rev().take_while(|fault| fault.settled.is_none()) {
            fault.settled = Some(now);
        }
    }

    /// Notes everything that holds now. An observation in two successive samples also held between them.
    pub(crate) fn note_sample(&mut self, now: Instant, observations: BTreeSet<Observation>) {
        for observation in &observations {
            let spans = self.observed.entry(*observation).or_default();
            match spans.last_mut() {
                Some(span) if self.current.contains(observation) => span.end = now,
                _ => spans.push(now..now),
            }
        }
        self.current = observations;
    }

    /// The faults, oldest first.
    pub(crate) fn faults(&self) -> impl Iterator<Item = &Fault> {
        self.faults.iter()
    }

    /// Returns true if the observation may have held at some moment of `time`.
    pub(crate) fn was_observed(&self, observation: Observation, time: &Range<Instant>) -> bool {
        let mut spans = self.observed.get(&observation).into_iter().flatten();
        spans.any(|span| span.start <= time.end + SAMPLING_LAG && time.start <= span.end + SAMPLING_LAG)
    }
}
