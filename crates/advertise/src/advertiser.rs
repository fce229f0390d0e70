//! Collects the inputs of advertising from several threads, and publishes the result.
//!
//! ```text
//!   control task ── view, services, offers, leave ──┐                  ┌──► ARP and NDP, routes
//!   ARP and NDP thread ── links ────────────────────┼──► Evaluator ────┼──► gossip, peers
//!   tasks ── refused routes, open connections ──────┘                  └──► admin API
//! ```
//! Each change is evaluated and published under one lock, so an earlier result never replaces a later one. Every caller
//! of [`Advertiser::poll`] checks the readiness, so VIPs are withdrawn even if the control task hangs.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use phalanx_config::{Config, EffectiveServices, Placements};
use phalanx_decisions::backends::HealthTable;
use phalanx_flow::MemberId;
use phalanx_forwarder::ServiceKey;
use phalanx_linux::Waker;
use phalanx_membership::{ClusterView, Digest, MemberView, View};
use phalanx_status::{Readiness, Reporter, lock};
use tokio::sync::watch;

use crate::advertisements::Advertisements;
use crate::backend_monitor::{BackendMonitor, Watched};
use crate::evaluator::{Evaluator, Inputs, gateways, service_digests, sources};
use crate::hook_state::HookOffer;
use crate::router_evidence::RouterTests;
use crate::trackers::PriorityChange;
use crate::vip_offer::{Member, Offer};
use crate::vip_state::{LanLink, Peerings};
use crate::{ArpBudget, BetterServed, Fitness, OwnServer, handicap, hooks};

/// The interval at which the drivers poll, which equals the refresh interval of the status.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How long the member must be seen not ready before it withdraws its VIPs. A short pause of the host must not move its
/// clients to another site.
const UNREADY_GRACE: Duration = Duration::from_millis(750);

/// How long a member with servers waits for a peer's offer. It takes milliseconds unless QUIC is blocked.
const OFFER_PATIENCE: Duration = Duration::from_secs(5);

/// The withdrawal reason of a VIP that a reload has removed.
pub(crate) const UNUSED_VIP: &str = "no service uses it any more";

/// The source of this member's [`Advertisements`].
pub struct Advertiser {
    local: MemberId,
    readiness: Arc<Readiness>,
    /// Reports silent routers and lossy links.
    reporter: Reporter,
    state: Mutex<State>,
    arp_budget: Arc<ArpBudget>,
    current: ArcSwap<Advertisements>,
    /// Wakes the ARP and NDP thread.
    waker: OnceLock<Waker>,
    /// Wakes the tasks that follow the result.
    changes: watch::Sender<()>,
}

struct State {
    /// The origin of [`Inputs::now`].
    started: Instant,
    inputs: Inputs,
    evaluator: Evaluator,
    backends: BackendMonitor,
    /// The services that [`Inputs::services`] was computed from.
    services: EffectiveServices,
    unready_since: Option<Instant>,
    lacks_offers_since: Option<Instant>,
    /// The peers whose offers (lists of VIPs that they can advertise) are being fetched.
    fetching: BTreeSet<MemberId>,
}

/// A request to fetch a peer's offer. Pass it to [`Advertiser::handle_offer`], also if the fetch fails.
#[derive(Debug)]
pub struct Fetch {
    /// The peer to ask for the list of VIPs that it can advertise.
    pub member: MemberId,
    fingerprint: [u8; 32],
}

impl Advertiser {
    /// Creates the advertiser of a member that has not joined yet. `digest` is as for [`Self::set_services`].
    pub fn new(
        config: &Config,
        services: &EffectiveServices,
        digest: Digest,
        readiness: Arc<Readiness>,
        reporter: Reporter,
    ) -> Self {
        let inputs = Inputs {
            services: service_digests(services),
            gateways: gateways(services),
            sources: sources(services),
            backends_digest: digest,
            disabled: !config.member.advertise,
            answer_arp: config.member.answer_arp,
            refused_routes: config.member.route_table.map(|_| BTreeMap::new()),
            hook_vips: hooks::advertised_by(&config.hooks),
            peerings: config.bgp.as_ref().map(|_| Peerings::default()),
            ..Inputs::default()
        };
        let mut evaluator = Evaluator::new(config.member.id);
        let current = ArcSwap::from_pointee(evaluator.evaluate(&inputs));
        let state = State {
            started: Instant::now(),
            inputs,
            evaluator,
            backends: BackendMonitor::default(),
            services: EffectiveServices::default(),
            unready_since: None,
            lacks_offers_since: None,
            fetching: BTreeSet::new(),
        };
        let arp_budget = Arc::<ArpBudget>::default();
        arp_budget.set_limit(config.member.arp_rate_limit);
        Self {
            arp_budget,
            local: config.member.id,
            readiness,
            reporter,
            state: Mutex::new(state),
            current,
            waker: OnceLock::new(),
            changes: watch::Sender::default(),
        }
    }

