//! Any sequence of changes leaves the same in force as a fresh start with the final inputs.

use std::collections::VecDeque;

use phalanx_config::AllDown;
use phalanx_control::overrides::Suspended;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::member::UNCHECKABLE_PORT;
use super::*;

const SEEDS: u64 = 200;
/// The number of comparisons for each seed, and the most changes between two.
const ROUNDS: usize = 5;
const MAX_CHANGES: usize = 12;

const SLOW_START: Duration = Duration::from_secs(10);

/// A member, and its inputs as their senders know them.
struct World {
    rng: StdRng,
    now: Instant,
    member: Member,
    /// The sources that the member has confirmed.
    file: Config,
    applied: Arc<Vec<ServiceSpec>>,
    kubernetes: Arc<KubernetesServices>,
    suspended: Suspended,
    /// The sources that await their reply, the oldest first.
    unconfirmed: VecDeque<(NewSource, Reply)>,
    /// The clients that wait for an override.
    overriders: Vec<Reply>,
    overrides: Overrides,
    failing: BTreeSet<IpAddr>,
}

#[test]
fn any_sequence_of_changes_ends_as_a_fresh_start_does() {
    let mut foreign_after_reload = 0;
    let mut refusals = 0;
    for seed in 0..SEEDS {
        let mut world = World::new(seed);
        for round in 0..ROUNDS {
            for _ in 0..world.rng.random_range(1..=MAX_CHANGES) {
                world.change_an_input();
                // Several changes may share a turn, and may arrive while tables are being prepared.
                match world.rng.random_range(0..4) {
                    0 => {}
                    1 => drop(world.member.turn(world.now)),
                    _ => drop(world.member.finish_preparing(world.now)),
                }
            }
            refusals += world.settle();
            let context = format!("seed {seed}, round {round}");
            world.member.in_force.assert_same_as(&world.fresh_start().in_force, &context);

            let effective = world.member.state.effective();
            for service in
                effective.services.iter().filter(|service| effective.configured.is_foreign(service))
            {
                let is_checked = world.member.in_force.checks.keys().any(|(key, _)| *key == service.key());
                assert!(!is_checked, "{context}: service {} of another site is checked", service.name);
                foreign_after_reload += usize::from(!world.member.outcomes.is_empty());
            }
        }
    }
    // The generator reaches the cases that matter.
    assert!(foreign_after_reload > 50 && refusals > 50, "{foreign_after_reload} {refusals}");
}

impl World {
    fn new(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let now = Instant::now();
        let mut file = if seed.is_multiple_of(2) { file_with_sites() } else { checked() };
        file.services = random_services(&mut rng, "file");
        Self {
            rng,
            now,
            member: Member::start(now, inputs(file.clone())),
            file,
            applied: Arc::default(),
            kubernetes: Arc::default(),
            suspended: Suspended::default(),
            unconfirmed: VecDeque::new(),
            overriders: Vec::new(),
            overrides: Overrides::default(),
            failing: BTreeSet::new(),
        }
    }

