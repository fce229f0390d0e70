//! Decides from the outcomes of handshakes whether a service or some of its backends fail their clients.

use std::collections::{BTreeMap, BTreeSet};

use phalanx_forwarder::BackendKey;
use serde::{Deserialize, Serialize};

use super::ledger::Tally;

/// The lengths of the spans that are judged, in seconds up to now. The short one finds an outage soon after good times,
/// and the long one at low rates. Each must be below 64.
pub(super) const SPANS: [u64; 3] = [12, 24, 48];

/// Failures must be spread over this many seconds, so that a failover or a short stall is no problem.
const LASTS: u32 = 5;

/// One kind of outcome prevails if it is this many times as frequent as the other.
const PREVAILS: u64 = 4;

/// The fewest handshakes that show anything, if their clients have tried more than once or have succeeded.
const FEW: u64 = 3;

/// The fewest lone SYNs that count against a backend. If it were as good as siblings whose completions prevail, so many
/// would fail in a row with a probability below 10^-7.
const MANY: u64 = 10;

/// It is a problem if one of this many clients fails.
const SHARE: u64 = 20;

/// A share of the clients must fail in this many different seconds, which two failovers do not reach.
const SHARE_SECONDS: u32 = 7;

/// The outcomes of one backend in each of the `SPANS`. The order of the fields is the wire format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Evidence(pub(super) [Span; SPANS.len()]);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Span {
    tally: Tally,
    /// Bit `n` is set if a handshake failed `n` seconds ago.
    failed_at: u64,
    /// The same for [credible](Tally::credible) failures.
    credible_at: u64,
}

/// What fails.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Diagnosis {
    /// The service fails, and no backend is known to work.
    Service,
    /// These backends fail while others work.
    Backends(BTreeSet<BackendKey>),
}

/// Judges a service by the evidence about its backends, of which each member may contribute some.
///
/// With client affinity a single host's SYNs all reach one backend, so only retransmissions count against a backend.
pub fn judge(evidence: &[(BackendKey, Evidence)], has_affinity: bool) -> Option<Diagnosis> {
    let mut failing = BTreeSet::new();
    let mut service_fails = false;
    for span in 0..SPANS.len() {
        let backends = by_backend(evidence, span);
        let sum = |is_included: fn(&Span) -> bool| {
            backends.values().copied().filter(is_included).fold(Span::default(), Span::plus)
        };
        service_fails |= sum(|_| true).fails();
        // A backend is to blame only if others work at the same time.
        let siblings = sum(|span| span.tally.completed > 0 && !span.fails()).tally;
        let siblings_work = siblings.completed >= FEW && prevails(siblings.completed, siblings.credible());
        let siblings_are_clean =
            siblings.completed >= MANY && prevails(siblings.completed, siblings.failures());
        let fails = |span: &Span| {
            if has_affinity {
                siblings_work && span.retries_fail()
            } else {
                // Lone SYNs count too if the siblings have few, because a scan or a flood would reach all backends.
                (siblings_work && span.fails()) || (siblings_are_clean && span.all_fail())
            }
        };
        failing.extend(backends.iter().filter(|(_, span)| fails(span)).map(|(backend, _)| *backend));
    }
    if failing.is_empty() {
        service_fails.then_some(Diagnosis::Service)
    } else {
        Some(Diagnosis::Backends(failing))
    }
}

/// Finds what fails a twentieth of a service's clients, where [`judge`] finds no outage. That is no reason to eject.
pub fn judge_share(evidence: &[(BackendKey, Evidence)], has_affinity: bool) -> Option<Diagnosis> {
    // The longest span tells best which backends differ.
    (0..SPANS.len()).rev().find_map(|span| {
        let backends = by_backend(evidence, span);
        let all = backends.values().copied().fold(Span::default(), Span::plus);
        let Tally { completed, retried, abandoned, .. } = all.tally;
        // Retransmissions are real clients', unless a flood of lone SYNs outnumbers them.
        let retries_fail =
            retried >= MANY && retried >= abandoned && is_share(retried, completed) && all.keeps_failing();
        let stands_out = |own: &Span| {
            let failures = if retries_fail { |tally: Tally| tally.retried } else { Tally::credible };
            let own_failures = failures(own.tally);
            let of_siblings = failures(all.tally) - own_failures;
            let handshakes = |tally: Tally| tally.completed.saturating_add(failures(tally));
            // The siblings' failures if the same share of their handshakes failed. A flood is hashed over all backends.
            let expected = own_failures.saturating_mul(handshakes(all.tally) - handshakes(own.tally))
                / handshakes(own.tally).max(1);
            if retries_fail {
                // The service is known to fail clients, so a backend need only fail clearly more than its siblings.
                own_failures >= FEW && expected >= FEW && prevails(expected, of_siblings)
            } else {
                // Otherwise the difference must be too large for chance. With affinity, one client could cause it.
                !has_affinity
                    && own_failures.min(expected) >= 2 * MANY
                    && expected >= of_siblings.saturating_mul(MANY)
                    && is_share(own_failures, completed)
                    && own.keeps_failing()
            }
        };
        let failing: BTreeSet<_> =
            backends.iter().filter(|(_, own)| stands_out(own)).map(|(backend, _)| *backend).collect();
        if failing.is_empty() {
            retries_fail.then_some(Diagnosis::Service)
        } else {
            Some(Diagnosis::Backends(failing))
        }
    })
}

