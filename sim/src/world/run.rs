//! The phases of a run, and its report.

use std::collections::BTreeMap;
use std::hash::Hasher as _;
use std::time::Duration;

use phalanx_flow::MemberId;
use phalanx_flow::member::Liveness;
use phalanx_membership::MemberState;
use phalanx_replication::Ranking as _;
use rand::RngExt as _;

use super::catalog_history::WriteCounts;
use super::event::Event;
use super::node::Node;
use super::traffic::Phase;
use super::{Crashes, SAMPLE, World};
use crate::checks::Violation;
use crate::schedule::{self, Change, FLOWS_FROM, ROUND, ROUND_FROM, Schedule};
use crate::settings::Balancer;

/// The time allowed after the last change until all members agree, transfers are complete and handover windows are
/// closed. See `docs/contributing/testing.md`.
pub(crate) const CONVERGENCE_LIMIT: Duration = Duration::from_secs(45);

/// The time allowed for the cold start of a large or WAN cluster.
const COLD_START_LIMIT: Duration = Duration::from_secs(120);

/// The wait between convergence and the checks on the settled cluster.
const REST: Duration = Duration::from_secs(2);

/// All records must be gone this many idle timeouts after traffic ends. That covers the timeout itself, the dormancy,
/// idle queries to other holders (owners or backups), and slack.
const FORGOTTEN_AFTER: u32 = 8;

/// The results of a run.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// The run's seed.
    pub seed: u64,
    /// The violations that the checkers found.
    pub violations: Vec<Violation>,
    /// Connections opened.
    pub opened: u64,
    /// Broken connections by the kind of the preceding change: \[avoidable, unavoidable\].
    pub broken_by: BTreeMap<&'static str, [u64; 2]>,
    /// The time at which each connection broke.
    pub broken_at: Vec<Duration>,
    /// The times at which a member dropped a packet because it had no authority to decide, for example without a lease.
    pub undecided_at: Vec<Duration>,
    /// The changes that were applied.
    pub schedule: Schedule,
    /// Each suspicion's time, suspecting node and suspected node.
    pub suspicions: Vec<(Duration, usize, usize)>,
    /// The longest time that a TCP client waited for a reply.
    pub longest_stall: Duration,
    /// The times at which a UDP client repeated the first datagram of a flow, because it had no reply.
    pub queries_repeated_at: Vec<Duration>,
    /// The number of flows whose owner and first backup died before either failure was detected, and of those that
    /// broke.
    pub orphans: [u64; 2],
    /// The crashes of members.
    pub crashes: Crashes,
    /// The number of live flows when the changes under test began.
    pub live: usize,
    /// The number of those live flows that were not on their hashed backend.
    pub off_hash: usize,
    /// The time from the last change until the cluster had settled.
    pub converged_in: Option<Duration>,
    /// The number of packet decisions.
    pub packets: u64,
    /// The number of hand-offs.
    pub hand_offs: u64,
    /// The number of ICMP errors that reached the right backend, and the wrong one.
    pub errors: [u64; 2],
    /// With source NAT, the number of segments that reached another client.
    pub foreign_segments: u64,
    /// With source NAT, what became of refusals and of ended connections.
    pub sources: super::SourceCounts,
    /// The writes to the service catalog.
    pub catalog_writes: WriteCounts,
    /// A hash of the whole run: the time of every event, and every byte sent between members.
    pub trace: u64,
    /// The run's length in virtual time.
    pub virtual_time: Duration,
    /// The run's length in real time.
    pub took: Duration,
    /// The event log, if it was requested.
    pub event_log: Vec<(Duration, String)>,
}

impl Report {
    /// Returns the number of connections that broke avoidably.
    pub fn broken(&self) -> u64 {
        self.broken_by.values().map(|[avoidable, _]| avoidable).sum()
    }

    /// Returns the number of connections that broke since `from`, including excused ones.
    pub fn broken_since(&self, from: Duration) -> u64 {
        self.broken_at.iter().filter(|at| **at >= from).count() as u64
    }