    /// Returns the latest result. It never blocks, and returns the same `Arc` until something changes.
    pub fn current(&self) -> Arc<Advertisements> {
        self.current.load_full()
    }

    /// The limit that all of this member's ARP packets share.
    pub const fn arp_budget(&self) -> &Arc<ArpBudget> {
        &self.arp_budget
    }

    /// Returns a receiver that is notified whenever [`Self::current`] changes.
    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// Checks the member's readiness, and returns the result. Call it four times per second.
    pub fn poll(&self, now: Instant) -> Arc<Advertisements> {
        self.change(|state| {
            let is_ready =
                self.readiness.current().obstacles.is_empty() && !state.inputs.awaits_firewall_test;
            state.unready_since = (!is_ready).then(|| state.unready_since.unwrap_or(now));
            let in_grace = |since| state.inputs.ready && now.saturating_duration_since(since) < UNREADY_GRACE;
            let ready = state.unready_since.is_none_or(in_grace);
            let since = &mut state.lacks_offers_since;
            *since = state.inputs.lacks_offers(self.local).then(|| since.unwrap_or(now));
            let gives_up = since.is_some_and(|since| now.saturating_duration_since(since) >= OFFER_PATIENCE);
            replace(&mut state.inputs.ready, ready)
                | replace(&mut state.inputs.can_hand_off, !ready && self.readiness.can_hand_off())
                | replace(&mut state.inputs.has_given_up_waiting, gives_up)
                | !self.current.load().delayed.is_empty()
                | state.evaluator.awaits_decisions()
        });
        self.current()
    }

    /// Sets the services, and reads the state of their backends. `digest` is the value of
    /// [`phalanx_membership::Metadata::backends`] for the same services.
    pub fn set_services(
        &self,
        now: Instant,
        services: &EffectiveServices,
        digest: Digest,
        health: &HealthTable,
    ) {
        self.change(|state| {
            let mut changed = replace(&mut state.inputs.backends_digest, digest);
            if !state.services.ptr_eq(services) {
                state.services = services.clone();
                changed |= replace(&mut state.inputs.services, service_digests(services));
                changed |= replace(&mut state.inputs.gateways, gateways(services));
                changed |= replace(&mut state.inputs.sources, sources(services));
            }
            let has_none = |key| health.fails_open(key) || health.refuses(key);
            let lacks_backends =
                !services.is_empty() && services.iter().all(|service| has_none(service.key()));
            changed |= replace(&mut state.inputs.lacks_backends, lacks_backends);
            let State { inputs, backends: monitor, .. } = state;
            let is_open = |service| inputs.has_open_connections(service);
            let backends = monitor.evaluate(now, services, |service, id| health.get(service, id), is_open);
            changed |=
                inputs.open.extract_if(.., |service, _| !monitor.watched.contains_key(service)).count() > 0;
            changed | replace(&mut inputs.backends, backends)
        });
    }

    /// Sets the state of this member's own servers. Call it before their services are passed to [`Self::set_services`].
    pub fn set_servers(&self, servers: Vec<OwnServer>) {
        self.change(|state| replace(&mut state.inputs.servers, servers));
    }

    pub(crate) fn set_hook_vips(&self, vips: BTreeSet<IpAddr>) {
        self.change(|state| replace(&mut state.inputs.hook_vips, vips));
    }

    pub(crate) fn set_priority_changes(&self, changes: Vec<PriorityChange>) {
        self.change(|state| replace(&mut state.inputs.priority_changes, changes));
    }

    pub(crate) fn set_hook_offers(&self, offers: BTreeMap<IpAddr, HookOffer>) {
        self.change(|state| replace(&mut state.inputs.hook_offers, offers));
    }

