//! A primary with `on_recovery = "manual"` and its spare, at three sites in virtual time, under random cuts and failures.
//!
//! The policies, the selection of backends and the exchange of overrides are the real code. The checks, the failure
//! detector and the links are models, and the steps follow those of the control driver. Each member checks at its own
//! times and over its own path, so one alone may see a failure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_config::{AllDown, BackendSpec, Config, OnRecovery};
use phalanx_control::overrides::{Cause, OverrideExchange, OverrideRequest};
use phalanx_control::peer_replies::{NoReply, Replies};
use phalanx_control::reset_agreement::{ResetAgreement, ServiceBackend, Vote};
use phalanx_flow::{MemberId, Method};
use phalanx_forwarder::{BackendKey, Totals, Traffic};
use phalanx_health::{Health, HealthTable};
use phalanx_policy::manual_recovery::{CheckHistory, ManualRecovery};
use phalanx_policy::provisional_drains::{ProvisionalDrains, needs_every_choice, provisional, route};
use phalanx_services::{Configured, Effective};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

const STEP: Duration = Duration::from_millis(250);
const STEPS_PER_CHECK: u32 = 4;
const RISE_AND_FALL: u32 = 3;
/// A member notices that a link has failed or returned after this many steps.
const STEPS_TO_NOTICE: u32 = 12;
/// The members may differ for this long after the spare's first connection, because each goes by its own checks.
const DETECTION: Duration = Duration::from_secs(12);

const SITES: [&str; 3] = ["a", "b", "c"];
/// The site of each member, and of the primary and the spare.
const MEMBER_SITES: [usize; 5] = [0, 0, 1, 1, 2];
const BACKEND_SITES: [usize; 2] = [1, 0];

/// A mechanism that a negative control switches off.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Planted {
    Nothing,
    FirmDrainsIgnored,
    DisputesIgnored,
    ChoicesNotCounted,
}

#[derive(Clone, Copy)]
struct Check {
    health: Health,
    streak: u32,
    failures: u64,
    failing_since: Option<Instant>,
    last_success_at: Option<Instant>,
}

struct Member {
    id: MemberId,
    is_running: bool,
    configured: Arc<Configured>,
    effective: Effective,
    health: HealthTable,
    checks: [Check; 2],
    traffic: Totals,
    exchange: OverrideExchange,
    drains: ProvisionalDrains,
    recovery: ManualRecovery,
    agreement: ResetAgreement,
    /// The peers with a connection, and the steps for which each peer's link has contradicted that.
    connected: BTreeSet<usize>,
    changed_for: [u32; 5],
    is_outdated: bool,
}

struct World {
    now: Instant,
    steps: u32,
    planted: Planted,
    members: Vec<Member>,
    cuts: BTreeSet<(usize, usize)>,
    /// Site b's members reach no others, whatever their checks reach.
    are_members_apart: bool,
    is_primary_running: bool,
    /// This member's path to the primary has failed.
    lacks_primary: Option<usize>,
    spare_first_used: Option<Instant>,
    has_two_writers: bool,
}

impl Check {
    fn record(&mut self, now: Instant, has_passed: bool) -> bool {
        if has_passed {
            self.last_success_at = Some(now);
            self.failing_since = None;
        } else {
            self.failures += 1;
            self.failing_since.get_or_insert(now);
        }
        let result = if has_passed { Health::Healthy } else { Health::Unhealthy };
        self.streak = if result == self.health { 0 } else { self.streak + 1 };
        let has_changed = self.streak == RISE_AND_FALL;
        if has_changed {
            self.health = result;
            self.streak = 0;
        }
        has_changed
    }

    fn history(&self, backend: ServiceBackend) -> CheckHistory {
        let Self { failures, failing_since, last_success_at, .. } = *self;
        CheckHistory { backend, failures, failing_since, last_success_at }
    }
}