    /// Returns the number of connections that broke unavoidably, for example because all holders (owner and backups)
    /// were lost.
    pub fn lost(&self) -> u64 {
        self.broken_by.values().map(|[_, lost]| lost).sum()
    }
}

impl World {
    /// Runs the simulation to its end.
    pub fn run(mut self) -> Report {
        let mut report = Report { seed: self.settings.seed, ..Report::default() };
        self.push(SAMPLE, Event::Sample);
        self.run_for(FLOWS_FROM);
        if self.settings.waits_for_cold_start() {
            while self.now < COLD_START_LIMIT && self.disagreement().is_some() {
                self.run_for(SAMPLE);
            }
            self.plan_changes(self.now - FLOWS_FROM);
        }
        if self.settings.rounds > 1 {
            for round in 0..self.settings.rounds {
                self.begin_round(round);
                self.round(&mut report);
                self.run_until(ROUND * (round + 1));
            }
        } else {
            self.round(&mut report);
        }
        report.virtual_time = self.now;
        report.sources = self.count_sources();
        report.trace = self.trace.finish();
        report.violations = std::mem::take(&mut self.findings.violations);
        report.opened = self.opened;
        report.broken_by = self.broken_by;
        report.schedule = self.schedule;
        report.suspicions = self.suspicions;
        report.longest_stall = self.longest_stall;
        report.queries_repeated_at = self.queries_repeated_at;
        report.broken_at = self.broken_at;
        let broken = self.orphans.iter().filter(|flow| self.flows[**flow].broken).count();
        report.orphans = [self.orphans.len() as u64, broken as u64];
        report.crashes = self.crashes;
        report.packets = self.packets;
        report.undecided_at = self.undecided_at;
        report.hand_offs = self.hand_offs;
        report.catalog_writes = WriteCounts::from(&self.catalog.history);
        report.errors = self.errors;
        report.foreign_segments = self.foreign_segments;
        report.event_log = self.event_log.unwrap_or_default();
        report
    }

    /// Schedules the changes for one round of a multi-day run.
    fn begin_round(&mut self, round: u32) {
        self.ending = false;
        let up: Vec<bool> = self.nodes.iter().map(|node| node.process.is_some()).collect();
        let usable: Vec<bool> = self.backends.iter().map(|backend| backend.usable && backend.alive).collect();
        self.plan_from_now(schedule::round(&self.settings, round, &up, &usable));
    }

    /// Adds changes to the schedule, with times relative to now.
    pub(super) fn plan_from_now(&mut self, changes: Schedule) {
        for (after, change) in changes {
            self.push(self.now + after, Event::Change(self.schedule.len()));
            self.schedule.push((self.now + after, change));
        }
    }

    /// Runs one round: opens connections, applies the changes, lets the cluster settle, and ends all connections.
    fn round(&mut self, report: &mut Report) {
        let flows = self.settings.flows;
        self.open(flows, Duration::from_secs(2));
        if self.settings.icmp.is_some() {
            self.push_in(Duration::from_secs(2), Event::IcmpTurn);
        }
        // In a multi-day run, the backend changes come well before the changes under test.
        let days = self.settings.rounds > 1;
        let after = self.now + if days { ROUND_FROM - SAMPLE } else { Duration::from_secs(5) };
        let first = self.schedule.iter().map(|(at, _)| *at).find(|at| *at > after);
        if let Some(first) = first {
            self.run_until(first - Duration::from_millis(1));
        }
        (report.live, report.off_hash) = self.off_hash();
        let last = self.schedule.last().map(|(at, _)| *at).unwrap_or_default();
        self.run_until(last);
        if self.settings.is_trial {
            return;
        }
        if let Some(length) = self.settings.chaos {
            self.run_chaos(length);
            (report.live, report.off_hash) = self.off_hash();
        }
        self.repair();
        if self.settings.balancer != Balancer::Phalanx {
            return self.run_for(Duration::from_secs(10));
        }
        let from = self.now;
        // Chaos runs use the daemon's linger time, which keeps handover windows open for longer.
        let bound = CONVERGENCE_LIMIT * self.settings.slowness()
            + self.settings.chaos.map_or(Duration::ZERO, |_| self.settings.linger);
        while self.now < from + bound && self.disagreement().is_some() {
            self.run_for(SAMPLE);
        }
        match self.disagreement() {
            None => {
                report.converged_in = Some(report.converged_in.unwrap_or_default().max(self.now - from));
            }
            Some(reason) => {
                self.findings.violate_as("converges", self.now, format!("after {bound:?}: {reason}"));
            }
        }
        self.run_for(if self.settings.pauses { self.settings.idle * 2 } else { REST });
        if self.settings.coordination {
            // The last change may be a backend's failure, whose silent clients are probed for this long.
            self.run_for(Duration::from_secs(3));
        }
        self.check(|checker, world, findings| checker.on_settled(world, findings));
        self.end_traffic();
        let end = self.now + self.settings.idle * FORGOTTEN_AFTER;
        self.run_for(self.settings.linger);
        while self.now < end && !self.is_empty() {
            self.run_for(SAMPLE * 4);
        }
        // Wait until the end of the last flow is acknowledged.
        self.run_for(Duration::from_secs(1));
        self.check(|checker, world, findings| checker.on_drained(world, findings));
    }

