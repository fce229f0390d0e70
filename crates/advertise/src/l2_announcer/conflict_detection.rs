//! Detects other hosts that answer ARP for a VIP. A DSR backend without `arp_ignore` silently draws clients away from
//! the members.
//!
//! IPv6 needs no such check, because a host does not answer NDP for addresses on its loopback interface.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use super::packets::Mac;

/// The interval between probes. A backend may be reconfigured at any time.
const PROBE_INTERVAL: Duration = Duration::from_secs(60);
/// The delay before the first probe, because a VIP's previous holder still answers for a moment.
const FIRST_PROBE_DELAY: Duration = Duration::from_secs(5);
/// How long to wait for replies to a probe.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// Schedules probes and collects their replies. Call [`Self::poll_probe`] and [`Self::poll_verdict`] about once per
/// second.
#[derive(Debug)]
pub(super) struct ConflictDetector {
    probe_at: Instant,
    verdict_at: Option<Instant>,
    replies: BTreeMap<IpAddr, Mac>,
}

impl ConflictDetector {
    /// Schedules the first probe after [`FIRST_PROBE_DELAY`].
    pub(super) fn new(now: Instant) -> Self {
        Self { probe_at: now + FIRST_PROBE_DELAY, verdict_at: None, replies: BTreeMap::new() }
    }

    /// Returns true if the caller should now broadcast a probe for each VIP that it holds.
    pub(super) fn poll_probe(&mut self, now: Instant) -> bool {
        let is_due = self.probe_at <= now;
        if is_due {
            *self = Self {
                probe_at: now + PROBE_INTERVAL,
                verdict_at: Some(now + REPLY_TIMEOUT),
                replies: BTreeMap::new(),
            };
        }
        is_due
    }

    /// Records another host's reply to a probe.
    pub(super) fn handle_reply(&mut self, address: IpAddr, mac: Mac) {
        self.replies.insert(address, mac);
    }

    /// Returns the result of each probe once. An error is a warning for the operator that names a conflicting host.
    pub(super) fn poll_verdict(&mut self, now: Instant) -> Option<Result<(), String>> {
        self.verdict_at.take_if(|at| *at <= now)?;
        let Some((address, mac)) = self.replies.first_key_value() else { return Some(Ok(())) };
        let mut name = String::new();
        for byte in mac {
            // Writing to a String cannot fail.
            let _ = write!(name, "{}{byte:02x}", if name.is_empty() { "" } else { ":" });
        }
        Some(Err(format!(
            "another host with MAC address {name} answers ARP for {address}, so clients may bypass the load balancer; \
             if that host is a backend, set net.ipv4.conf.all.arp_ignore = 1 on it"
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conflicting_host_is_reported_until_it_stops_answering() {
        let now = Instant::now();
        let mut conflicts = ConflictDetector::new(now);
        assert!(!conflicts.poll_probe(now) && conflicts.poll_verdict(now).is_none());
        let now = now + FIRST_PROBE_DELAY;
        assert!(conflicts.poll_probe(now) && !conflicts.poll_probe(now));
        conflicts.handle_reply([192, 0, 2, 1].into(), [2, 0, 0, 0, 0, 0xab]);
        assert_eq!(conflicts.poll_verdict(now), None, "others may still answer");
        let Some(Err(message)) = conflicts.poll_verdict(now + REPLY_TIMEOUT) else {
            panic!("no conflict is reported")
        };
        assert!(message.contains("02:00:00:00:00:ab answers ARP for 192.0.2.1"), "{message}");
        assert_eq!(conflicts.poll_verdict(now + REPLY_TIMEOUT), None, "the result is returned once");
        assert!(conflicts.poll_probe(now + PROBE_INTERVAL));
        assert_eq!(conflicts.poll_verdict(now + PROBE_INTERVAL + REPLY_TIMEOUT), Some(Ok(())));
    }
}