impl Member {
    fn new(now: Instant, index: usize, serving_sites: &[&str], method: Method) -> Self {
        let mut file: Config = phalanx_testkit::config::checked();
        file.cluster.owner_site = phalanx_config::OwnerSite::Local;
        SITES[MEMBER_SITES[index]].clone_into(&mut file.member.site);
        let service = &mut file.services[0];
        service.method = method;
        if method == Method::Snat {
            service.source = Some("10.0.1.224/29".parse().unwrap());
        }
        service.all_down = AllDown::Refuse;
        service.sites = serving_sites.iter().map(ToString::to_string).collect();
        let check = service.health.as_mut().unwrap();
        check.on_recovery = OnRecovery::Manual;
        check.interval = STEP * STEPS_PER_CHECK;
        check.timeout = STEP;
        check.fall = RISE_AND_FALL;
        let first = service.backends[0].clone();
        let spec = |at: usize| BackendSpec {
            address: address(at),
            port: Some(80).filter(|_| method == Method::Snat),
            site: SITES[BACKEND_SITES[at]].to_owned(),
            spare: at == 1,
            ..first.clone()
        };
        service.backends = vec![spec(0), spec(1)];
        let mut exchange = OverrideExchange::default();
        exchange.set_services([(service.key(), service.name.clone())]);
        let configured = Arc::new(Configured::new(&file, Arc::default(), Arc::default()));
        let id = MemberId(index as u32);
        let check = Check {
            health: Health::Healthy,
            streak: 0,
            failures: 0,
            failing_since: None,
            last_success_at: None,
        };
        Self {
            id,
            is_running: true,
            effective: Effective::new(Arc::clone(&configured), id, exchange.overrides(), now, &[]),
            configured,
            health: HealthTable::default(),
            checks: [check; 2],
            traffic: Totals::default(),
            exchange,
            drains: ProvisionalDrains::default(),
            recovery: ManualRecovery::default(),
            agreement: ResetAgreement::default(),
            connected: (0..MEMBER_SITES.len()).filter(|peer| *peer != index).collect(),
            changed_for: [0; 5],
            is_outdated: true,
        }
    }

    /// Puts the latest checks and overrides in force.
    fn select(&mut self, now: Instant) {
        while self.exchange.poll_event().is_some() {
            self.is_outdated = true;
        }
        if !std::mem::take(&mut self.is_outdated) {
            return;
        }
        let overrides = self.exchange.overrides();
        self.effective = Effective::new(Arc::clone(&self.configured), self.id, overrides, now, &[]);
        let services = &self.effective.services;
        let results = services.iter().flat_map(|service| {
            let checks = service.backends.iter().zip(self.checks);
            checks.map(|(backend, check)| (service.key(), service.backend_id(backend), check.health))
        });
        let health = self.health.next(services, results);
        self.drains.handle_health(now, services, &health, || self.traffic.clone());
        self.recovery.update(now, services, &self.health, &health, overrides);
        self.agreement.handle_unhealthy(now, self.recovery.failed().clone());
        self.health = health;
    }

    fn vote(&self, (_, key): &ServiceBackend) -> Vote {
        match self.checks[usize::from(key.address == address(1))].health {
            _ if self.effective.services.is_empty() => Vote::Abstain,
            Health::Unhealthy => Vote::Unhealthy,
            _ => Vote::NotUnhealthy,
        }
    }
}

impl World {
    #[expect(clippy::disallowed_methods, reason = "virtual time needs an arbitrary starting instant")]
    fn new(serving_sites: &[&str], method: Method, planted: Planted) -> Self {
        let now = Instant::now();
        let members =
            (0..MEMBER_SITES.len()).map(|index| Member::new(now, index, serving_sites, method)).collect();
        let mut world = Self {
            now,
            steps: 0,
            planted,
            members,
            cuts: BTreeSet::new(),
            are_members_apart: false,
            is_primary_running: true,
            lacks_primary: None,
            spare_first_used: None,
            has_two_writers: false,
        };
        world.run(15);
        world
    }

    fn passes(&self, one: usize, other: usize) -> bool {
        !self.cuts.contains(&(one.min(other), one.max(other)))
    }

    fn reaches_peer(&self, index: usize, peer: usize) -> bool {
        let [own, other] = [index, peer].map(|at| MEMBER_SITES[at]);
        let is_apart = self.are_members_apart && (own == 1) != (other == 1);
        self.members[peer].is_running && self.passes(own, other) && !is_apart
    }

    fn reaches_backend(&self, index: usize, at: usize) -> bool {
        let has_primary = self.is_primary_running && self.lacks_primary != Some(index);
        (at == 1 || has_primary) && self.passes(MEMBER_SITES[index], BACKEND_SITES[at])
    }

    fn run(&mut self, seconds: u32) {
        self.run_steps(seconds * 4);
    }

