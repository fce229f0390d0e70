//! Resets all connections of the cluster's last member, so that neither end waits for a load balancer that is gone.
//!
//! ```text
//!   Off ── begin ──► Probing ── every client has had a probe ──► AwaitingClients ──► AwaitingServers ──► Done
//! ```
//! SYNs are dropped meanwhile, and not refused, so that their retransmissions reach the VIP's next host.

use std::time::{Duration, Instant};

use phalanx_flow::source_nat::probe_sequence;
use phalanx_flow::{FlowState, Method};
use phalanx_forwarder::RowSet;

use super::Control;
use super::scans::Scan as _;
use crate::planner::{FailedBackends, Service};

/// The wait for the answers to a round of probes. Two rounds and the exit must take less than a second, after which a
/// client first retransmits its SYN (RFC 6298 §2.1).
pub(super) const ANSWER_WITHIN: Duration = Duration::from_millis(250);

/// The progress of the reset, as in the module's diagram.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum FinalReset {
    #[default]
    Off,
    Probing,
    AwaitingClients {
        until: Instant,
    },
    AwaitingServers {
        until: Instant,
    },
    Done,
}

impl Control {
    /// Stops accepting connections, and resets the open ones. The caller must not set other backends afterwards.
    pub fn begin_final_reset(&mut self, now: Instant) {
        let evict_all =
            |service: &Service| FailedBackends { evicted: service.backends.clone(), ..Default::default() };
        let failed: Vec<FailedBackends> = self.planner.services().map(evict_all).collect();
        self.final_reset = FinalReset::Probing;
        self.set_refusing(vec![false; failed.len()]);
        self.set_usable(now, &vec![Vec::new(); failed.len()]);
        self.set_failed(now, &failed);
    }

    /// Whether [`Self::begin_final_reset`] was called.
    pub fn has_begun_final_reset(&self) -> bool {
        self.final_reset != FinalReset::Off
    }

    /// Whether the ends of all connections have had the time to answer their probes.
    pub fn has_finished_final_reset(&self) -> bool {
        self.final_reset == FinalReset::Done
    }

    pub(super) fn advance_final_reset(&mut self, now: Instant) {
        self.final_reset = match self.final_reset {
            FinalReset::Probing if !self.scans.probes.is_urgent(now) => {
                FinalReset::AwaitingClients { until: now + ANSWER_WITHIN }
            }
            FinalReset::AwaitingClients { until } if until <= now => {
                self.reset_remaining_servers();
                FinalReset::AwaitingServers { until: now + ANSWER_WITHIN }
            }
            FinalReset::AwaitingServers { until } if until <= now => FinalReset::Done,
            unchanged => unchanged,
        };
    }

    /// Ends the sessions with source NAT whose client's answer has not passed the forwarder. That includes the clients on
    /// this host, if it has the VIP by now.
    ///
    /// A server answers its probe with an ACK, which gets a RST because the source has no record any more.
    fn reset_remaining_servers(&self) {
        let mut remaining = Vec::new();
        self.forwarder.visit(&RowSet::All, &mut |record| {
            if record.state == FlowState::Established && record.backend.uses(Method::Snat) {
                remaining.push(*record);
            }
        });
        for record in &remaining {
            self.forwarder.remove(&record.key, record.created_at, Duration::ZERO);
        }
        self.forwarder.flush_cache();
        for record in &remaining {
            // An end that cannot be reached is left to its own timeout.
            let _ = self.forwarder.probe_server(record, probe_sequence(self.planner.secret_hash(record)));
            // The client has had no probe yet if its backend was removed from the service.
            let _ = self.forwarder.send_to_client(&self.planner.client_probe(record));
        }
    }
}