    /// Returns the latest creation time that any member has for the flow, or 0.
    pub(crate) fn created_at_of(&self, key: &phalanx_flow::FlowKey) -> u64 {
        let records = self.nodes.iter().filter_map(|node| node.forwarder.as_ref());
        let timestamps = records.filter_map(|forwarder| phalanx_forwarder::FlowTable::get(&**forwarder, key));
        timestamps.map(|record| record.created_at).max().unwrap_or_default()
    }

    /// Records the live flows whose owner and first backup in the current row table are both dead. It runs after each
    /// crash.
    pub(super) fn note_orphans(&mut self) {
        let Some(table) = self
            .running()
            .find_map(|node| self.nodes[node].process.as_ref())
            .map(|process| process.control.planner().rows.current())
        else {
            return;
        };
        let gone = |id: Option<MemberId>| {
            id.and_then(|id| self.node_of(id)).is_some_and(|node| self.nodes[node].process.is_none())
        };
        let orphans = self.flows.iter().enumerate().filter(|(_, flow)| {
            let [owner, backup, _] = table.holders(table.row_of(&flow.key, self.created_at_of(&flow.key)));
            flow.is_live() && gone(owner) && gone(backup)
        });
        let orphans: Vec<usize> = orphans.map(|(number, _)| number).collect();
        self.orphans.extend(orphans);
    }

    fn run_until(&mut self, at: Duration) {
        if at > self.now {
            self.run_for(at - self.now);
        }
    }

    /// Undoes the faults that the schedule left behind: heals partitions, restarts crashed daemons, and waits for
    /// pauses to end.
    fn repair(&mut self) {
        self.run_for(Duration::from_millis(500));
        let without_daemon: Vec<usize> = (0..self.nodes.len())
            .filter(|node| self.nodes[*node].process.is_none() && self.nodes[*node].forwarder.is_some())
            .collect();
        let nobody = self.nodes.iter().all(|node| node.process.is_none());
        let mut repairs = vec![Change::Heal];
        repairs.extend(without_daemon.into_iter().map(Change::Adopt));
        if nobody && self.settings.balancer == Balancer::Phalanx {
            repairs.push(Change::Start(0));
        }
        for change in repairs {
            self.schedule.push((self.now, change));
            let index = self.schedule.len() - 1;
            self.dispatch(Event::Change(index));
        }
        let longest = Duration::from_secs(10);
        let until = self.now + longest;
        while self.now < until
            && self.nodes.iter().any(|node| node.is_stalled() || node.leaving && node.process.is_some())
        {
            self.run_for(SAMPLE);
        }
    }

