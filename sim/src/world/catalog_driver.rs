//! Connects each member's catalog task to simulated requests, disks and clocks, as `crates/services` connects it to real
//! ones.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Waker};
use std::time::Duration;

use phalanx_catalog::{Answer, Catalog, Origin, Peer, Presence, Pull, ReplicaId};
use phalanx_flow::MemberId;
use phalanx_flow::member::Liveness;
use phalanx_membership::{CatalogSummary, MemberState, MemberView};
use rand::RngExt as _;

use super::World;
use super::catalog_daemon::{self, Effect, Job, Mailbox};
use super::catalog_history::{EditId, Seen};
use super::catalog_hosts::Stored;
use super::event::Event;
use crate::catalog_schedule::Edit;
use crate::faults::Fault;

/// The interval at which an idle member compares digests.
const COMPARE_EVERY: Duration = Duration::from_millis(200);
/// The time after which a member gives up a request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest time that a write to the disk takes.
const MAX_STORE_TIME: Duration = Duration::from_millis(30);

/// The catalog's part of a daemon.
pub(crate) struct Driver {
    task: Pin<Box<dyn Future<Output = ()>>>,
    pub(super) mailbox: Rc<RefCell<Mailbox>>,
    /// The edits that the published catalog has merged.
    pub(super) seen: Seen,
    /// The edits in the answers that the task has received since it last committed.
    fetched: Seen,
    /// The edits that this daemon has accepted.
    announced: Seen,
    pub(super) is_store_failing: bool,
    /// The answers of the running fetch, by member ID.
    answers: BTreeMap<u32, Option<Answer>>,
    /// Identifies the effect that the task waits for. A late result of an earlier one is ignored.
    effect: u64,
}

/// An input of a [`Driver`]. Peers are given by node index.
#[derive(Clone, Debug)]
pub(crate) enum Input {
    Timer,
    Pull {
        from: usize,
        life: u64,
        effect: u64,
        pull: Pull,
    },
    Answer {
        from: u32,
        effect: u64,
        answer: Answer,
        seen: Seen,
    },
    /// A sleep has ended, or a fetch has timed out.
    Ended {
        effect: u64,
    },
    /// This catalog, which may have a local edit, has reached the disk.
    Stored {
        catalog: Catalog,
        edit: Option<EditId>,
    },
    Sync {
        from: usize,
        edit: EditId,
    },
    /// A peer has stored an edit, on the disk with this number.
    Confirmed {
        from: usize,
        disk: u32,
        edit: EditId,
    },
}

impl Driver {
    fn summary(&self) -> CatalogSummary {
        let mailbox = self.mailbox.borrow();
        CatalogSummary {
            digest: mailbox.published.digest(),
            latest_ms: mailbox.published.latest_ms(),
            is_in_force: true,
            is_store_failing: self.is_store_failing,
            has_caught_up: mailbox.has_caught_up,
        }
    }

    /// Lets the task go on after an effect.
    fn end_effect(&mut self) {
        self.effect += 1;
        let answers = std::mem::take(&mut self.answers).into_values();
        self.mailbox.borrow_mut().result =
            Some(answers.map(|answer| answer.ok_or_else(|| "timeout".to_owned())).collect());
    }
}

impl World {
    /// Loads the stored catalog of a daemon that has just started.
    pub(super) fn start_catalog(&mut self, at: usize) {
        let is_reused = self.settings.fault == Some(Fault::ReplicaIdReused);
        let id = ReplicaId(if is_reused { at as u64 } else { self.catalog.rng.random() });
        let (mut catalog, mut seen) = (Catalog::new(id), Seen::new());
        if let Some(Stored { snapshot, seen: stored }) = self.catalog.hosts[at].stored.clone() {
            catalog.merge(snapshot);
            seen = stored;
        }
        let (member, mailbox) = (self.nodes[at].id.0, Rc::new(RefCell::new(Mailbox::new(catalog))));
        let Some(process) = self.nodes[at].process.as_mut() else { return };
        process.catalog = Some(Driver {
            task: Box::pin(catalog_daemon::run(member, Rc::clone(&mailbox))),
            mailbox,
            seen,
            fetched: Seen::new(),
            announced: Seen::new(),
            is_store_failing: false,
            answers: BTreeMap::new(),
            effect: 0,
        });
        self.gossip_catalog(at);
        self.wake_catalog(at, COMPARE_EVERY, Input::Timer);
    }

