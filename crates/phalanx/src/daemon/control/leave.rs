//! A graceful leave as the operator sees it: what it waits for, and how many connections it broke.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_admin::Done;
use phalanx_advertise::{Advertisements, WITHDRAWN_FOR};
use phalanx_config::{Config, ServiceSpec, counted};
use phalanx_control::Control;
use phalanx_control::leave_sequence::{LeaveSequence, LeaveStep};
use phalanx_decisions::member::leave::has_successor;
use phalanx_flow::MemberId;
use phalanx_forwarder::engine::wall_ms;
use phalanx_forwarder::{Counted, Forwarder, RowSet};
use phalanx_services::StateDirectory;

use crate::daemon::operator_request::Reply;
use crate::daemon::restart_checkpoint::KEPT_FOR;

/// A healthy disk stores a small file within this time.
const STORED_WITHIN: Duration = Duration::from_secs(1);

/// The longest that an exit waits for the disk and the other sites to take a retirement.
const RETIRED_WITHIN: Duration = Duration::from_secs(3);

/// This member's leave.
#[derive(Default)]
pub(crate) struct Leave {
    pub(super) sequence: LeaveSequence,
    pub(super) withdrawn_at: Option<Instant>,
    /// A second request has ended all waiting.
    pub(super) is_hurried: bool,
    /// The member leaves in order to start again with this address.
    pub(super) moves_to: Option<IpAddr>,
    /// The operator retires the whole cluster, so the host must receive the VIPs' packets as soon as the member exits.
    pub(super) retires_cluster: bool,
    /// The task that stores the retirement, and sends it to the other members.
    pub(super) retirement: Option<tokio::task::JoinHandle<()>>,
    /// The number of connections that were open when the member began to reset them.
    reset: Option<u64>,
    /// The VIPs that no other member could advertise when this one withdrew them.
    abandoned_vips: BTreeSet<IpAddr>,
    /// The admin API clients that wait for the result, each with the warnings about its request.
    waiters: Vec<(Reply, Vec<String>)>,
    directory: Option<Arc<StateDirectory>>,
}

impl Leave {
    pub(crate) fn new(directory: Option<Arc<StateDirectory>>) -> Self {
        Self { directory, ..Self::default() }
    }

    /// Stores the members that have taken over, for the next start. A hung disk does not hold up the exit.
    pub(super) async fn store_successors(&self, successors: Vec<MemberId>) {
        let Some(directory) = self.directory.clone() else { return };
        let (stored, done) = tokio::sync::oneshot::channel();
        // This uses a plain thread, because the runtime would wait for a blocking task at the exit. The directory
        // reports a failure itself.
        let _ = std::thread::Builder::new()
            .spawn(move || stored.send(directory.store_successors(&successors, wall_ms())));
        let _ = tokio::time::timeout(STORED_WITHIN, done).await;
    }

    /// Waits until a retirement is stored, here and on the other members.
    pub(super) async fn finish_retirement(&mut self) {
        if let Some(retirement) = self.retirement.take() {
            let _ = tokio::time::timeout(RETIRED_WITHIN, retirement).await;
        }
    }

    pub(super) fn add_waiter(&mut self, reply: Reply, warnings: Vec<String>) {
        self.waiters.push((reply, warnings));
    }

    /// Begins to reset the connections of the last member.
    pub(super) fn begin_reset(&mut self, file: &Config, core: &mut Control, forwarder: &dyn Forwarder) {
        let connections = self.count_broken(file, core, forwarder);
        tracing::info!(connections, "leaving the cluster; resetting all connections");
        self.reset = Some(connections);
        core.begin_final_reset(Instant::now());
    }

    /// Handles the withdrawal of the VIPs. `before` is what the member advertised until then, and `is_withdrawing` is
    /// true while routers may still send to it.
    pub(super) fn handle_withdrawn(
        &mut self,
        now: Instant,
        before: &Advertisements,
        services: &[ServiceSpec],
        is_withdrawing: bool,
    ) -> &'static [LeaveStep] {
        self.withdrawn_at = Some(now);
        self.abandoned_vips = before.irreplaceable().collect();
        // A NAT service is lost with its gateway.
        for service in services {
            if service.gateway.is_some_and(|gateway| self.abandoned_vips.contains(&gateway)) {
                self.abandoned_vips.insert(service.address);
            }
        }
        let delay = if before.advertises_any() || is_withdrawing { WITHDRAWN_FOR } else { Duration::ZERO };
        self.sequence.handle_withdrawn(now, delay)
    }

    /// Counts the connections that break when this member exits, because no other member has acknowledged their
    /// records. Returns 0 without counting if it has a successor, and no client waits for the result. Connections
    /// that the operator has had reset do not count.
    pub(super) fn count_broken(&self, file: &Config, core: &Control, forwarder: &dyn Forwarder) -> u64 {
        let is_last = !has_successor(core.view(), file.member.id);
        let is_unwatched = !is_last && self.waiters.is_empty();
        if is_unwatched || self.reset.is_some() {
            return 0;
        }
        let replicator = core.replicator();
        let all = is_last || !file.cluster.replication;
        let mut held = 0;
        let mut unreplicated = 0;
        forwarder.visit(&RowSet::All, &mut |record| {
            if Counted::Established.includes(record, None) {
                held += 1;
                // A connection also breaks if no other member advertises its VIP, whoever has its record.
                let is_unreachable = self.abandoned_vips.contains(&record.key.destination_address());
                unreplicated += u64::from(all || is_unreachable || replicator.is_unprotected(&record.key));
            }
        });
        // A record in transfer to two holders counts twice, so the sum is capped.
        let in_transfer: usize =
            replicator.transfers().map(|transfer| transfer.total - transfer.acked + transfer.refused).sum();
        held.min(unreplicated + in_transfer as u64)
    }

    /// Sends the result of the leave to the waiting clients.
    pub(super) fn notify_waiters(self, name: &str, has_successor: bool, broken: u64, keeps_maps: bool) {
        let is_abandoned = !self.abandoned_vips.is_empty() && has_successor;
        let done = match broken {
            _ if let Some(reset) = self.reset => {
                let connections = counted(reset as usize, "connection", "connections");
                format!("{name} has left the cluster, and has reset {connections}")
            }
            _ if is_abandoned => {
                let connections = counted(broken as usize, "connection broke", "connections broke");
                format!("{name} has left the cluster; no other member advertises its VIPs, and {connections}")
            }
            0 => format!("{name} has left the cluster; no connections broke"),
            _ if keeps_maps => {
                let connections = counted(broken as usize, "connection breaks", "connections break");
                format!(
                    "{name} has left the cluster; no other member had the flow records, so {connections} unless it starts again within {}",
                    humantime::format_duration(KEPT_FOR)
                )
            }
            _ => {
                let connections = counted(broken as usize, "connection broke", "connections broke");
                format!(
                    "{name} has left the cluster; {connections} because no other member had the flow records"
                )
            }
        };
        for (waiter, warnings) in self.waiters {
            let _ = waiter.send(Ok(Done {
                done: done.clone(),
                warnings,
                changed: Some(true),
                broken: Some(broken),
                ..Done::default()
            }));
        }
    }
}

/// Logs what becomes of the `connections` that no other member has taken.
pub(super) fn log_stop(connections: u64, keeps_maps: bool) {
    if keeps_maps {
        let within = humantime::format_duration(KEPT_FOR);
        tracing::info!(connections, %within, "no other member has taken the connections; keeping the pinned maps for the next start");
    } else {
        tracing::warn!(
            connections,
            "no other member has taken the connections, and nothing is pinned; they break"
        );
    }
}