    /// Returns the reason why the cluster has not settled yet.
    pub fn disagreement(&self) -> Option<String> {
        let is_busy = |node: &Node| {
            let (name, control) = (node.id, &node.process.as_ref()?.control);
            // Handover windows stay open while no member is ranked.
            if control.in_handover() && self.ranked() > 0 {
                return Some(format!("m{name} has its handover window open"));
            }
            control.is_sweeping().then(|| format!("m{name} has entries to sweep"))
        };
        self.why_not_protected()
            .or_else(|| self.nodes.iter().find_map(is_busy))
            .or_else(|| self.catalog_disagreement())
    }

    /// Returns the reason why the cluster cannot tolerate the loss of a member yet.
    pub(super) fn why_not_protected(&self) -> Option<String> {
        let mut digest = None;
        let count = self.nodes.iter().filter(|node| node.process.is_some()).count();
        for (at, node) in self.nodes.iter().enumerate() {
            let name = at + 1;
            if node.is_stalled() {
                return Some(format!("m{name} is paused"));
            }
            let Some(process) = &node.process else { continue };
            if process.metadata.weight != node.weight {
                return Some(format!("m{name} has not announced its weight yet"));
            }
            if process.membership.state() != MemberState::Active {
                return Some(format!("m{name} is {:?}", process.membership.state()));
            }
            let view = process.membership.view();
            if *digest.get_or_insert(view.digest) != view.digest || view.members.len() != count {
                return Some(format!(
                    "m{name} has a different view: {} of {count} members",
                    view.members.len()
                ));
            }
            if let Some(other) =
                view.members.iter().find(|other| !other.known || other.liveness != Liveness::Alive)
            {
                return Some(format!("m{name} considers m{} {:?}", other.id, other.liveness));
            }
            if view.pending.is_some() {
                return Some(format!("m{name} has a pending membership change"));
            }
            if process.control.replicator().transfers().next().is_some() {
                return Some(format!("m{name} is sending transfer tables"));
            }
            if count > 1 && process.links.len() + 1 < count {
                return Some(format!("m{name} is not connected to all peers"));
            }
            let replicator = process.control.replicator();
            // In chaos runs connections open so often that some always await their backup's acknowledgement.
            let is_unprotected = match self.settings.chaos {
                Some(_) => {
                    self.settings.replication && replicator.lacks_backups(node.clock(self.epoch, self.now))
                }
                None => replicator.unprotected() > 0,
            };
            if self.settings.cramped.is_none() && is_unprotected && self.ranked() > 1 {
                let first = self.flows.iter().position(|flow| replicator.is_unprotected(&flow.key));
                let record = first.zip(node.forwarder.as_ref()).and_then(|(flow, forwarder)| {
                    phalanx_forwarder::FlowTable::get(&**forwarder, &self.flows[flow].key)
                });
                return Some(format!(
                    "m{name} has {} unprotected flows, flow {first:?} among them: {record:?}",
                    replicator.unprotected()
                ));
            }
        }
        None
    }

    /// Returns the number of members that own rows. If all weights are 0, every running member does.
    pub fn ranked(&self) -> usize {
        let running = || self.nodes.iter().filter(|node| node.process.is_some());
        let weighted = running().filter(|node| node.weight > 0).count();
        if weighted > 0 { weighted } else { running().count() }
    }

    /// Makes all clients end their connections.
    fn end_traffic(&mut self) {
        self.log(|| "-- all clients close".to_owned());
        self.ending = true;
        for flow in 0..self.flows.len() {
            if self.flows[flow].phase == Phase::Opening {
                self.flows[flow].phase = Phase::Over;
                self.flows[flow].stop_waiting();
            }
            let late = self.traffic.random_range(Duration::ZERO..Duration::from_secs(1));
            self.client_timer(flow, late);
        }
        self.run_for(Duration::from_secs(4));
        // Clients that are still waiting for a reply give up.
        for flow in &mut self.flows {
            flow.phase = Phase::Over;
            flow.stop_waiting();
        }
    }

    /// Returns true if no member has any record.
    fn is_empty(&self) -> bool {
        self.nodes.iter().filter_map(|node| node.forwarder.as_ref()).all(|forwarder| {
            let counters = phalanx_forwarder::Forwarder::counters(&**forwarder);
            counters.flows + counters.dormant + counters.half_open + counters.cached == 0
        })
    }
}