    fn run_steps(&mut self, steps: u32) {
        for _ in 0..steps {
            self.now += STEP;
            self.steps += 1;
            for index in 0..self.members.len() {
                if self.members[index].is_running {
                    self.step(index);
                }
            }
        }
    }

    /// Has a client connect in a row that this member owns. With source NAT, the row's backup forwards the SYN, and counts it.
    fn connect(&mut self, index: usize) {
        let member = &mut self.members[index];
        let Some(service) = member.effective.services.first().filter(|_| member.is_running) else { return };
        let Some(at) = member.health.usable(service).weights.iter().position(|weight| *weight > 0) else {
            return;
        };
        let route = route(service, &service.backends[at]);
        if needs_every_choice(service) && self.planted != Planted::ChoicesNotCounted {
            member.traffic.add_choices(route, 1);
        }
        let backup = member.connected.iter().find(|peer| MEMBER_SITES[**peer] == MEMBER_SITES[index]);
        let sender = *backup.filter(|_| service.method == Method::Snat).unwrap_or(&index);
        if !self.members[sender].is_running {
            return;
        }
        self.members[sender].traffic.add(route, Traffic { connections: 1, ..Traffic::default() });
        if !self.reaches_backend(sender, at) {
            return;
        }
        if at == 1 {
            self.spare_first_used.get_or_insert(self.now);
        } else if self.spare_first_used.is_some_and(|first| self.now > first + DETECTION) {
            self.has_two_writers = true;
        }
    }

    fn step(&mut self, index: usize) {
        let now = self.now;
        self.follow_links(index);
        if (self.steps + index as u32).is_multiple_of(STEPS_PER_CHECK) {
            for at in 0..2 {
                let has_passed = self.reaches_backend(index, at);
                let member = &mut self.members[index];
                member.is_outdated |= member.checks[at].record(now, has_passed);
            }
        }
        self.watch(index);
        self.members[index].select(now);
        if let Some(asked) = self.members[index].agreement.poll_query(now) {
            let replies = self.votes(index, &asked);
            let is_member_missing =
                replies.iter().filter(|(_, reply)| reply.is_ok()).count() + 1 < MEMBER_SITES.len();
            let member = &mut self.members[index];
            member.agreement.handle_replies(now, &replies);
            let backends = member.effective.services.iter().flat_map(|service| &service.backends);
            let history = |(spec, check): (&BackendSpec, Check)| check.history((asked[0].0, spec.key()));
            let checks = || backends.zip(member.checks).map(history).collect();
            let drains =
                member.recovery.poll_drains(|one| member.agreement.is_agreed(one), is_member_missing, checks);
            self.set(index, if is_member_missing { provisional(Cause::Failure, drains) } else { drains });
        }
        let member = &mut self.members[index];
        if let Some(asked) = member.drains.poll_query(now, member.exchange.overrides()) {
            let replies = self.votes(index, &asked);
            let member = &mut self.members[index];
            let cleared = member.drains.handle_votes(now, &replies, member.exchange.overrides());
            member.exchange.set_yielding(now, member.id, cleared);
        }
        self.members[index].exchange.handle_timeout(now);
        for peer in self.members[index].exchange.poll_peers().into_iter().map(|id| id.0 as usize) {
            if self.reaches_peer(index, peer) {
                self.merge(peer, index);
                self.merge(index, peer);
            }
        }
        self.members[index].select(now);
    }

    fn follow_links(&mut self, index: usize) {
        for peer in (0..MEMBER_SITES.len()).filter(|peer| *peer != index) {
            let is_up = self.reaches_peer(index, peer);
            let member = &mut self.members[index];
            let steps = &mut member.changed_for[peer];
            *steps = if is_up == member.connected.contains(&peer) { 0 } else { *steps + 1 };
            if is_up && (*steps == STEPS_TO_NOTICE || self.steps == 1) {
                *steps = 0;
                member.connected.insert(peer);
                member.exchange.handle_connected(MemberId(peer as u32));
            } else if *steps == STEPS_TO_NOTICE {
                *steps = 0;
                member.connected.remove(&peer);
                member.exchange.handle_disconnected(MemberId(peer as u32));
            }
        }
    }

    fn votes(&self, index: usize, asked: &[ServiceBackend]) -> Replies<Vec<Vote>> {
        let reply = |peer: usize| {
            if !self.reaches_peer(index, peer) {
                return Err(NoReply::Silent(String::new()));
            }
            Ok(asked.iter().map(|one| self.members[peer].vote(one)).collect())
        };
        self.members[index].connected.iter().map(|peer| (MemberId(*peer as u32), reply(*peer))).collect()
    }