    /// Handles an input, unless the daemon that it was meant for has exited.
    pub(super) fn catalog_input(&mut self, at: usize, life: u64, input: Input) {
        let (is_current, id, fault) = (self.nodes[at].life == life, self.nodes[at].id.0, self.settings.fault);
        let wall_ms = Some(self.read_wall_clock(at));
        let Some(driver) = self.driver(at).filter(|_| is_current) else { return };
        match input {
            Input::Timer => {
                let is_idle = driver.mailbox.borrow().is_idle;
                driver.mailbox.borrow_mut().jobs.extend(is_idle.then_some(Job::Compare));
                if driver.is_store_failing {
                    self.write_disk(at);
                }
                self.wake_catalog(at, COMPARE_EVERY, Input::Timer);
            }
            Input::Pull { from, life, effect, pull } => {
                let (delta, ticket) =
                    (driver.mailbox.borrow().published.answer(&pull), driver.mailbox.borrow().ticket);
                let ticket = ticket.filter(|_| fault != Some(Fault::TicketsHidden));
                let answer = Answer { delta, ticket, wall_ms, origin: Origin::Own };
                let answer = Input::Answer { from: id, effect, answer, seen: driver.seen.clone() };
                if self.nodes[from].life == life
                    && (pull != Pull::SNAPSHOT || fault != Some(Fault::SnapshotNotPulled))
                {
                    self.send_catalog(at, from, answer);
                }
            }
            Input::Answer { from, effect, answer, seen } if effect == driver.effect => {
                driver.answers.insert(from, Some(answer));
                driver.fetched.extend(seen);
                if driver.answers.values().all(Option::is_some) {
                    driver.end_effect();
                }
            }
            Input::Ended { effect } if effect == driver.effect => driver.end_effect(),
            Input::Answer { .. } | Input::Ended { .. } => {}
            Input::Stored { catalog, edit } => {
                let digest = catalog.digest();
                driver.mailbox.borrow_mut().published = catalog;
                driver.seen.extend(std::mem::take(&mut driver.fetched).into_iter().chain(edit));
                driver.end_effect();
                self.write_disk(at);
                self.log(|| format!("m{id} has catalog {digest:016x}"));
                edit.into_iter().for_each(|edit| self.announce(at, edit));
            }
            Input::Sync { from, edit } => {
                driver.mailbox.borrow_mut().jobs.push_back(Job::Sync { peer: from as u32 + 1, edit })
            }
            Input::Confirmed { from, disk, edit } if driver.announced.contains(&edit) => {
                self.catalog.acknowledge(edit, from, disk)
            }
            // The command has ended with the daemon that accepted it.
            Input::Confirmed { .. } => {}
        }
        self.run_catalog_task(at);
    }

    /// Queues an operator's edit.
    pub(super) fn request_edit(&mut self, at: usize, service: usize, edit: Edit) {
        let Some(driver) = self.driver(at) else { return };
        driver.mailbox.borrow_mut().jobs.push_back(Job::Edit { service, edit });
        if self.nodes[at].runs() {
            self.run_catalog_task(at);
        }
    }

    pub(super) fn driver(&mut self, at: usize) -> Option<&mut Driver> {
        self.nodes[at].process.as_mut()?.catalog.as_mut()
    }