    /// Sets whether an override has drained this member.
    pub fn set_drained(&self, drained: bool) {
        self.change(|state| replace(&mut state.inputs.drained, drained));
    }

    /// Sets whether an override has drained this member's site.
    pub fn set_site_drained(&self, drained: bool) {
        self.change(|state| replace(&mut state.inputs.site_drained, drained));
    }

    /// Sets the stage of a planned withdrawal, and the packets per second that still arrive from clients. While there is one, a
    /// drain of the site or a leave keeps the BGP routes, so set it before these.
    pub fn set_shutdown(&self, shutdown: Option<(crate::Shutdown, u64)>) {
        self.change(|state| replace(&mut state.inputs.shutdown, shutdown));
    }

    /// Sets the VIPs whose routes this member leaves to its peers.
    pub fn set_better_served(&self, vips: BTreeMap<IpAddr, BetterServed>) {
        self.change(|state| replace(&mut state.inputs.better_served, vips));
    }

    /// Keeps a starting member from advertising, until it knows which clients its host's firewall admits.
    pub fn set_awaits_firewall_test(&self, awaits: bool) {
        self.change(|state| replace(&mut state.inputs.awaits_firewall_test, awaits));
    }

    /// Sets the VIPs that this member leaves to its peers because of its host's firewall.
    pub fn set_closed_vips(&self, vips: crate::ClosedVips) {
        self.change(|state| replace(&mut state.inputs.closed_vips, vips));
    }

    /// Sets the VIPs that other sites may leave to this one, because it has a healthy backend for them.
    pub fn set_with_healthy_backends(&self, vips: BTreeSet<IpAddr>) {
        self.change(|state| replace(&mut state.inputs.with_healthy_backends, vips));
    }

    /// Applies `member.advertise`. While it is false, all VIPs and gateways are withdrawn.
    pub fn set_enabled(&self, enabled: bool) {
        self.change(|state| replace(&mut state.inputs.disabled, !enabled));
    }

    /// Sets where and how VIPs may be advertised. Call it before a new VIP is passed to [`Self::set_services`].
    pub fn set_placements(&self, placements: Placements, restrictions: BTreeMap<IpAddr, crate::Restriction>) {
        self.change(|state| {
            replace(&mut state.inputs.placements, Arc::new(placements))
                | replace(&mut state.inputs.restrictions, restrictions)
        });
    }

    /// Sets the fitness that peers fetch with this member's offer.
    pub fn set_fitness(&self, fitness: Fitness) {
        self.change(|state| replace(&mut state.inputs.fitness, Some(fitness)));
    }

    /// Returns true if the member is configured to answer ARP or NDP for VIPs, or has a gateway.
    pub(crate) fn needs_l2_announcer(&self) -> bool {
        let State { inputs, .. } = &*lock(&self.state);
        inputs.answer_arp || !inputs.gateways.is_empty()
    }

    /// Sets the membership view.
    pub fn set_view(&self, view: &View) {
        self.change(|state| {
            let before = &state.inputs.members;
            let members = with_known_offers(&view.members, before);
            // Every change of a backend changes each member's digest in turn, and an evaluation visits all VIPs.
            let is_same =
                |(old, new): (&Member, &Member)| *old == Member { backends: old.backends, ..new.clone() };
            let only_digests_differ =
                before.len() == members.len() && before.iter().zip(&members).all(is_same);
            let matters = !only_digests_differ || state.evaluator.has_new_vips();
            let lossy =
                view.members.iter().filter(|member| member.is_lossy).map(|member| member.id).collect();
            (replace(&mut state.inputs.members, members) && matters) | replace(&mut state.inputs.lossy, lossy)
        });
    }

    /// Sets the members of the other sites.
    pub fn set_remote(&self, cluster: &ClusterView) {
        self.change(|state| {
            let remote = with_known_offers(cluster.remote(), &state.inputs.remote);
            replace(&mut state.inputs.remote, remote)
        });
    }

    /// Returns the offers that are outdated and not being fetched.
    pub fn poll_fetches(&self) -> Vec<Fetch> {
        let State { inputs, fetching, .. } = &mut *lock(&self.state);
        let outdated = inputs
            .members
            .iter()
            .chain(&inputs.remote)
            .filter(|member| member.id != self.local && member.is_outdated());
        let due = outdated.filter(|member| fetching.insert(member.id));
        due.map(|member| Fetch { member: member.id, fingerprint: member.fingerprint }).collect()
    }

