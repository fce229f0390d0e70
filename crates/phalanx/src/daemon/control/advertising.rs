//! Connects the [`Advertiser`](phalanx_advertise::Advertiser) to the services, gossip and the peers.

use std::sync::Arc;
use std::time::Instant;

use phalanx_membership::Digest;

use super::{ControlDriver, PeerRequest};

impl ControlDriver {
    /// Passes the services, their health and this member's drain to the advertiser.
    pub(super) fn update_advertiser(&mut self, now: Instant) {
        let (services, digest) = (self.shared_services(), Digest(self.configured.backends_digest));
        let advertiser = &self.shared.advertiser;
        advertiser.set_services(now, &services, digest, &self.health);
        // A weight of 0 in the file makes a director, whose purpose is to receive traffic.
        advertiser.set_drained(self.state.exchange.overrides.weight_of(now, self.config.member.id, 1) == 0);
        self.fetch_offers();
    }

    /// Fetches the list of advertisable VIPs from each peer whose list has changed.
    pub(super) fn fetch_offers(&self) {
        for fetch in self.shared.advertiser.poll_fetches() {
            let (peers, advertiser) = (self.peers.clone(), Arc::clone(&self.shared.advertiser));
            tokio::spawn(async move {
                let request = postcard::to_stdvec(&PeerRequest::Offer).unwrap_or_default();
                let reply = peers.request(fetch.member, &request).await.ok();
                advertiser.handle_offer(&fetch, reply.and_then(|bytes| postcard::from_bytes(&bytes).ok()));
            });
        }
    }

    /// Gossips at once if the list of VIPs that this member can advertise has changed.
    pub(super) fn publish_offer(&mut self) {
        let current = self.shared.advertiser.current();
        let offer = current.offer();
        if self.metadata.offer.is_none_or(|published| published.serial != offer.serial()) {
            self.metadata.offer = Some(offer.summary());
            self.metadata.answers = offer.exceptions();
            self.publish_metadata();
        }
    }

    /// Withdraws all VIPs permanently. Returns true if this member advertised any.
    pub(super) fn withdraw_vips(&mut self) -> bool {
        let before = self.shared.advertiser.leave();
        self.state.abandoned_vips = before.irreplaceable().collect();
        if let Some(routes) = &self.routes {
            routes.update(&self.shared.advertiser);
        }
        self.publish_offer();
        before.advertises_any()
    }
}
