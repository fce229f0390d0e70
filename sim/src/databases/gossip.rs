//! Runs a member's membership and its directory of the other sites.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use phalanx_decisions::backends::LostMember;
use phalanx_flow::MemberId;
use phalanx_membership::{
    Config, Directory, DirectoryEvent, DownReason, Event, KeyRing, Membership, Metadata, Transmit,
};
use rand::RngExt as _;

use super::World;
use super::member::Input;
use crate::member::gossip::{self, Message, Pool, STARTS_APART};
use crate::member::requests::Transport as _;
use crate::member::{id_of, index_of};

/// One process's knowledge of the other members.
pub(super) struct Gossip {
    pub(super) membership: Membership,
    directory: Option<Directory>,
    pub(super) metadata: Metadata,
    view_revision: Option<u64>,
    /// When the next [`Input::Wake`] is due.
    pub(super) wakes_at: Option<Instant>,
}

impl World<'_> {
    pub(super) fn start_gossip(&mut self, member: usize) -> Gossip {
        let clock = self.clock();
        let site = self.truth.hosts[member].site;
        let (near, remote): (Vec<usize>, Vec<usize>) =
            (0..self.machines.len()).partition(|other| self.truth.hosts[*other].site == site);
        let machine = &self.machines[member];
        let metadata = Metadata {
            weight: machine.file.member.weight,
            site: machine.file.member.site.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            ..Metadata::default()
        };
        let address = |member: usize| SocketAddr::new(self.scenario.address(member), gossip::PORT);
        let boot = machine.life * STARTS_APART;
        let config = Config {
            boot,
            session: boot,
            seeds: near.into_iter().map(address).collect(),
            metadata: metadata.clone(),
            awaits_health_checks: true,
            ..Config::new(id_of(member), address(member), KeyRing::new(vec![[7; 32]]).expect("one key"))
        };
        let membership = Membership::new(config, self.rng.random(), clock).expect("valid settings");
        let remote_seeds: Vec<SocketAddr> = remote.into_iter().map(address).collect();
        let directory = (!remote_seeds.is_empty()).then(|| {
            Directory::new(&membership, remote_seeds, self.rng.random(), clock).expect("valid settings")
        });
        Gossip { membership, directory, metadata, view_revision: None, wakes_at: None }
    }

    pub(super) fn handle_gossip(&mut self, member: usize, message: Message) {
        let clock = self.clock();
        let Some(process) = self.machines[member].process.as_mut() else { return };
        let Gossip { membership, directory, .. } = &mut process.gossip;
        if let Some((peer, reply)) = message.deliver(clock, membership, directory.as_mut()) {
            self.send_gossip(member, peer, reply);
        }
    }

    /// Runs the gossip's timers, and carries out what it asks for.
    pub(super) fn drive_gossip(&mut self, member: usize) {
        let clock = self.clock();
        let Some(process) = self.machines[member].process.as_mut() else { return };
        let gossip = &mut process.gossip;
        if gossip.membership.poll_timeout().is_some_and(|due| due <= clock) {
            gossip.membership.handle_timeout(clock);
        }
        let mut states = Vec::new();
        let mut changes = Vec::new();
        let mut pause = None;
        while let Some(event) = gossip.membership.poll_event() {
            match event {
                // A member without flows is ready for a planned change at once.
                Event::PendingChanged(Some(view)) => gossip.membership.report_done(clock, view),
                Event::PushPull { with, .. } => {
                    states.push((with, Pool::Site, gossip.membership.push_pull_request()))
                }
                Event::MemberUp(id) => changes.push((id, None)),
                Event::MemberDown { id, reason } => changes.push((id, Some(reason))),
                Event::Stalled { late } => pause = Some(late),
                _ => {}
            }
        }
        let mut transmits: Vec<Transmit> = std::iter::from_fn(|| gossip.membership.poll_transmit()).collect();
        let revision = Some(gossip.membership.view_revision());
        let mut has_new_view = std::mem::replace(&mut gossip.view_revision, revision) != revision;
        if let Some(directory) = &mut gossip.directory {
            directory.follow(clock, &gossip.membership);
            if directory.poll_timeout().is_some_and(|due| due <= clock) {
                directory.handle_timeout(clock);
            }
            while let Some(event) = directory.poll_event() {
                match event {
                    DirectoryEvent::Members(_) => has_new_view = true,
                    DirectoryEvent::Up(id) => changes.push((id, None)),
                    DirectoryEvent::Down(id, reason) => changes.push((id, Some(reason))),
                    DirectoryEvent::PushPull(with, state) => states.push((with, Pool::Directory, state)),
                }
            }
            transmits.extend(std::iter::from_fn(|| directory.poll_transmit()));
        }
        let from = gossip.membership.identity().address;
        let timers =
            [gossip.membership.poll_timeout(), gossip.directory.as_ref().and_then(Directory::poll_timeout)];
        if let Some(due) = timers.into_iter().flatten().min()
            && gossip.wakes_at.is_none_or(|known| due < known)
        {
            gossip.wakes_at = Some(due);
            self.send(due.saturating_duration_since(clock), member, Input::Wake);
        }

        for transmit in transmits {
            let to = (0..self.machines.len()).find(|other| self.scenario.address(*other) == transmit.to.ip());
            if let Some(to) = to {
                self.send_gossip(member, to, Message::Datagram(from, transmit.payload));
            }
        }
        for (peer, pool, state) in states {
            self.send_gossip(member, index_of(peer), Message::State { pool, state, reply_to: Some(member) });
        }
        if let Some(length) = pause {
            self.handle_pause(member, length);
        }
        if has_new_view || !changes.is_empty() {
            self.update_peers(member, &changes);
        }
    }

    fn send_gossip(&mut self, from: usize, to: usize, message: Message) {
        if let Some(delay) = self.draw_delay(from, to) {
            self.send(delay, to, Input::Gossip(message));
        }
    }

    /// Tells the verdicts who the members are. `changes` has those that have appeared, or have gone for a reason.
    fn update_peers(&mut self, member: usize, changes: &[(MemberId, Option<DownReason>)]) {
        for &(id, reason) in changes {
            self.log(|| {
                format!(
                    "m{} sees m{id}: {}",
                    member + 1,
                    reason.map_or("up".to_owned(), |reason| format!("{reason:?}"))
                )
            });
            let peer = index_of(id);
            let lost = LostMember {
                site: self.machines[peer].file.member.site.clone(),
                is_remote: self.truth.hosts[peer].site != self.truth.hosts[member].site,
            };
            let Some(process) = self.machines[member].process.as_mut() else { return };
            process.decisions.set_lost(id, (reason == Some(DownReason::Confirmed)).then_some(lost));
        }
        let clock = self.clock();
        let Some(process) = self.machines[member].process.as_mut() else { return };
        let view = Arc::new(process.gossip.membership.view().clone());
        let remote = process.gossip.directory.as_ref().map_or(&[][..], Directory::remote);
        process.decisions.handle_view(clock, view, remote);
        self.after_verdicts(member);
    }
}
