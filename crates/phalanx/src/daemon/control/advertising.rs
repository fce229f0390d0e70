//! Keeps this member's advertisements in step with what it can serve, so that VIPs attract traffic only where it works.
//!
//! The [`Advertiser`] decides for each VIP. This module gives it the services, their health, the drains and the peers'
//! offers, and tells the peers through gossip what this member advertises.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_advertise::{
    Advertisements, Advertiser, AnycastHealth, BetterServed, BgpSpeaker, Hooks, KernelRoutes, L2Announcer,
    Trackers, WithdrawalDelay, without_local_backends,
};
use phalanx_config::{Config, OwnerSite};
use phalanx_decisions::backends::HealthTable;
use phalanx_flow::MemberId;
use phalanx_forwarder::Forwarder;
use phalanx_membership::{ClusterView, Digest, KeyRing, View};
use phalanx_services::Effective;
use phalanx_status::{Code, Problems, Reporter, Severity, condition};

use super::withdrawal::Withdrawal;
use crate::daemon::peer_rpc::{self, Limits};
use crate::daemon::peers::Peers;
use crate::daemon::reconcile::{Desired, Drains, Overlay, OwnState, Selection};

/// The advertiser, and the drivers that carry out its result.
pub(crate) struct Advertising {
    pub(crate) advertiser: Arc<Advertiser>,
    /// The kernel routes that advertise the VIPs, if `member.route_table` is set.
    pub(crate) routes: Option<KernelRoutes>,
    pub(crate) bgp: BgpSpeaker,
    /// The ARP and NDP responder, if `member.answer_arp` is set or a service has a gateway.
    pub(crate) l2_announcer: Option<L2Announcer>,
    pub(crate) hooks: Hooks,
    pub(crate) trackers: Trackers,
    pub(crate) peers: Peers,
    pub(crate) problems: Problems,
    pub(crate) reporter: Reporter,
    pub(crate) withdrawal: Withdrawal,
    pub(crate) anycast_delay: WithdrawalDelay,
}

impl Advertising {
    pub(super) fn set_view(&self, view: &Arc<View>) {
        self.advertiser.set_view(view);
        self.fetch_offers();
        if let Some(l2_announcer) = &self.l2_announcer {
            l2_announcer.set_view(Arc::clone(view));
        }
    }

    pub(super) fn set_remote(&self, cluster: &ClusterView) {
        self.advertiser.set_remote(cluster);
        self.fetch_offers();
    }

    pub(crate) fn set_keys(&self, keys: &KeyRing) {
        if let Some(l2_announcer) = &self.l2_announcer {
            l2_announcer.set_keys(keys);
        }
    }

    /// Tells the advertiser and the BGP speaker where and how each VIP may be advertised.
    pub(super) fn set_placements(&self, overlay: &Overlay) {
        let configuration = &overlay.configuration;
        let labels = &configuration.configured.kubernetes.labels;
        self.advertiser.set_placements(configuration.placements.clone(), configuration.restrictions.clone());
        self.bgp.configure(configuration.file(), labels, &overlay.effective.services);
    }

    /// Passes the services and their health to the advertiser.
    pub(super) fn update(&mut self, now: Instant, selection: &Selection, view: &Arc<View>) {
        let file = selection.overlay.configuration.file();
        let effective = &selection.overlay.effective;
        let digest = Digest(effective.configured.backends_digest);
        self.advertiser.set_services(now, &effective.services, digest, &selection.backends.health);
        self.hooks.set(&file.hooks);
        self.trackers.set(&file.trackers);
        self.advertiser.arp_budget().set_limit(file.member.arp_rate_limit);
        self.advertiser.set_enabled(file.member.advertise);
        self.fetch_offers();
        if self.l2_announcer.is_none() {
            self.start_l2_announcer(file, view);
        }
    }

    /// Copies to `own` what this member's metadata says about its advertising.
    pub(super) fn read_own_state(&self, now: Instant, current: &Advertisements, own: &mut OwnState) {
        let offer = current.offer();
        if own.offer.serial != offer.serial() {
            own.offer = offer.summary();
            own.answers = offer.exceptions();
        }
        own.defers_to = current.own_fitness().and_then(|fitness| Some(MemberId(fitness.step_down?.to)));
        own.is_withdrawing = self.withdrawal.is_pending(now);
    }

    /// Gives the VIPs up while this member is drained, and also withdraws the routes while its site is.
    pub(super) fn set_drains(&mut self, now: Instant, drains: Drains) {
        self.advertiser.set_drained(drains.site || drains.member);
        if drains.site {
            self.withdrawal.begin(now, &self.advertiser);
            self.advertiser.set_site_drained(true);
        } else {
            self.withdrawal.cancel(now, &self.advertiser);
        }
    }

