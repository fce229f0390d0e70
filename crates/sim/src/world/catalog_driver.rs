//! Connects each member's catalog to simulated requests, disks and clocks, as `crates/services` connects it to real ones.
//!
//! Like the daemon's task, a member does one job at a time. It works on a draft, stores it, and only then publishes it.

use std::collections::VecDeque;
use std::time::Duration;

use phalanx_catalog::{Catalog, Delta, Pull, PullSchedule, ReplicaId};
use phalanx_flow::member::Liveness;
use phalanx_membership::{CatalogSummary, MemberState, MemberView};
use rand::RngExt as _;

use super::World;
use super::catalog_history::{Seen, WriteId};
use super::catalog_hosts::Stored;
use super::event::Event;
use crate::catalog_schedule::Edit;
use crate::faults::Fault;

/// The interval at which an idle member compares digests.
const COMPARE_EVERY: Duration = Duration::from_millis(200);
/// The time after which a member gives up a pull.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest time that a write to the disk takes.
const MAX_STORE_TIME: Duration = Duration::from_millis(30);

/// The catalog's part of a daemon.
pub(crate) struct Driver {
    /// The catalog that peers pull from.
    pub(super) published: Replica,
    pub(super) is_store_failing: bool,
    has_caught_up: bool,
    schedule: PullSchedule,
    waiting: VecDeque<Job>,
    running: Option<(Job, Replica)>,
    /// Identifies the request that the running job waits for. A late answer to an earlier one is ignored.
    request: u64,
}

/// A catalog, and the writes that it has merged.
#[derive(Clone)]
pub(super) struct Replica {
    pub(super) catalog: Catalog,
    pub(super) seen: Seen,
}

/// The work of a [`Driver`]. Peers are given by node index.
#[derive(Clone, Debug)]
pub(super) enum Job {
    /// Pull from a peer that gossips this digest.
    Compare { peer: usize, digest: u64 },
    /// Pull from the peer that accepted this write, and confirm it.
    Sync { peer: usize, write: WriteId },
    /// Change a service.
    Edit { service: usize, edit: Edit },
    /// Store this local write, and ask the peers to pull it.
    Announce(WriteId),
    /// Repeat a failed write to the disk.
    Store,
}

/// An input of a [`Driver`].
#[derive(Clone, Debug)]
pub(crate) enum Input {
    Timer,
    Pull {
        from: usize,
        life: u64,
        request: u64,
        pull: Pull,
    },
    Answer {
        request: u64,
        delta: Delta,
        seen: Seen,
    },
    TimedOut {
        request: u64,
    },
    Stored,
    Sync {
        from: usize,
        write: WriteId,
    },
    /// A peer has stored a write, on the disk with this number.
    Confirmed {
        from: usize,
        disk: u32,
        write: WriteId,
    },
}

impl Driver {
    pub(super) fn summary(&self) -> CatalogSummary {
        CatalogSummary {
            digest: self.published.catalog.digest(),
            latest_ms: self.published.catalog.latest_ms(),
            is_in_force: true,
            is_store_failing: self.is_store_failing,
            has_caught_up: self.has_caught_up,
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.running.is_none() && self.waiting.is_empty()
    }
}

impl World {
    /// Loads the stored catalog of a daemon that has just started.
    pub(super) fn start_catalog(&mut self, at: usize) {
        let is_reused = self.settings.fault == Some(Fault::ReplicaIdReused);
        let id = ReplicaId(if is_reused { at as u64 } else { self.catalog.rng.random() });
        let mut published = Replica { catalog: Catalog::new(id), seen: Seen::new() };
        if let Some(Stored { snapshot, seen }) = self.catalog.hosts[at].stored.clone() {
            published.catalog.merge(snapshot);
            published.seen = seen;
        }
        let Some(process) = self.nodes[at].process.as_mut() else { return };
        process.catalog = Some(Driver {
            published,
            is_store_failing: false,
            has_caught_up: false,
            schedule: PullSchedule::default(),
            waiting: VecDeque::new(),
            running: None,
            request: 0,
        });
        self.gossip_catalog(at);
        self.wake_catalog(at, COMPARE_EVERY, Input::Timer);
    }

