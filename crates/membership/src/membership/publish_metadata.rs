//! Publishes this member's metadata item, and exchanges the full state by push-pull.

use std::time::Instant;

use rand::RngExt;

use super::{FORMER_MEMBERS_KEPT, Membership, PUBLISH_SPACING, PUBLISH_SPACING_MEMBERS, Pool};
use crate::{
    event::Event,
    item::{Item, ItemHead, MemberState, Metadata},
    wire::{PushPull, PushPullError},
};

impl Membership {
    pub(super) fn publish_if_due(&mut self, now: Instant) {
        let spacing = PUBLISH_SPACING * (self.view.members.len() / PUBLISH_SPACING_MEMBERS).max(1) as u32;
        let spaced = self.published.is_none_or(|at| now.saturating_duration_since(at) >= spacing);
        if self.publish_soon && spaced {
            self.publish(now);
        }
    }

    pub(super) fn publish(&mut self, now: Instant) {
        self.version += 1;
        self.published = Some(now);
        self.publish_soon = false;
        let identity = self.identity();
        let item = Item {
            head: ItemHead {
                id: identity.id,
                boot: identity.boot,
                session: self.crypto.encryptor.session_id().session,
                version: self.version,
            },
            // To its peers, a resuming member has been active throughout.
            state: if self.is_resuming() { MemberState::Active } else { self.state },
            serial: if self.is_resuming() { self.config.boot } else { self.serial },
            change_request: self.change_request,
            view_digest: match self.pool {
                Pool::Forwarding => self.view.digest,
                Pool::Directory => self.mirrored_digest,
            },
            done: self.done,
            metadata: Metadata {
                weight: if self.state == MemberState::Joining {
                    self.config.metadata.weight
                } else {
                    self.weight
                },
                ..self.config.metadata.clone()
            },
        };
        let bytes = item.encode();
        // foca rejects only oversized items, and validated metadata always fits.
        self.drive(now, |swim, _| swim.add_broadcast(&bytes).map(|_| ()));
    }

    pub(super) fn enter(&mut self, now: Instant, state: MemberState) {
        self.state = state;
        self.events.push_back(Event::StateChanged(state));
        self.publish(now);
    }

    /// Limits the state kept about former members in proportion to the cluster size.
    pub(super) fn prune_former_members(&mut self) {
        let most = self.view.members.len() * 2 + FORMER_MEMBERS_KEPT;
        if self.known_addresses.len() > most {
            self.known_addresses.retain(|id, _| self.view.get(*id).is_some());
        }
        let mut items = self.items.lock();
        if items.iter().count() > most {
            items.retain(|id| self.view.get(id).is_some());
        }
    }

    pub(super) fn request_push_pull(&mut self) {
        let own = self.config.id;
        let candidates: Vec<_> = self
            .view
            .members
            .iter()
            .filter(|member| member.id != own && !member.suspected)
            .filter_map(|member| member.metadata.transfer_address.map(|address| (member.id, address)))
            .collect();
        if !candidates.is_empty() {
            let (with, address) = candidates[self.rng.random_range(0..candidates.len())];
            self.events.push_back(Event::PushPull { with, address });
        }
    }

    pub(super) fn apply_push_pull(&mut self, now: Instant, bytes: &[u8]) -> Result<(), PushPullError> {
        self.catch_up(now);
        let message = PushPull::decode(bytes)?;
        if message.shared != self.shared_digest && self.view.get(message.from.id).is_none() {
            return Err(PushPullError::Refused(message.from.id));
        }
        if self.frozen.is_some() || self.departed || message.from.id == self.config.id {
            return Ok(());
        }
        self.receive_items(now, message.from.id, &message.items);
        if self.refuses(&message.from) {
            self.record_old(now, message.from.id, Some(message.from.address), MemberState::Joining);
            self.update(now);
            return Err(PushPullError::OldRelease(message.from.id));
        }
        let (old, members): (Vec<_>, Vec<_>) =
            message.members.into_iter().partition(|member| self.refuses(member.id()));
        for member in old {
            self.record_old(now, member.id().id, Some(member.id().address), MemberState::Joining);
        }
        let members = members.into_iter().filter(|member| match member.state() {
            foca::State::Alive => true,
            foca::State::Suspect => !self.is_contradicted_by_echoes(message.from.id, member.id().id),
            foca::State::Down => false,
        });
        let members: Vec<_> = members.chain([foca::Member::alive(message.from)]).collect();
        self.drive(now, |swim, io| swim.apply_many(members.into_iter(), true, io));
        self.update(now);
        Ok(())
    }
}