    /// See [`Withdrawal::return_if_ready`].
    pub(super) fn return_after_drain(&mut self, now: Instant, desired: &Desired, view: &View) {
        let local = desired.configuration().file().member.id;
        self.withdrawal.return_if_ready(now, local, desired.metadata.weight, view, &self.advertiser);
    }

    /// See [`Withdrawal::handle_timeout`].
    pub(super) fn watch_traffic(&mut self, now: Instant, file: &Config, forwarder: &dyn Forwarder) {
        self.withdrawal.handle_timeout(now, file, forwarder, &self.advertiser, &self.problems);
    }

    /// Tells the advertiser which VIPs a peer serves better, so that this member leaves their routes to that peer.
    pub(super) fn compare_backends(
        &mut self,
        now: Instant,
        file: &Config,
        effective: &Effective,
        health: &HealthTable,
        view: &ClusterView,
        reachability: &super::reachability::Reachability,
    ) {
        // There are three causes, and the first one found names the reason. First, this site has no usable backend.
        let mut vips = if file.cluster.owner_site != OwnerSite::Any {
            let members: Vec<_> =
                view.members.iter().map(|member| (member.id, member.metadata.site.as_str())).collect();
            let services = &effective.of_all_sites().services;
            without_local_backends(&file.member.site, services, &members, |service, backend| {
                health.is_unhealthy(service.key(), service.backend_id(backend))
            })
        } else {
            BTreeMap::new()
        };
        // Second, a peer reaches backends or clients that this member does not.
        for (vip, peer) in reachability.verdict.better_served() {
            let lost =
                if reachability.outage.clients.is_empty() { "backend" } else { "backend or no client" };
            let why =
                format!("this member reaches no {lost} of one of its services, but another member does");
            vips.entry(vip).or_insert(BetterServed { why, ..BetterServed::default() }).peers.insert(peer);
        }
        // Third, another site's offer has a healthy backend for the VIP, and this site has had none for some time.
        if file.has_local_sites() {
            let mut anycast = AnycastHealth::new(&effective.services, health);
            self.anycast_delay.apply(now, &effective.services, &mut anycast);
            let remote = view.remote().map(|member| member.id).collect();
            for (vip, better) in anycast.better_served(&remote) {
                vips.entry(vip).or_insert(better);
            }
            self.advertiser.set_with_healthy_backends(anycast.served);
        }
        self.advertiser.set_better_served(vips);
    }

    /// Withdraws all VIPs permanently. Returns what the member advertised until now.
    pub(super) fn withdraw(&mut self, now: Instant) -> Arc<Advertisements> {
        self.withdrawal.is_final = true;
        self.withdrawal.begin(now, &self.advertiser);
        let before = self.advertiser.leave();
        if let Some(routes) = &self.routes {
            routes.update(&self.advertiser);
        }
        self.bgp.update();
        before
    }

    /// Returns true while a leaving member must go on forwarding, because its successor's hook has not moved a VIP yet.
    pub(super) fn awaits_successor(&self, file: &Config, since_withdrawal: Duration) -> bool {
        let current = self.advertiser.current();
        let in_time = file.hooks.iter().filter(|hook| hook.advertises && since_withdrawal < hook.timeout);
        in_time.flat_map(|hook| &hook.addresses).any(|vip| current.awaits_hook(*vip))
    }

    /// Starts answering ARP and NDP once a reload has added the first gateway. Without `member.answer_arp` the thread
    /// forwards no packets, so it needs no keys, and holds no source address.
    fn start_l2_announcer(&mut self, file: &Config, view: &Arc<View>) {
        let started = L2Announcer::start(
            file,
            &self.advertiser,
            phalanx_host::OwnServers::default(),
            phalanx_host::PeerBonds::default(),
            &self.problems,
        );
        let failure = started.as_ref().err().map(|error| {
            let detail = format!("this member cannot advertise the gateways of NAT backends: {error:#}");
            condition!(Code::AdvertisingFails, Severity::Warning, "cannot answer ARP and NDP", detail)
        });
        self.reporter.report(Instant::now(), failure);
        if let Ok(Some(l2_announcer)) = started {
            l2_announcer.set_view(Arc::clone(view));
            self.l2_announcer = Some(l2_announcer);
        }
    }

    /// Fetches the list of advertisable VIPs from each peer whose list has changed.
    fn fetch_offers(&self) {
        for fetch in self.advertiser.poll_fetches() {
            let (peers, advertiser) = (self.peers.clone(), Arc::clone(&self.advertiser));
            tokio::spawn(async move {
                let offer = peers.ask(fetch.member, peer_rpc::Offer(), Limits::DEFAULT).await;
                advertiser.handle_offer(&fetch, offer.ok());
            });
        }
    }
}