    /// Handles an input, unless the daemon that it was meant for has exited.
    pub(super) fn catalog_input(&mut self, at: usize, life: u64, input: Input) {
        let is_current = self.nodes[at].life == life;
        let Some(driver) = self.driver(at).filter(|_| is_current) else { return };
        match input {
            Input::Timer => {
                if driver.is_idle() {
                    self.compare_digests(at);
                }
                self.wake_catalog(at, COMPARE_EVERY, Input::Timer);
            }
            Input::Pull { from, life, request, pull } => {
                let Replica { catalog, seen } = &driver.published;
                let answer = Input::Answer { request, delta: catalog.answer(&pull), seen: seen.clone() };
                if self.nodes[from].life == life {
                    self.send_catalog(at, from, answer);
                }
            }
            Input::Answer { request, delta, seen } if request == driver.request => {
                self.merge(at, delta, seen)
            }
            Input::TimedOut { request } if request == driver.request => {
                driver.request += 1;
                driver.running = None;
            }
            Input::Answer { .. } | Input::TimedOut { .. } => {}
            Input::Stored => {
                let Some((job, draft)) = driver.running.take() else { return };
                driver.published = draft;
                self.write_disk(at);
                self.finish_job(at, &job);
            }
            Input::Sync { from, write } => driver.waiting.push_back(Job::Sync { peer: from, write }),
            Input::Confirmed { from, disk, write } => self.catalog.acknowledge(write, from, disk),
        }
        self.start_jobs(at);
    }

    /// Queues an operator's edit, after a pull from the peer with the latest write.
    pub(super) fn request_edit(&mut self, at: usize, service: usize, edit: Edit) {
        let latest = self.catalog_peers(at, |_| true).into_iter().max_by_key(|(_, its)| its.latest_ms);
        let Some(driver) = self.driver(at).filter(|driver| driver.has_caught_up) else { return };
        if let Some((peer, its)) = latest.filter(|(_, its)| its.latest_ms > driver.summary().latest_ms) {
            driver.waiting.push_back(Job::Compare { peer: peer as usize, digest: its.digest });
        }
        driver.waiting.push_back(Job::Edit { service, edit });
        if self.nodes[at].runs() {
            self.start_jobs(at);
        }
    }

    pub(super) fn driver(&mut self, at: usize) -> Option<&mut Driver> {
        self.nodes[at].process.as_mut()?.catalog.as_mut()
    }

    fn compare_digests(&mut self, at: usize) {
        let is_active = |member: &MemberView| member.known && member.state != MemberState::Joining;
        let digests = |peers: Vec<(u32, CatalogSummary)>| -> Vec<(u32, u64)> {
            peers.into_iter().map(|(peer, its)| (peer, its.digest)).collect()
        };
        let (all, active) =
            (digests(self.catalog_peers(at, |_| true)), digests(self.catalog_peers(at, is_active)));
        let process = self.nodes[at].process.as_ref();
        let has_cluster = process.is_some_and(|process| process.last_view.members.iter().any(is_active));
        let ignores_digests = self.settings.fault == Some(Fault::DigestsIgnored);
        let Some(driver) = self.driver(at) else { return };
        let own = driver.published.catalog.digest();
        let due = driver.schedule.poll_peer(own, &all).filter(|_| !ignores_digests || !driver.has_caught_up);
        if let Some(&(peer, digest)) = all.iter().find(|(peer, _)| Some(*peer) == due) {
            driver.waiting.push_back(Job::Compare { peer: peer as usize, digest });
        }
        driver.waiting.extend(driver.is_store_failing.then_some(Job::Store));
        driver.has_caught_up |= has_cluster && driver.schedule.has_caught_up(own, &active);
        self.gossip_catalog(at);
    }

    /// Returns the node indexes and gossiped summaries of the reachable peers that are `wanted`.
    fn catalog_peers(&self, at: usize, wanted: impl Fn(&MemberView) -> bool) -> Vec<(u32, CatalogSummary)> {
        let members = self.nodes[at].process.iter().flat_map(|process| &process.last_view.members);
        let peers =
            members.filter(|member| member.id != self.nodes[at].id && member.liveness == Liveness::Alive);
        let summary = |member: &MemberView| Some((self.node_of(member.id)? as u32, member.metadata.catalog?));
        peers.filter(|member| wanted(member)).filter_map(summary).collect()
    }