    fn watch(&mut self, index: usize) {
        let member = &mut self.members[index];
        let responsive: BTreeMap<MemberId, &str> = member
            .connected
            .iter()
            .map(|peer| (MemberId(*peer as u32), SITES[MEMBER_SITES[*peer]]))
            .collect();
        let known = (0..MEMBER_SITES.len() as u32).map(MemberId).collect();
        member.drains.handle_peers(self.now, SITES[MEMBER_SITES[index]], &responsive, &known);
        let check = |service, id| {
            let key = BackendKey::of(&id);
            Some(member.checks[usize::from(key.address == address(1))].history((service, key)))
        };
        let failovers = member
            .drains
            .poll_failovers(self.now, member.exchange.overrides(), check, || member.traffic.clone());
        if self.planted != Planted::FirmDrainsIgnored {
            self.set(index, failovers.drains);
        }
    }

    fn set(&mut self, index: usize, drains: Vec<OverrideRequest>) {
        if !drains.is_empty() {
            let member = &mut self.members[index];
            member.exchange.set(self.now, u64::from(self.steps) * 250, member.id, drains);
            member.exchange.share();
        }
    }

    fn merge(&mut self, index: usize, from: usize) {
        self.watch(index);
        let received = self.members[from].exchange.overrides().to_wire(self.now);
        let member = &mut self.members[index];
        let before = Arc::clone(member.exchange.overrides());
        member.exchange.handle_request(self.now, received);
        let review = member
            .drains
            .review(self.now, member.id, &before, member.exchange.overrides(), || member.traffic.clone());
        for (author, correction) in review.corrections {
            member.exchange.set_yielding(self.now, author, vec![correction]);
        }
        if review.needs_witness {
            member.exchange.share();
        }
    }

    fn is_disputed(&mut self) -> bool {
        let is_disputed =
            |member: &mut Member| !member.drains.poll_disputed(member.exchange.overrides()).is_empty();
        self.planted != Planted::DisputesIgnored && self.members.iter_mut().any(is_disputed)
    }

    fn drains(&self) -> usize {
        self.members[0].exchange.overrides().active(self.now).count()
    }
}

/// The address of the primary, or with 1 of the spare.
fn address(at: usize) -> IpAddr {
    [10, 0, 2, 21 + at as u8].into()
}

/// Plays one seed. Returns true if the primary took a connection after the spare, and no member reports that.
fn has_unreported_second_writer(seed: u64, planted: Planted) -> bool {
    let mut rng = StdRng::seed_from_u64(seed);
    let serving_sites = [&["a"][..], &["a", "b"], &["a", "b", "c"]][seed as usize % 3];
    let method = if rng.random() { Method::Snat } else { Method::Gue };
    let mut world = World::new(serving_sites, method, planted);
    world.members[3].is_running = rng.random();
    let connect_rate = [0.01, 0.1, 1.0][rng.random_range(0..3)];
    let cut_rate = [0.0, 0.4, 0.4][rng.random_range(0..3)];
    for _ in 0..4 {
        world.cuts = [(0, 1), (0, 2), (1, 2)].into_iter().filter(|_| rng.random_bool(cut_rate)).collect();
        world.is_primary_running = rng.random_bool(0.6);
        world.lacks_primary = Some(rng.random_range(0..MEMBER_SITES.len())).filter(|_| rng.random_bool(0.2));
        // A short failure ends before every member's checks have found it.
        let steps = if rng.random_bool(0.3) { rng.random_range(8..16) } else { rng.random_range(12..100) };
        for _ in 0..steps {
            world.run_steps(1);
            for index in (0..MEMBER_SITES.len()).filter(|_| rng.random_bool(connect_rate)) {
                world.connect(index);
            }
        }
    }
    world.lacks_primary = None;
    world.cuts.clear();
    world.is_primary_running = true;
    world.run(20);
    (0..MEMBER_SITES.len()).for_each(|index| world.connect(index));
    world.has_two_writers && !world.is_disputed()
}

fn seeds() -> std::ops::Range<u64> {
    0..std::env::var("PHALANX_SITE_SEEDS").map_or(200, |count| count.parse().expect("a number"))
}

