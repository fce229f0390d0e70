//! Tracks for how long clients have failed to connect through this member.
//!
//! The evidence about a backend also counts the SYNs that another backend has then accepted. This does not, so it decides whether
//! a problem is critical.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, Instant};

use phalanx_findings::ServiceBackend;

/// A failure is kept for longer than any handshake counts as evidence.
const KEPT_FOR: Duration = Duration::from_secs(60);

/// The time from each backend's first failed client to its latest.
#[derive(Clone, Debug, Default)]
pub struct UnservedClients(BTreeMap<ServiceBackend, Range<Instant>>);

impl UnservedClients {
    /// Adds the failures since the last call, each with the time that its client has waited. Forgets the backends that are not
    /// in use.
    pub fn update(
        &mut self,
        now: Instant,
        failures: impl IntoIterator<Item = (ServiceBackend, Duration)>,
        is_in_use: impl Fn(&ServiceBackend) -> bool,
    ) {
        for (backend, waited) in failures {
            let began = now.checked_sub(waited).unwrap_or(now);
            self.0.entry(backend).or_insert(began..now).end = now;
        }
        self.0.retain(|backend, time| now < time.end + KEPT_FOR && is_in_use(backend));
    }

    /// Returns for how long the clients of these backends have failed, or `None` if none has.
    pub fn duration(&self, backends: impl Iterator<Item = ServiceBackend>) -> Option<Duration> {
        let times = backends.filter_map(|backend| self.0.get(&backend).cloned());
        let all = times.reduce(|one, other| one.start.min(other.start)..one.end.max(other.end))?;
        Some(all.end - all.start)
    }
}