    /// Starts waiting jobs until one has to wait for a peer or the disk.
    fn start_jobs(&mut self, at: usize) {
        while let Some(driver) = self.driver(at).filter(|driver| driver.running.is_none())
            && let Some(job) = driver.waiting.pop_front()
        {
            let mut draft = driver.published.clone();
            match job {
                Job::Compare { peer, .. } | Job::Sync { peer, .. } => {
                    self.pull(at, peer, draft.catalog.pull(), job, draft)
                }
                Job::Edit { service, edit } => {
                    if let Some(write) = self.write_edit(at, &mut draft, service, &edit) {
                        self.store(at, Job::Announce(write), draft);
                    }
                }
                Job::Announce(_) | Job::Store => self.store(at, job, draft),
            }
        }
    }

    fn pull(&mut self, at: usize, peer: usize, pull: Pull, job: Job, draft: Replica) {
        let life = self.nodes[at].life;
        let Some(driver) = self.driver(at) else { return };
        driver.running = Some((job, draft));
        let request = driver.request;
        self.send_catalog(at, peer, Input::Pull { from: at, life, request, pull });
        self.wake_catalog(at, REQUEST_TIMEOUT, Input::TimedOut { request });
    }

    fn merge(&mut self, at: usize, delta: Delta, seen: Seen) {
        let Some(driver) = self.driver(at) else { return };
        driver.request += 1;
        let Some((job @ (Job::Compare { peer, .. } | Job::Sync { peer, .. }), mut draft)) =
            driver.running.take()
        else {
            return;
        };
        let merged = draft.catalog.merge(delta);
        draft.seen.extend(seen);
        let is_unchanged = draft.catalog.digest() == driver.published.catalog.digest();
        self.catalog.history.overwritten += merged.overwritten.len() as u64;
        if merged.needs_snapshot && self.settings.fault != Some(Fault::SnapshotNotPulled) {
            self.pull(at, peer, Pull::SNAPSHOT, job, draft);
        } else if is_unchanged {
            self.finish_job(at, &job);
        } else {
            self.store(at, job, draft);
        }
    }

    fn store(&mut self, at: usize, job: Job, mut draft: Replica) {
        draft.catalog.expire(self.read_wall_clock(at));
        let Some(driver) = self.driver(at) else { return };
        driver.running = Some((job, draft));
        let takes = self.catalog.rng.random_range(Duration::ZERO..MAX_STORE_TIME);
        self.wake_catalog(at, takes, Input::Stored);
    }

    fn finish_job(&mut self, at: usize, job: &Job) {
        let disk = self.catalog.hosts[at].disk;
        let Some(driver) = self.driver(at) else { return };
        let (own, is_stored) = (driver.published.catalog.digest(), !driver.is_store_failing);
        match *job {
            Job::Compare { peer, digest } => driver.schedule.handle_pulled(peer as u32, digest, own),
            Job::Sync { peer, write } if is_stored => {
                self.send_catalog(at, peer, Input::Confirmed { from: at, disk, write });
            }
            Job::Announce(write) => {
                if is_stored {
                    self.catalog.acknowledge(write, at, disk);
                }
                for (peer, _) in self.catalog_peers(at, |_| true) {
                    self.send_catalog(at, peer as usize, Input::Sync { from: at, write });
                }
            }
            Job::Sync { .. } | Job::Edit { .. } | Job::Store => {}
        }
        self.log(|| format!("m{} has catalog {own:016x} after {job:?}", at + 1));
        self.gossip_catalog(at);
    }

    /// Publishes the member's summary in its metadata, if it has changed.
    fn gossip_catalog(&mut self, at: usize) {
        let Some(process) = self.nodes[at].process.as_mut() else { return };
        let summary = process.catalog.as_ref().map(Driver::summary);
        if std::mem::replace(&mut process.metadata.catalog, summary) != summary {
            let metadata = process.metadata.clone();
            self.with_membership(at, |membership, clock| drop(membership.update_metadata(clock, metadata)));
        }
    }

    /// Sends a request or a reply to the peer's current daemon. It is lost in a partition.
    fn send_catalog(&mut self, from: usize, to: usize, input: Input) {
        if self.linked(from, to) {
            let late = self.latency_between(from, to);
            self.wake_catalog(to, late, input);
        }
    }

    fn wake_catalog(&mut self, node: usize, after: Duration, input: Input) {
        self.push_in(after, Event::Catalog { node, life: self.nodes[node].life, input: Box::new(input) });
    }
}
