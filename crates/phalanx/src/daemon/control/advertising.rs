//! Connects the [`Advertiser`] to the services, gossip and the peers.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_advertise::{
    Advertisements, Advertiser, BetterServed, BgpSpeaker, Hooks, L2Announcer, Placements, Restriction,
    Routes, Trackers, without_local_backends,
};
use phalanx_config::{Config, OwnerSite, Placement, ServiceSpec};
use phalanx_control::overrides::Overrides;
use phalanx_control::self_demotion::SelfDemotion;
use phalanx_flow::MemberId;
use phalanx_forwarder::Forwarder;
use phalanx_health::HealthTable;
use phalanx_membership::{Digest, KeyRing, MemberView, Metadata, View};
use phalanx_services::{Configured, Effective};
use phalanx_status::{Code, Problems, Reporter, Severity, condition};

use super::withdrawal::Withdrawal;
use crate::daemon::peer_rpc::{self, Limits};
use crate::daemon::peers::Peers;

/// The advertiser, and the drivers that carry out its result.
pub(crate) struct Advertising {
    pub(crate) advertiser: Arc<Advertiser>,
    /// The kernel routes that advertise the VIPs, if `member.route_table` is set.
    pub(crate) routes: Option<Routes>,
    pub(crate) bgp: BgpSpeaker,
    /// The ARP and NDP responder, if `member.answer_arp` is set or a service has a gateway.
    pub(crate) l2_announcer: Option<L2Announcer>,
    pub(crate) hooks: Hooks,
    pub(crate) trackers: Trackers,
    pub(crate) peers: Peers,
    pub(crate) problems: Problems,
    pub(crate) reporter: Reporter,
    /// The services from which the advertiser's placements were computed. Each reload replaces them.
    pub(crate) placed: Option<Arc<Configured>>,
    pub(crate) withdrawal: Withdrawal,
}

impl Advertising {
    pub(super) fn set_view(&self, view: &Arc<View>) {
        self.advertiser.set_view(view);
        self.fetch_offers();
        if let Some(l2_announcer) = &self.l2_announcer {
            l2_announcer.set_view(Arc::clone(view));
        }
    }

    pub(crate) fn set_keys(&self, keys: &KeyRing) {
        if let Some(l2_announcer) = &self.l2_announcer {
            l2_announcer.set_keys(keys);
        }
    }

    /// Passes the services and their health to the advertiser.
    pub(super) fn update(
        &mut self,
        now: Instant,
        file: &Config,
        effective: &Effective,
        health: &HealthTable,
        view: &Arc<View>,
    ) {
        if self.placed.as_ref().is_none_or(|placed| !Arc::ptr_eq(placed, &effective.configured)) {
            let configured = self.placed.insert(Arc::clone(&effective.configured));
            self.advertiser.set_placements(placements(file, configured), restrictions(file, configured));
            self.bgp.configure(file, &effective.configured.kubernetes.labels, &effective.services);
        }
        self.advertiser.set_services(
            now,
            &effective.services,
            Digest(effective.configured.backends_digest),
            health,
        );
        self.hooks.set(&file.hooks);
        self.trackers.set(&file.trackers);
        self.advertiser.set_enabled(file.member.advertise);
        self.fetch_offers();
        if self.l2_announcer.is_none() {
            self.start_l2_announcer(file, view);
        }
    }

    /// Updates `metadata` with the list of VIPs that this member can advertise. Returns true if it has changed.
    pub(super) fn write_offer(&self, metadata: &mut Metadata) -> bool {
        let current = self.advertiser.current();
        let offer = current.offer();
        let has_changed = metadata.offer.is_none_or(|published| published.serial != offer.serial());
        if has_changed {
            metadata.offer = Some(offer.summary());
            metadata.answers = offer.exceptions();
        }
        has_changed
    }

