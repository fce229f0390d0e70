//! Connects the [`Advertiser`](phalanx_advertise::Advertiser) to the services, gossip and the peers.

use std::sync::Arc;
use std::time::Instant;

use phalanx_advertise::L2Announcer;
use phalanx_membership::Digest;
use phalanx_status::{Severity, notice};

use super::{ControlDriver, PeerRequest};

const GATEWAY_TOPIC: &str = "ARP and NDP thread";

impl ControlDriver {
    /// Passes the services, their health and this member's drain to the advertiser.
    pub(super) fn update_advertiser(&mut self, now: Instant) {
        let (services, digest) = (self.shared_services(), Digest(self.configured.backends_digest));
        let advertiser = &self.shared.advertiser;
        advertiser.set_services(now, &services, digest, &self.health);
        advertiser.set_enabled(self.config.member.advertise);
        // A weight of 0 in the file makes a director, whose purpose is to receive traffic.
        advertiser.set_drained(self.state.exchange.overrides.weight_of(now, self.config.member.id, 1) == 0);
        self.fetch_offers();
        if self.l2_announcer.is_none() {
            self.start_l2_announcer();
        }
    }

    /// Starts answering ARP and NDP once a reload has added the first gateway. Without `member.answer_arp` the thread
    /// forwards no packets, so it needs no keys.
    fn start_l2_announcer(&mut self) {
        let notices = &self.shared.notices;
        match L2Announcer::start(&self.config, &self.shared.advertiser, notices) {
            Ok(None) => {}
            Ok(Some(l2_announcer)) => {
                l2_announcer.set_view(Arc::clone(self.core.view()));
                self.l2_announcer = Some(l2_announcer);
                notices.clear(GATEWAY_TOPIC);
            }
            Err(error) => {
                let detail = format!("this member cannot advertise the gateways of NAT backends: {error:#}");
                notice!(notices, GATEWAY_TOPIC, Severity::Warning, "cannot answer ARP and NDP", &detail);
            }
        }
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
        // A NAT service is lost with its gateway.
        let abandoned = &mut self.state.abandoned_vips;
        for service in &self.config.services {
            if service.gateway.is_some_and(|gateway| abandoned.contains(&gateway)) {
                abandoned.insert(service.address);
            }
        }
        if let Some(routes) = &self.routes {
            routes.update(&self.shared.advertiser);
        }
        self.publish_offer();
        before.advertises_any()
    }
}