    fn change_an_input(&mut self) {
        let inputs = &mut self.member.state.inputs;
        let rng = &mut self.rng;
        match rng.random_range(0..13) {
            0 | 1 => {
                let mut file = Config { services: random_edit(rng, "file"), ..self.file.clone() };
                file.member.weight = rng.random_range(0..3);
                file.member.name = format!("lb{}", rng.random_range(0..2));
                self.reload(|| NewSource::File(Box::new(file.clone())));
            }
            2 => {
                let applied = Arc::new(random_edit(rng, "applied"));
                self.reload(|| NewSource::Applied(Arc::clone(&applied)));
            }
            3 => {
                let mut services = random_services(rng, "kubernetes");
                services.retain(|service| service.on_members.is_none());
                let nodes = 0..rng.random_range(0..=BACKENDS);
                let kubernetes = Arc::new(KubernetesServices {
                    services: Arc::new(services),
                    nodes: nodes.map(|node| vec![backend_address(node)]).collect(),
                    is_network_unavailable: rng.random_bool(0.2),
                    is_provisional: rng.random_bool(0.2),
                    ..KubernetesServices::default()
                });
                self.reload(|| NewSource::Kubernetes(Arc::clone(&kubernetes)));
            }
            4 | 5 => {
                self.overrides.set(self.now, 1, LOCAL, random_override(rng));
                inputs.overrides = Arc::new(self.overrides.clone());
                self.overriders.push(self.member.state.overrides_in_force());
            }
            6 | 7 => {
                let address = backend_address(rng.random_range(0..BACKENDS));
                if !self.failing.remove(&address) {
                    self.failing.insert(address);
                }
                self.member.run_checks(self.now, &self.failing, |checked| checked == address);
            }
            8 => inputs.lost = (0..BACKENDS).filter(|_| rng.random_bool(0.3)).map(backend_address).collect(),
            9 => {
                change_offered_servers(rng, &mut self.member.offered_servers);
                inputs.observations.advance();
            }
            10 => {
                let state = if rng.random_bool(0.8) { MemberState::Active } else { MemberState::Joining };
                inputs.view = view(state, "0.10.0");
                inputs.own.is_demoted = rng.random_bool(0.2);
                inputs.own.defers_to = rng.random_bool(0.2).then_some(PEER);
                inputs.own.catalog.digest += 1;
            }
            11 => {
                let vips = (0..rng.random_range(0..2)).map(|_| random_key(rng).address).collect();
                let suspended = Suspended { is_retired: rng.random_bool(0.2), vips };
                self.reload(|| NewSource::Suspended(suspended.clone()));
            }
            _ => {
                self.now += SLOW_START / 4;
                inputs.ticks.advance();
            }
        }
    }

    fn reload(&mut self, source: impl Fn() -> NewSource) {
        self.unconfirmed.push_back((source(), reload(&mut self.member, source())));
    }

    /// Lets the member finish, and reads its replies. Returns the number of refusals.
    fn settle(&mut self) -> usize {
        self.member.settle(self.now, &self.failing);
        self.now += SLOW_START;
        self.member.settle(self.now, &self.failing);
        for mut reply in self.overriders.drain(..) {
            assert_eq!(reply.try_recv(), Ok(Ok(())), "an override is confirmed");
        }
        let mut refusals = 0;
        for (source, mut reply) in self.unconfirmed.drain(..) {
            match (source, reply.try_recv().expect("a reply")) {
                (_, Err(_)) => refusals += 1,
                (NewSource::File(file), Ok(())) => self.file = *file,
                (NewSource::Applied(applied), Ok(())) => self.applied = applied,
                (NewSource::Kubernetes(kubernetes), Ok(())) => self.kubernetes = kubernetes,
                (NewSource::Suspended(suspended), Ok(())) => self.suspended = suspended,
            }
        }
        refusals
    }

    fn fresh_start(&self) -> Member {
        let file = Arc::new(self.file.clone());
        let mut sources =
            Sources::new(file, Arc::clone(&self.applied), Arc::clone(&self.kubernetes)).unwrap();
        sources.peer_servers = Arc::clone(&self.member.offered_servers.servers);
        sources.suspended = self.suspended.clone();
        let running = &self.member.state.inputs;
        let inputs = Inputs {
            lost: running.lost.clone(),
            view: Arc::clone(&running.view),
            offered_servers: self.member.offered_servers.clone(),
            ..Inputs::new(sources, Arc::new(self.overrides.clone()), running.own.clone())
        };
        let mut member = Member::start(self.now, inputs);
        member.settle(self.now, &self.failing);
        member.settle(self.now + SLOW_START, &self.failing);
        member
    }
}