#[test]
fn no_second_writer_goes_unreported_under_random_cuts_and_failures() {
    let failing: Vec<u64> =
        seeds().filter(|seed| has_unreported_second_writer(*seed, Planted::Nothing)).collect();
    assert_eq!(failing, [0; 0]);
}

/// Negative control.
#[test]
fn second_writer_is_found_without_firm_drains_disputes_or_counted_choices() {
    for planted in [Planted::FirmDrainsIgnored, Planted::DisputesIgnored, Planted::ChoicesNotCounted] {
        assert!((0..1000).any(|seed| has_unreported_second_writer(seed, planted)), "{planted:?}");
    }
}

#[test]
fn failover_that_only_the_owner_has_seen_is_reported() {
    for (planted, is_reported) in [(Planted::Nothing, true), (Planted::ChoicesNotCounted, false)] {
        let mut world = World::new(&["a"], Method::Snat, planted);
        world.is_primary_running = false;
        while world.members[..2].iter().all(|member| member.checks[0].health == Health::Healthy) {
            world.run_steps(1);
        }
        let owner = usize::from(world.members[0].checks[0].health == Health::Healthy);
        world.connect(owner);
        assert!(world.spare_first_used.is_some());
        world.is_primary_running = true;
        world.run(20);
        world.connect(owner);
        assert!(world.has_two_writers);
        assert_eq!(world.is_disputed(), is_reported, "{planted:?}");
    }
}

/// Site b keeps using its primary during a cut, until that fails too. Site a has failed over at the cut.
#[test]
fn two_writers_are_reported_although_the_primary_fails_before_the_heal() {
    for (has_client_at_b, fails_over_at_b) in [(true, false), (true, true), (false, false), (false, true)] {
        let mut world = World::new(&["a", "b"], Method::Gue, Planted::Nothing);
        world.cuts.extend([(0, 1), (1, 2)]);
        world.run(8);
        world.connect(0);
        world.run(15);
        if has_client_at_b {
            world.connect(2);
        }
        world.is_primary_running = false;
        world.run(8);
        // Site b reaches the spare before it reaches site a's members.
        world.are_members_apart = true;
        world.cuts.clear();
        world.run(10);
        if fails_over_at_b {
            world.connect(2);
            world.run(2);
        }
        world.are_members_apart = false;
        world.run(20);
        assert_eq!(world.is_disputed(), has_client_at_b, "b fails over: {fails_over_at_b}");
        assert_eq!(world.drains(), 1);
    }
}

#[test]
fn connection_just_before_the_heal_is_reported() {
    for delay in 0..STEPS_PER_CHECK {
        let mut world = World::new(&["a", "b"], Method::Gue, Planted::Nothing);
        world.cuts.extend([(0, 1), (1, 2)]);
        world.is_primary_running = false;
        world.run(8);
        world.connect(0);
        world.is_primary_running = true;
        world.run_steps(60 + delay);
        world.cuts.clear();
        world.run_steps(STEPS_TO_NOTICE - 1);
        world.connect(2);
        world.run(20);
        assert!(world.has_two_writers && world.is_disputed(), "{delay} steps");
    }
}

#[test]
fn failed_primary_stays_drained_while_a_member_of_its_site_is_down() {
    for (outage, has_client) in [(20, false), (4, true)] {
        let mut world = World::new(&["a"], Method::Gue, Planted::Nothing);
        world.members[3].is_running = false;
        world.run(10);
        world.is_primary_running = false;
        world.run(outage);
        if has_client {
            world.connect(0);
        }
        world.is_primary_running = true;
        world.run(20);
        assert_eq!(world.drains(), 1, "{outage} s");
        assert!(!world.is_disputed(), "{outage} s");
    }
}

#[test]
fn cut_without_clients_leaves_no_drain_and_no_dispute() {
    for serving_sites in [&["a"][..], &["a", "b"]] {
        for cuts in [&[(0, 1)][..], &[(0, 1), (0, 2)]] {
            let mut world = World::new(serving_sites, Method::Gue, Planted::Nothing);
            world.cuts.extend(cuts);
            world.run(30);
            world.cuts.clear();
            world.run(15);
            assert_eq!(world.drains(), 0, "{serving_sites:?} {cuts:?}");
            assert!(!world.is_disputed(), "{serving_sites:?} {cuts:?}");
        }
    }
}
