//! The gossip pool of all sites, for `owner_site = "local"` (docs/contributing/design/sites.md).
//!
//! Each site's members form a pool of their own, which decides who owns flows. The directory only lists the members of the
//! other sites. It reads the site's [`Membership`] and cannot change it, so no WAN fault reaches a row table or a lease.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use phalanx_flow::{MemberId, member::Liveness};

use super::{Membership, Pool, Task};
use crate::wire::Contact;
use crate::{
    Config, ConfigError, Digest, DownReason, Event, IncompatiblePeer, MemberState, MemberView, Metadata,
    PushPullError, SharedSettings, Timing, Transmit,
};

/// One member's part in the pool of all sites. It is driven like a [`Membership`].
#[derive(Debug)]
pub struct Directory {
    pool: Membership,
    remote_seeds: Vec<SocketAddr>,
    /// The revision of the site's view that was last mirrored.
    site_revision: Option<u64>,
    /// The revision of the pool's view from which `remote` was built.
    pool_revision: u64,
    remote: Arc<[MemberView]>,
    /// The boot number of each remote member that was confirmed down, and has not returned.
    lost: BTreeMap<MemberId, u64>,
    events: VecDeque<DirectoryEvent>,
}

/// An output of a [`Directory`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DirectoryEvent {
    /// The members of the other sites have changed. This precedes the events about single members.
    Members(Arc<[MemberView]>),
    /// A member of another site has appeared or returned.
    Up(MemberId),
    /// A member of another site is gone. [`DownReason::Left`] follows [`DownReason::Confirmed`] if it left during a partition.
    Down(MemberId, DownReason),
    /// Send this state to the member on a stream, and pass its reply to [`Directory::handle_push_pull`].
    PushPull(MemberId, Vec<u8>),
}

impl Directory {
    /// Starts to look for other sites, through `remote_seeds` and the seeds of `site`. `rng_seed` is as for [`Membership::new`].
    pub fn new(
        site: &Membership,
        remote_seeds: Vec<SocketAddr>,
        rng_seed: u64,
        now: Instant,
    ) -> Result<Self, ConfigError> {
        let lan = Timing::lan();
        let config = Config {
            // A merge of the directory moves no records, so it may look for lost sites as often as a LAN does.
            timing: Timing { retry_down: lan.retry_down, hello_others: lan.hello_others, ..Timing::wan() },
            shared: SharedSettings { backup_site: Digest::default(), ..site.config.shared.clone() },
            resume: false,
            ..site.config.clone()
        };
        let mut pool = Membership::in_pool(Pool::Directory, config, rng_seed, now)?;
        pool.entropy = site.entropy;
        let mut directory = Self {
            pool,
            remote_seeds,
            site_revision: None,
            pool_revision: 0,
            remote: Arc::default(),
            lost: BTreeMap::new(),
            events: VecDeque::new(),
        };
        directory.follow(now, site);
        Ok(directory)
    }

    /// Returns true if a datagram from the gossip socket is for the directory.
    pub fn is_recipient(datagram: &[u8]) -> bool {
        datagram.starts_with(&Pool::Directory.magic())
    }

    /// The members of the other sites, sorted by ID, as of the latest [`DirectoryEvent::Members`].
    pub fn remote(&self) -> &[MemberView] {
        &self.remote
    }

    /// See [`Membership::incompatible_peers`]. This leaves out the seeds and the members of `site`, which reports them itself.
    pub fn incompatible_peers(&self, now: Instant, site: &Membership) -> Vec<IncompatiblePeer> {
        let mut peers = self.pool.incompatible_peers(now);
        peers.retain(|peer| {
            !site.config.seeds.contains(&peer.address)
                && site.old_peers(now).all(|old| old.address != peer.address)
                && site.view.members.iter().all(|member| member.address != peer.address)
        });
        peers
    }

    /// Replaces the seeds at other sites. [`Self::follow`] puts them in force.
    pub fn set_remote_seeds(&mut self, seeds: Vec<SocketAddr>) {
        self.remote_seeds = seeds;
    }

    /// Takes this member's entry, keys, seeds and departure from its site's pool. Call it whenever that has had an input.
    pub fn follow(&mut self, now: Instant, site: &Membership) {
        if self.pool.departed {
            return;
        }
        self.pool.set_forwarder_alive(now, site.frozen.is_none());
        if self.pool.config.keys != site.config.keys {
            self.pool.set_keys(&site.config.keys);
        }
        let seeds = || self.remote_seeds.iter().chain(&site.config.seeds).take(crate::config::MAX_SEEDS);
        if !seeds().eq(&self.pool.config.seeds) {
            self.pool.set_seeds(seeds().copied().collect());
            self.pool.hello_soon(now);
        }
        if self.site_revision != Some(site.view_revision)
            && let Some(own) = site.view.get(site.config.id)
        {
            self.site_revision = Some(site.view_revision);
            self.mirror(now, own);
        }
        if site.departed {
            // The process exits when its own site knows, and does not wait for the WAN.
            self.send_entry_to_all();
            self.pool.run(now, Task::Leave(0));
        }
    }