/// Returns the key of one of a few services, so that the sources and the overrides often mean the same one.
fn random_key(rng: &mut StdRng) -> ServiceKey {
    let address = IpAddr::from([192, 0, 2, rng.random_range(1..4)]);
    ServiceKey { address, port: rng.random_range(80..82), protocol: phalanx_flow::key::TCP }
}

fn random_services(rng: &mut StdRng, source: &str) -> Vec<ServiceSpec> {
    let keys: BTreeSet<ServiceKey> = (0..rng.random_range(0..4)).map(|_| random_key(rng)).collect();
    let random_service = |(number, key): (usize, ServiceKey)| {
        let mut service = service(key.port);
        service.name = format!("{source}{number}");
        service.address = key.address;
        service.all_down = [AllDown::Use, AllDown::Refuse, AllDown::Withdraw][rng.random_range(0..3)];
        service.slow_start = rng.random_bool(0.2).then_some(SLOW_START);
        service.sites = rng.random_bool(0.3).then(|| random_site(rng)).into_iter().collect();
        service.backends.retain(|_| rng.random_bool(0.7));
        for backend in &mut service.backends {
            backend.weight = rng.random_range(1..3);
            backend.spare = rng.random_bool(0.2);
            backend.site = if rng.random_bool(0.3) { random_site(rng) } else { String::new() };
        }
        match rng.random_range(0..5) {
            0 => service.health = None,
            1 => service.health.as_mut().unwrap().port = 8080,
            _ => {}
        }
        if rng.random_bool(0.25) {
            let active = if rng.random_bool(0.7) { Active::One } else { Active::All };
            service.on_members = Some(OnMembers { active, ..OnMembers::default() });
            service.backends.clear();
        }
        service
    };
    keys.into_iter().enumerate().map(random_service).collect()
}

/// Returns services that the member sometimes refuses.
fn random_edit(rng: &mut StdRng, source: &str) -> Vec<ServiceSpec> {
    let mut services = random_services(rng, source);
    match rng.random_range(0..10) {
        0 => services.push(service(REFUSED_PORT)),
        1 => services.push(service(UNCHECKABLE_PORT)),
        _ => {}
    }
    services
}

fn random_site(rng: &mut StdRng) -> String {
    SITES[rng.random_range(0..SITES.len())].to_owned()
}

fn random_override(rng: &mut StdRng) -> OverrideRequest {
    let (subject, value) = match rng.random_range(0..8) {
        0 => (OverrideSubject::Member(rng.random_range(1..3)), OverrideValue::Drain),
        1 => (OverrideSubject::Site(random_site(rng)), OverrideValue::Drain),
        2 => {
            let prefix = IpAddr::from([198, 51, 100, rng.random_range(0..2)]).into();
            (OverrideSubject::Block(Block { service: None, prefix }), OverrideValue::Block)
        }
        choice => {
            let backend = backend_address(rng.random_range(0..BACKENDS)).into();
            let value = if choice == 3 { OverrideValue::Weight(7) } else { OverrideValue::Drain };
            (OverrideSubject::Backend(random_key(rng), backend), value)
        }
    };
    request(subject, if rng.random_bool(0.3) { OverrideValue::File } else { value })
}

fn change_offered_servers(rng: &mut StdRng, offered_servers: &mut OfferedServers) {
    let keys: Vec<ServiceKey> = (0..6).map(|_| random_key(rng)).collect();
    if rng.random_bool(0.5) {
        offered_servers.servers = Arc::new(keys.iter().map(|key| (*key, vec![peer_server()])).collect());
    } else {
        let first = if rng.random_bool(0.5) { LOCAL } else { PEER };
        offered_servers.roles = Arc::new(Roles {
            leaving: [LOCAL, PEER].into_iter().filter(|_| rng.random_bool(0.2)).collect(),
            preference: keys.iter().map(|key| (*key, vec![first])).collect(),
        });
    }
    offered_servers.awaits_offers = rng.random_bool(0.2);
}
