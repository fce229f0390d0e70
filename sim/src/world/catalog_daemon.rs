//! A daemon's catalog task. It runs the real [`Coordinator`] as a future, which the world polls.
//!
//! The task leaves each thing that takes time as an [`Effect`] in its [`Mailbox`], and goes on when the world has put
//! the result there. Like the real one, it does one job at a time.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use phalanx_catalog::{
    Answer, Catalog, Coordinator, CoordinatorHost, Origin, Peer, Presence, Pull, Pulled, Ticket,
};

use super::catalog_history::EditId;
use crate::catalog_schedule::Edit;

/// The work of the task. Peers are given by member ID.
#[derive(Clone, Debug)]
pub(super) enum Job {
    /// Pull from a peer whose digest differs.
    Compare,
    /// Pull from the peer that accepted this edit, and confirm it.
    Sync { peer: u32, edit: EditId },
    /// Change a service.
    Edit { service: usize, edit: Edit },
}

/// What the task asks of the world.
pub(super) enum Effect {
    Fetch(Vec<u32>, Pull),
    /// Make an operator's edit to the published catalog, store it and publish it.
    Write {
        service: usize,
        edit: Edit,
        is_ordered: bool,
    },
    /// Store this catalog and publish it.
    Commit(Catalog, Pulled),
    Sleep(Duration),
    Confirm {
        peer: u32,
        edit: EditId,
    },
}

/// What the task and the world share.
pub(super) struct Mailbox {
    pub(super) jobs: VecDeque<Job>,
    pub(super) is_idle: bool,
    pub(super) effect: Option<Effect>,
    /// The effect has ended, with these answers if it was a fetch.
    pub(super) result: Option<Vec<Result<Answer, String>>>,
    /// The catalog that peers pull from.
    pub(super) published: Catalog,
    pub(super) ticket: Option<Ticket>,
    pub(super) has_caught_up: bool,
    pub(super) peers: Vec<Peer>,
    pub(super) presence: Presence,
    pub(super) wall_ms: u64,
}

impl Mailbox {
    pub(super) const fn new(published: Catalog) -> Self {
        Self {
            jobs: VecDeque::new(),
            is_idle: true,
            effect: None,
            result: None,
            published,
            ticket: None,
            has_caught_up: false,
            peers: Vec::new(),
            presence: Presence::Searching,
            wall_ms: 0,
        }
    }
}

struct Task {
    mailbox: Rc<RefCell<Mailbox>>,
    catalog: Catalog,
}

/// Runs the task of `member` for ever.
pub(super) async fn run(member: u32, mailbox: Rc<RefCell<Mailbox>>) {
    let catalog = mailbox.borrow().published.clone();
    let (mut task, mut coordinator) = (Task { mailbox, catalog }, Coordinator::default());
    loop {
        match task.next_job().await {
            Job::Compare => drop(coordinator.compare(&mut task).await),
            Job::Sync { peer, edit } => {
                if coordinator.pull(&mut task, peer).await.is_ok() {
                    task.perform(Effect::Confirm { peer, edit }).await;
                }
            }
            Job::Edit { service, edit } => {
                if let Ok(turn) = coordinator.take_turn(&mut task, member).await
                    && coordinator.has_caught_up()
                {
                    task.perform(Effect::Write { service, edit, is_ordered: turn.silent.is_empty() }).await;
                }
                task.set_ticket(None);
            }
        }
        task.mailbox.borrow_mut().has_caught_up = coordinator.has_caught_up();
    }
}

impl Task {
    async fn next_job(&self) -> Job {
        poll_fn(|_| {
            let mut mailbox = self.mailbox.borrow_mut();
            mailbox.is_idle = mailbox.jobs.is_empty();
            mailbox.jobs.pop_front().map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }

    async fn perform(&mut self, effect: Effect) -> Vec<Result<Answer, String>> {
        let commits = matches!(effect, Effect::Write { .. } | Effect::Commit(..));
        self.mailbox.borrow_mut().effect = Some(effect);
        let result =
            poll_fn(|_| self.mailbox.borrow_mut().result.take().map_or(Poll::Pending, Poll::Ready)).await;
        if commits {
            self.catalog = self.mailbox.borrow().published.clone();
        }
        result
    }
}

impl CoordinatorHost for Task {
    fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    fn origin(&self) -> Origin {
        Origin::Own
    }

    fn is_in_force(&self) -> bool {
        true
    }

    fn peers(&self) -> Vec<Peer> {
        self.mailbox.borrow().peers.clone()
    }

    fn presence(&self) -> Presence {
        self.mailbox.borrow().presence
    }

    fn wall_ms(&self) -> u64 {
        self.mailbox.borrow().wall_ms
    }

    fn set_ticket(&mut self, ticket: Option<Ticket>) {
        self.mailbox.borrow_mut().ticket = ticket;
    }

    async fn fetch(&mut self, peers: &[u32], pull: &Pull) -> Vec<Result<Answer, String>> {
        self.perform(Effect::Fetch(peers.to_vec(), pull.clone())).await
    }

    async fn commit(&mut self, catalog: Catalog, pulled: Pulled) {
        self.perform(Effect::Commit(catalog, pulled)).await;
    }

    async fn sleep(&mut self, time: Duration) {
        self.perform(Effect::Sleep(time)).await;
    }
}