    /// Returns the peer to which this member leaves its flows, because that one has the better view of Kubernetes.
    pub(super) fn deferred_to<'a>(&self, view: &'a View) -> Option<&'a MemberView> {
        view.get(MemberId(self.advertiser.current().own_standing()?.deference?.to))
    }

    /// Gives the VIPs up while this member is drained, and also withdraws the routes while its site is.
    pub(super) fn follow_drains(&mut self, now: Instant, file: &Config, overrides: &Overrides) {
        let is_site_drained = overrides.is_site_drained(now, &file.member.site);
        // A weight of 0 in the file makes a director, whose purpose is to receive traffic.
        self.advertiser.set_drained(is_site_drained || overrides.weight_of(now, file.member.id, 1) == 0);
        if is_site_drained {
            self.withdrawal.begin(now, &self.advertiser);
        }
        self.advertiser.set_site_drained(is_site_drained);
        if !is_site_drained {
            self.withdrawal.cancel(&self.advertiser);
        }
    }

    /// See [`Withdrawal::handle_timeout`].
    pub(super) fn watch_traffic(&mut self, now: Instant, file: &Config, forwarder: &dyn Forwarder) {
        self.withdrawal.handle_timeout(now, file, forwarder, &self.advertiser, &self.problems);
    }

    /// Leaves the routes of the VIPs that a peer serves better to that peer.
    pub(super) fn compare_backends(
        &self,
        file: &Config,
        services: &[ServiceSpec],
        health: &HealthTable,
        view: &View,
        demotion: &SelfDemotion,
    ) {
        let mut vips = if file.cluster.owner_site == OwnerSite::Entry {
            let members: Vec<_> =
                view.members.iter().map(|member| (member.id, member.metadata.site.as_str())).collect();
            without_local_backends(&file.member.site, services, &members, |service, backend| {
                health.is_unhealthy(service.key(), service.backend_id(backend))
            })
        } else {
            BTreeMap::new()
        };
        for (vip, peer) in demotion.better_served() {
            let why =
                "this member reaches no backend of one of its services, but another member does".to_owned();
            vips.entry(vip).or_insert(BetterServed { why, ..BetterServed::default() }).peers.insert(peer);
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
    /// forwards no packets, so it needs no keys.
    fn start_l2_announcer(&mut self, file: &Config, view: &Arc<View>) {
        let started = L2Announcer::start(file, &self.advertiser, &self.problems);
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

fn placements(file: &Config, configured: &Configured) -> Placements {
    let vips = configured.kubernetes_services().iter().map(|service| service.address);
    let placement = |vip| {
        if configured.kubernetes.is_network_unavailable {
            Placement::Barred("the node has the condition NetworkUnavailable".to_owned())
        } else {
            file.placement(vip, &configured.kubernetes.labels)
        }
    };
    let mut placements: Placements = vips.map(|vip| (vip, placement(vip))).collect();
    for service in configured.outside_kubernetes() {
        placements.remove(&service.address);
    }
    for service in configured.outside_kubernetes() {
        if let Some(interface) = &service.interface {
            placements.insert(service.address, Placement::Interfaces(vec![interface.clone()]));
        }
    }
    // One service must not withdraw the VIP of another.
    let (here, elsewhere): (Vec<_>, Vec<_>) =
        configured.services.iter().partition(|service| service.is_at(&file.member.site));
    for service in
        elsewhere.iter().filter(|service| here.iter().all(|other| other.address != service.address))
    {
        let why = format!("service {} is only for these sites: {}", service.name, service.sites.join(", "));
        placements.insert(service.address, Placement::Barred(why));
    }
    placements
}

fn restrictions(file: &Config, configured: &Configured) -> BTreeMap<IpAddr, Restriction> {
    let mut restrictions = BTreeMap::new();
    for vip in configured.kubernetes_services().iter().map(|service| service.address) {
        let pool = file.kubernetes.as_ref().and_then(|kubernetes| kubernetes.pool_of(vip));
        restrictions.entry(vip).or_insert_with(|| Restriction {
            methods: pool.map(|pool| pool.advertise).unwrap_or_default(),
            peers: pool.map(|pool| pool.peers.clone()).unwrap_or_default(),
            lacks_endpoints: configured.kubernetes.without_endpoints.contains(&vip),
        });
    }
    for service in configured.outside_kubernetes() {
        restrictions.entry(service.address).and_modify(|restriction| restriction.lacks_endpoints = false);
    }
    restrictions
}