/// Returns the backends that have completed some handshakes, and have failed no share of their clients.
pub fn working_backends(evidence: &[(BackendKey, Evidence)]) -> BTreeSet<BackendKey> {
    let works = |tally: Tally| tally.completed >= FEW && !is_share(tally.credible(), tally.completed);
    let backends = by_backend(evidence, SPANS.len() - 1).into_iter();
    backends.filter(|(_, span)| works(span.tally)).map(|(backend, _)| backend).collect()
}

/// Adds up the members' evidence in one of the [`SPANS`].
fn by_backend(evidence: &[(BackendKey, Evidence)], span: usize) -> BTreeMap<BackendKey, Span> {
    let mut backends: BTreeMap<BackendKey, Span> = BTreeMap::new();
    for (backend, Evidence(spans)) in evidence {
        let sum = backends.entry(*backend).or_default();
        *sum = sum.plus(spans[span]);
    }
    backends
}

impl Evidence {
    /// The outcomes in the longest span, as the numbers of completed and of failed handshakes.
    pub const fn counts(&self) -> (u64, u64) {
        let [.., Span { tally, .. }] = self.0;
        (tally.completed, tally.failures())
    }

    /// Returns true if the failures at this member are worth asking the peers about.
    pub(super) fn is_suspect(&self) -> bool {
        self.0.iter().any(|Span { tally, .. }| {
            let most_fail = tally.failures() > 0 && prevails(tally.failures(), tally.completed);
            let share_fails = tally.credible() > 0 && is_share(tally.credible(), tally.completed);
            most_fail || share_fails
        })
    }
}

impl Span {
    pub(super) fn add(&mut self, age: u64, tally: Tally) {
        let bit = |count: u64| u64::from(count > 0) << age;
        *self =
            self.plus(Self { tally, failed_at: bit(tally.failures()), credible_at: bit(tally.credible()) });
    }

    /// A SYN that is retransmitted after some seconds passes the backup, and so gets past an owner whose own packets are lost.
    pub(super) const fn discount_late(&mut self) {
        self.tally.completed = self.tally.completed.saturating_sub(self.tally.late);
    }

    const fn plus(self, other: Self) -> Self {
        Self {
            tally: self.tally.plus(other.tally),
            failed_at: self.failed_at | other.failed_at,
            credible_at: self.credible_at | other.credible_at,
        }
    }

    /// Whether real clients fail.
    const fn fails(&self) -> bool {
        self.retries_fail() || self.repeats_fail()
    }

    /// Whether clients retransmit in vain. A flood has some equal tuples too, but far more lone SYNs.
    const fn retries_fail(&self) -> bool {
        let Tally { completed, retried, abandoned, .. } = self.tally;
        retried >= FEW
            && lasts(self.credible_at)
            && (completed == 0 || (prevails(retried, completed) && retried >= abandoned))
    }

    /// Whether nothing completes, and most lone SYNs come from clients that try again.
    const fn repeats_fail(&self) -> bool {
        let Tally { completed, abandoned, again, .. } = self.tally;
        completed == 0 && self.tally.credible() >= FEW && again >= abandoned / 2 && lasts(self.credible_at)
    }

    /// Whether real clients have failed in many seconds, and also in the shortest span.
    const fn keeps_failing(&self) -> bool {
        self.credible_at.count_ones() >= SHARE_SECONDS
            && (self.credible_at.trailing_zeros() as u64) < SPANS[0]
    }

    /// Whether many handshakes fail and none completes, whoever their clients are.
    const fn all_fail(&self) -> bool {
        self.tally.completed == 0 && self.tally.failures() >= MANY && lasts(self.failed_at)
    }
}

const fn is_share(failed: u64, completed: u64) -> bool {
    failed.saturating_mul(SHARE - 1) >= completed
}

const fn prevails(one: u64, other: u64) -> bool {
    one >= other.saturating_mul(PREVAILS)
}

/// Whether the first and the last of these seconds are [`LASTS`] apart.
const fn lasts(seconds: u64) -> bool {
    seconds != 0 && seconds.ilog2() - seconds.trailing_zeros() >= LASTS
}