    /// See [`Membership::handle_datagram`].
    pub fn handle_datagram(&mut self, now: Instant, from: SocketAddr, datagram: &[u8]) {
        self.pool.handle_datagram(now, from, datagram);
    }

    /// See [`Membership::handle_timeout`].
    pub fn handle_timeout(&mut self, now: Instant) {
        self.pool.handle_timeout(now);
    }

    /// Merges a peer's state, and returns this member's.
    pub fn handle_push_pull(&mut self, now: Instant, state: &[u8]) -> Result<Vec<u8>, PushPullError> {
        self.pool.handle_push_pull(now, state)
    }

    /// See [`Membership::renew`].
    pub fn renew(&mut self, now: Instant) {
        self.pool.renew(now);
    }

    /// Returns the next datagram to send.
    pub fn poll_transmit(&mut self) -> Option<Transmit> {
        self.pool.poll_transmit()
    }

    /// Returns the next event.
    pub fn poll_event(&mut self) -> Option<DirectoryEvent> {
        while let Some(event) = self.pool.poll_event() {
            match event {
                Event::PushPull { with, .. } => {
                    self.events.push_back(DirectoryEvent::PushPull(with, self.pool.push_pull_request()));
                }
                // That member has missed the updates of the time in which it was unreachable.
                Event::MemberUp(id) | Event::Liveness { id, liveness: Liveness::Alive } => {
                    self.send_entry(id)
                }
                _ => {}
            }
        }
        if self.pool_revision != self.pool.view_revision {
            self.pool_revision = self.pool.view_revision;
            self.update_remote();
        }
        self.events.pop_front()
    }

    /// See [`Membership::poll_timeout`].
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.pool.poll_timeout()
    }

    fn mirror(&mut self, now: Instant, own: &MemberView) {
        let pool = &mut self.pool;
        pool.catch_up(now);
        let has_new_state = pool.state != own.state;
        pool.publish_soon |= pool.config.metadata.differs_from(&own.metadata)
            || pool.change_request != own.change_request
            || pool.mirrored_digest != own.view_digest;
        pool.state = own.state;
        pool.change_request = own.change_request;
        pool.weight = own.metadata.weight;
        pool.serial = own.serial;
        pool.mirrored_digest = own.view_digest;
        pool.config.metadata = Metadata::clone(&own.metadata);
        if has_new_state {
            pool.publish(now);
            self.send_entry_to_all();
        }
        self.pool.update(now);
    }

    fn send_entry_to_all(&mut self) {
        let members: Vec<MemberId> = self.pool.view.members.iter().map(|member| member.id).collect();
        for member in members {
            self.send_entry(member);
        }
    }

    /// Sends this member's entry directly to a peer, with those of its site's members that have left.
    fn send_entry(&mut self, to: MemberId) {
        let own = &self.pool.config;
        let Some(address) = self.pool.view.get(to).filter(|_| to != own.id).map(|peer| peer.address) else {
            return;
        };
        let items = self.pool.items.lock();
        let entries = items.iter().filter(|item| {
            item.head.id == own.id
                || item.state == MemberState::Leaving && item.metadata.site == own.metadata.site
        });
        let entries: Vec<Vec<u8>> = entries.map(|item| item.bytes.to_vec()).collect();
        drop(items);
        for entry in entries {
            self.pool.send_contact(address, &Contact::State(vec![entry]));
        }
    }

    fn update_remote(&mut self) {
        let before = Arc::clone(&self.remote);
        let earlier =
            |id: MemberId| before.binary_search_by_key(&id, |member| member.id).ok().map(|at| &before[at]);
        let entry = |member: &MemberView| {
            // A restarted member keeps its previous entry until the new one arrives.
            let known = if member.known { member } else { earlier(member.id)? };
            // The pool ignores suspicions while it assumes a local fault, but the member is unreachable all the same.
            let liveness = if member.suspected { Liveness::Suspect } else { Liveness::Alive };
            let is_remote = known.metadata.site != self.pool.config.metadata.site;
            is_remote.then(|| MemberView { liveness, suspected: member.suspected, ..known.clone() })
        };
        let remote: Arc<[MemberView]> = self.pool.view.members.iter().filter_map(entry).collect();
        if remote != before {
            self.remote = Arc::clone(&remote);
            self.events.push_back(DirectoryEvent::Members(Arc::clone(&remote)));
        }
        for member in remote.iter().filter(|member| earlier(member.id).is_none()) {
            self.lost.remove(&member.id);
            self.events.push_back(DirectoryEvent::Up(member.id));
        }
        let items = self.pool.items.lock();
        let has_left = |id, boot| {
            items.get(id).is_some_and(|item| item.head.boot >= boot && item.state == MemberState::Leaving)
        };
        for member in before.iter().filter(|member| self.pool.view.get(member.id).is_none()) {
            self.lost.insert(member.id, member.boot);
            if !has_left(member.id, member.boot) {
                self.events.push_back(DirectoryEvent::Down(member.id, DownReason::Confirmed));
            }
        }
        for (id, _) in self.lost.extract_if(.., |id, boot| has_left(*id, *boot)) {
            self.events.push_back(DirectoryEvent::Down(id, DownReason::Left));
        }
    }
}
