//! Admits members whose services differ, unless a member of version 0.1 or 0.2 is involved.
//!
//! Those versions compare a digest that covers the services with every sender that is not yet a member, and cannot fetch
//! the services that they lack. Later versions use a second digest among themselves, which leaves the services out.

use std::net::SocketAddr;

use super::Membership;
use crate::{
    config::SharedSettings,
    digest::Digest,
    item::{MAX_ITEMS, Metadata},
    wire::Greeting,
};

impl Membership {
    /// Returns true if neither this member nor any other in its view needs equal services.
    pub(super) fn admits_other_services(&self) -> bool {
        let mut others = self.view.members.iter().filter(|member| member.known);
        is_tolerant(&self.config.metadata) && others.all(|member| is_tolerant(&member.metadata))
    }

    /// Remembers whether the sender of a greeting admits other services, for the time until its metadata is known.
    pub(super) fn note_tolerance(&mut self, greeting: &Greeting) {
        let greeted = &mut self.joining.admits_other_services;
        if greeted.len() >= MAX_ITEMS {
            greeted.clear();
        }
        if greeting.admits_other_services {
            greeted.insert(greeting.identity.address);
        } else {
            greeted.remove(&greeting.identity.address);
        }
    }

    /// Returns true if a sender with this digest of its shared settings may be a member.
    pub(super) fn is_compatible(&self, digest: Digest) -> bool {
        digest == self.shared_digest
            || digest == self.digest_without_services() && self.admits_other_services()
    }

    /// The digest of the shared settings for a peer that is known to be in the view.
    pub(super) fn digest_for_members(&self) -> Digest {
        if self.admits_other_services() { self.digest_without_services() } else { self.shared_digest }
    }

    /// The digest of the shared settings for the process at `address`, which may be of any version.
    pub(super) fn digest_for(&self, address: SocketAddr) -> Digest {
        // Former members count too, so that a partition heals although one side has changed its services.
        let has_tolerant_item = || {
            let mut ids = self.known_addresses.iter().filter(|(_, at)| **at == address);
            ids.any(|(id, _)| self.items.lock().get(*id).is_some_and(|item| is_tolerant(&item.metadata)))
        };
        if self.joining.admits_other_services.contains(&address) || has_tolerant_item() {
            self.digest_for_members()
        } else {
            self.shared_digest
        }
    }

    fn digest_without_services(&self) -> Digest {
        SharedSettings { services: Digest::default(), ..self.config.shared.clone() }
            .digest(self.timing_digest)
    }
}

/// Returns true for the metadata of version 0.3 and later.
const fn is_tolerant(metadata: &Metadata) -> bool {
    metadata.offer.is_some()
}