    /// Runs the task until it has to wait, and begins what it waits for.
    fn run_catalog_task(&mut self, at: usize) {
        let (wall_ms, id) = (self.read_wall_clock(at), self.nodes[at].id);
        let Some(process) = self.nodes[at].process.as_mut() else { return };
        let (view, Some(driver)) = (&process.last_view, &mut process.catalog) else { return };
        let own = driver.summary();
        let hides_digests = own.has_caught_up && self.settings.fault == Some(Fault::DigestsIgnored);
        let is_active = |member: &MemberView| member.known && member.state != MemberState::Joining;
        let peer = |member: &MemberView| {
            let digest = if hides_digests { own.digest } else { member.metadata.catalog?.digest };
            Some(Peer {
                is_remote: false,
                id: member.id.0,
                is_active: is_active(member),
                is_alive: member.liveness == Liveness::Alive,
                digest,
            })
        };
        let mut mailbox = driver.mailbox.borrow_mut();
        mailbox.peers = view.members.iter().filter(|member| member.id != id).filter_map(peer).collect();
        mailbox.wall_ms = wall_ms;
        mailbox.presence = match (view.get(id).is_some_and(is_active), view.members.iter().any(is_active)) {
            (true, _) => Presence::Active,
            (false, true) => Presence::Joining,
            (false, false) => Presence::Searching,
        };
        drop(mailbox);
        let _ = driver.task.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        let (effect, number) = (driver.mailbox.borrow_mut().effect.take(), driver.effect);
        if let Some(effect) = effect {
            self.begin_effect(at, number, effect);
        }
        self.gossip_catalog(at);
    }

    fn begin_effect(&mut self, at: usize, number: u64, effect: Effect) {
        let (life, disk) = (self.nodes[at].life, self.catalog.hosts[at].disk);
        let store_time = self.catalog.rng.random_range(Duration::ZERO..MAX_STORE_TIME);
        let Some(driver) = self.driver(at) else { return };
        let ends_in = match effect {
            Effect::Fetch(peers, pull) => {
                driver.answers = peers.iter().map(|peer| (*peer, None)).collect();
                for peer in peers.iter().filter_map(|peer| self.node_of(MemberId(*peer))).collect::<Vec<_>>()
                {
                    self.send_catalog(
                        at,
                        peer,
                        Input::Pull { from: at, life, effect: number, pull: pull.clone() },
                    );
                }
                if peers.is_empty() { Duration::ZERO } else { REQUEST_TIMEOUT }
            }
            Effect::Sleep(time) => time,
            Effect::Confirm { peer, edit } => {
                if !driver.is_store_failing {
                    self.send_catalog(at, peer as usize - 1, Input::Confirmed { from: at, disk, edit });
                }
                Duration::ZERO
            }
            Effect::Commit(catalog, pulled) => {
                self.catalog.history.overwritten += pulled.conflicts.len() as u64;
                return self.wake_catalog(at, store_time, Input::Stored { catalog, edit: None });
            }
            Effect::Write { service, edit, is_ordered } => {
                // What the task has fetched without committing, it had already.
                driver.seen.extend(std::mem::take(&mut driver.fetched));
                let (mut catalog, seen) = (driver.mailbox.borrow().published.clone(), driver.seen.clone());
                let edit = self.write_edit(at, (&mut catalog, seen), service, edit, is_ordered);
                return self.wake_catalog(at, store_time, Input::Stored { catalog, edit: Some(edit) });
            }
        };
        self.wake_catalog(at, ends_in, Input::Ended { effect: number });
    }

    /// Asks the peers to pull a local edit, which is published.
    fn announce(&mut self, at: usize, edit: EditId) {
        let disk = self.catalog.hosts[at].disk;
        let Some(driver) = self.driver(at) else { return };
        driver.announced.insert(edit);
        let (peers, is_stored) = (driver.mailbox.borrow().peers.clone(), !driver.is_store_failing);
        let active = peers.iter().filter(|peer| peer.is_active).map(|peer| peer.id as usize - 1);
        self.catalog.history.edits[edit].awaited.extend(active);
        if is_stored {
            self.catalog.acknowledge(edit, at, disk);
        }
        for peer in peers {
            self.send_catalog(at, peer.id as usize - 1, Input::Sync { from: at, edit });
        }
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
