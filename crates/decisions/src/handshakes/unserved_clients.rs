//! Tracks for how long clients have failed to connect through this member.
//!
//! The evidence about a backend also counts the SYNs that another backend has then accepted. This does not, so it decides whether
//! a problem is critical.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, Instant};

use crate::backends::ServiceBackend;

/// A failure is kept for longer than any handshake counts as evidence.
const KEPT_FOR: Duration = Duration::from_secs(60);

/// An outage ends if a client connects this long after the latest failure. Time alone does not end it, because clients may be
/// rare. An earlier success does not, because a backend may fail only a share of its clients.
const RECOVERY: Duration = Duration::from_secs(5);

/// Each backend's latest outage.
#[derive(Clone, Debug, Default)]
pub struct UnservedClients(BTreeMap<ServiceBackend, Outage>);

#[derive(Clone, Debug)]
struct Outage {
    /// From the first SYN of the first failed client to the latest failure.
    time: Range<Instant>,
    has_ended: bool,
}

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
            let ongoing = self.0.get(&backend).filter(|outage| !outage.has_ended);
            let began =
                ongoing.map_or_else(|| now.checked_sub(waited).unwrap_or(now), |outage| outage.time.start);
            self.0.insert(backend, Outage { time: began..now, has_ended: false });
        }
        self.0.retain(|backend, outage| now < outage.time.end + KEPT_FOR && is_in_use(backend));
    }

    /// Records that a client has connected to the backend.
    pub fn handle_success(&mut self, now: Instant, backend: &ServiceBackend) {
        if let Some(outage) = self.0.get_mut(backend) {
            outage.has_ended |= now >= outage.time.end + RECOVERY;
        }
    }

    /// Returns for how long the clients of these backends have been failing: zero if their outages have ended, and `None` if they
    /// had none.
    pub fn duration(&self, backends: impl Iterator<Item = ServiceBackend>) -> Option<Duration> {
        let mut outages = backends.filter_map(|backend| self.0.get(&backend)).peekable();
        outages.peek()?;
        let ongoing = outages.filter(|outage| !outage.has_ended).map(|outage| outage.time.clone());
        let all = ongoing.reduce(|one, other| one.start.min(other.start)..one.end.max(other.end));
        Some(all.map_or(Duration::ZERO, |all| all.end - all.start))
    }
}