    /// Handles the result of a fetch. [`Self::poll_fetches`] returns a failed one again.
    pub fn handle_offer(&self, fetch: &Fetch, offer: Option<Offer>) {
        self.change(|state| {
            state.fetching.remove(&fetch.member);
            let mut members = state.inputs.members.iter_mut().chain(&mut state.inputs.remote);
            let member =
                members.find(|member| member.id == fetch.member && member.fingerprint == fetch.fingerprint);
            member.zip(offer).is_some_and(|(member, offer)| replace(&mut member.offer, Some(Arc::new(offer))))
        });
    }

    /// Withdraws all VIPs permanently, and returns the advertisements from just before the withdrawal.
    pub fn leave(&self) -> Arc<Advertisements> {
        let mut state = lock(&self.state);
        let before = self.current();
        state.inputs.leaving = true;
        self.publish(&mut state);
        before
    }

    /// Sets the link state of each VIP. A VIP without an entry is not offered by ARP or NDP.
    pub(crate) fn set_links(&self, links: BTreeMap<IpAddr, LanLink>) {
        self.change(|state| replace(&mut state.inputs.links, links));
    }

    pub(crate) fn set_ceded(&self, ceded: &BTreeMap<IpAddr, MemberId>) {
        self.change(|state| replace(&mut state.inputs.ceded, ceded.clone()));
    }

    pub(crate) fn set_routers(&self, routers: RouterTests) {
        self.change(|state| replace(&mut state.inputs.routers, routers));
    }

    pub(crate) fn set_lacks_default_route(&self, lacks: bool) {
        self.change(|state| replace(&mut state.inputs.lacks_default_route, lacks));
    }

    pub(crate) fn set_peerings(&self, peerings: Option<Peerings>) {
        self.change(|state| replace(&mut state.inputs.peerings, peerings));
    }

    pub(crate) fn set_refused_routes(&self, refused: BTreeMap<IpAddr, String>) {
        self.change(|state| replace(&mut state.inputs.refused_routes, Some(refused)));
    }

    /// Returns the services whose connections must be counted, and all services.
    pub(crate) fn watched(&self) -> (Watched, EffectiveServices) {
        let state = lock(&self.state);
        (state.backends.watched.clone(), state.services.clone())
    }

    pub(crate) fn set_open_connections(&self, open: BTreeMap<ServiceKey, bool>) {
        self.change(|state| replace(&mut state.inputs.open, open));
    }

    /// Registers `waker` to be woken whenever the VIP advertisements change.
    pub(crate) fn wake_on_change(&self, waker: Waker) {
        self.waker.get_or_init(|| waker);
    }

    /// Runs `change`, and evaluates the inputs if it returns true.
    fn change(&self, change: impl FnOnce(&mut State) -> bool) {
        let mut state = lock(&self.state);
        if change(&mut state) {
            self.publish(&mut state);
        }
    }

    fn publish(&self, state: &mut State) {
        state.inputs.now = state.started.elapsed();
        let result = state.evaluator.evaluate(&state.inputs);
        if result != **self.current.load() {
            let conditions =
                handicap::conditions(self.local, &result).into_iter().chain(result.site_conflicts());
            self.reporter.report(Instant::now(), conditions);
            self.current.store(Arc::new(result));
            self.changes.send_replace(());
            if let Some(waker) = self.waker.get() {
                waker.wake();
            }
        }
    }
}

/// Converts members, each with the offer that `before` has from the same process.
fn with_known_offers<'a>(
    members: impl IntoIterator<Item = &'a MemberView>,
    before: &[Member],
) -> Vec<Member> {
    let convert = |member: &MemberView| {
        let known = before.binary_search_by_key(&member.id, |known| known.id).ok().map(|at| &before[at]);
        let same_process = known.filter(|known| known.fingerprint == member.metadata.fingerprint);
        Member::new(member, same_process.and_then(|known| known.offer.clone()))
    };
    members.into_iter().map(convert).collect()
}

/// Stores `value`, and returns true if that is a change.
fn replace<T: PartialEq>(place: &mut T, value: T) -> bool {
    let is_change = *place != value;
    *place = value;
    is_change
}
