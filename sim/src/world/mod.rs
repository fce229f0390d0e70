//! The simulated world and its event loop: one thread, one ordered queue, and generators derived from one seed.

mod apply_changes;
mod backend_verdicts;
mod byte_streams;
mod catalog_daemon;
mod catalog_driver;
pub mod catalog_history;
mod catalog_hosts;
mod chaos;
mod coordination;
mod crash_counts;
mod daemon_driver;
pub mod event;
mod flow_trace;
pub mod nat;
pub mod node;
mod observation;
mod peer_streams;
mod router;
mod run;
mod server_behaviour;
pub mod source_nat;
pub mod traffic;

use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::hash::{DefaultHasher, Hash as _};
use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_control::SharedTables;
use phalanx_flow::decide::DropReason;
use phalanx_flow::decide::{Decision, HandOff, Outcome};
use phalanx_flow::{Arrival, BackendIndex, FlowEventKind, FlowKey, MemberId, Verdict};
use phalanx_forwarder::engine::CompiledPlan;
use rand::RngExt as _;
use rand::rngs::StdRng;

use crate::checks::{self, Checker, Findings};
use crate::member::id_of;
use crate::schedule::Schedule;
use crate::settings::{Balancer, Settings, stream};
pub use crash_counts::Crashes;
use event::{Event, Packet, Timed};
use node::Node;
pub use run::Report;
pub use server_behaviour::SourceCounts;
use traffic::{Backend, Flow, Phase};

/// A member's decision on a packet, as passed to the checkers.
pub struct PacketDecision<'a> {
    /// The member's node index.
    pub node: usize,
    /// The packet, including its path so far.
    pub packet: &'a Packet,
    /// The hand-off metadata that it arrived with.
    pub arrival: &'a Arrival,
    /// The decision.
    pub decision: &'a Decision,
    /// The backend, if the packet is forwarded to one.
    pub backend: Option<usize>,
}

/// The state of one run: members, network, router, clients and backends.
pub struct World {
    /// The run's settings.
    pub settings: Settings,
    /// The changes to apply.
    pub schedule: Schedule,
    /// Virtual time since the start.
    pub now: Duration,
    epoch: Instant,
    tables: Arc<SharedTables>,
    queue: BinaryHeap<Timed>,
    sequence: u64,
    /// A hash of all events so far, including the bytes sent between members. Equal runs have equal hashes.
    trace: DefaultHasher,
    network: StdRng,
    traffic: StdRng,
    /// The generator for the features that [`Settings::mixed`] and [`Settings::nat`] add.
    extras: StdRng,
    seeds: StdRng,
    /// The members' hosts. A dead member keeps its index.
    pub nodes: Vec<Node>,
    /// The backends.
    pub backends: Vec<Backend>,
    pub(crate) catalog: catalog_hosts::CatalogHosts,
    /// The connections.
    pub flows: Vec<Flow>,
    by_key: BTreeMap<FlowKey, usize>,
    /// Failed links as (from, to) pairs, in addition to the partitions that [`Node::group`] defines.
    cuts: BTreeSet<(usize, usize)>,
    extra_loss: f64,
    /// The end of a [`Change::Flood`](crate::schedule::Change::Flood).
    flood_until: Duration,
    /// A partition has healed, but not all members have reconnected yet.
    is_merging: bool,
    links: BTreeMap<u64, peer_streams::Link>,
    pairs: BTreeMap<(usize, usize), u64>,
    next_link: u64,
    next_hops: Vec<usize>,
    salt: u64,
    local_tables: Vec<BTreeMap<FlowKey, usize>>,
    /// Clients are closing their connections for the end of the round.
    ending: bool,
    /// Connections that were opened.
    pub opened: u64,
    /// The kind of the most recent change.
    last_change: &'static str,
    broken_by: BTreeMap<&'static str, [u64; 2]>,
    broken_at: Vec<Duration>,
    suspicions: Vec<(Duration, usize, usize)>,
    longest_stall: Duration,
    queries_repeated_at: Vec<Duration>,
    /// Flows whose owner and backup both died before either failure was detected.
    orphans: BTreeSet<usize>,
    crashes: Crashes,
    checkers: Vec<Box<dyn Checker>>,
    findings: Findings,
    event_log: Option<Vec<(Duration, String)>>,
    /// The flow whose packets are all logged.
    pub watched: Option<usize>,
    watched_was: String,
    packets: u64,
    hand_offs: u64,
    undecided_at: Vec<Duration>,
    /// The number of ICMP errors that reached the right backend, and the wrong one.
    errors: [u64; 2],
    foreign_segments: u64,
    /// Until this time, forged replies race each SYN's answer.
    forged_until: Duration,
    surroundings: observation::Surroundings,
    /// With source NAT, the last sample at which members were partitioned or paused.
    last_apart: Option<Duration>,
    source_counts: SourceCounts,
}

impl World {
    /// Creates a simulated world at time zero. Its clocks start at `epoch`, whose value does not affect the run.
    pub fn new(settings: Settings, schedule: Schedule, epoch: Instant, keep_log: bool) -> Self {
        let seed = settings.seed;
        let nodes = settings.members + settings.spares;
        let mut rng = stream(seed, 3);
        let [at_first, later] = settings.backends;
        let backends = (0..at_first + later)
            .map(|backend| Backend { alive: true, usable: backend < at_first, ..Backend::default() })
            .collect();
        let cramped = settings.cramped.map(|flows| (rng.random_range(0..settings.members), flows));
        let make = |at: usize, rng: &mut StdRng| Node {
            id: id_of(at),
            address: node::address(at),
            process: None,
            forwarder: None,
            life: 1,
            boot: 0,
            stalled: None,
            stalls: 0,
            keeps_forwarding: false,
            is_unplugged: false,
            checks: crate::surroundings::Checks::Pass,
            gateway_fault: None,
            group: 0,
            slow: Duration::ZERO,
            weight: rng.random_range(1..=settings.weights),
            site: {
                let either = if rng.random_bool(0.5) { "a" } else { "b" };
                let names = settings.site_names();
                names.get(at % settings.sites).map_or(either, String::as_str).to_owned()
            },
            cache: rng.random_bool(settings.caches),
            cramped: cramped.filter(|(node, _)| *node == at).map(|(_, flows)| flows),
            drift_ppm: rng.random_range(-settings.drift_ppm..=settings.drift_ppm),
            skew_ms: {
                let most = settings.skew.as_millis() as i64;
                rng.random_range(-most..=most) + settings.clock_lead_ms(node::WALL_MS).cast_signed()
            },
            is_enabled: Vec::new(),
            noticed_dead: BTreeSet::new(),
            unreachable: BTreeSet::new(),
            lacks: 0..0,
            leaving: false,
            checkpoint: None,
            saved_holds: None,
            steady_since: Duration::ZERO,
            silent_since: Some(Duration::ZERO),
            last_run: Duration::ZERO,
        };
        let nodes: Vec<Node> = (0..nodes).map(|at| make(at, &mut rng)).collect();
        let mut nodes = nodes;
        if settings.laggard.is_some() {
            let late = stream(seed, 22).random_range(0..settings.members);
            nodes[late].lacks = at_first..at_first + later;
        }
        let mut world = Self {
            checkers: checks::all(),
            catalog: catalog_hosts::CatalogHosts::new(&settings),
            local_tables: vec![BTreeMap::new(); nodes.len()],
            nodes,
            backends,
            schedule,
            now: Duration::ZERO,
            epoch,
            tables: Arc::default(),
            queue: BinaryHeap::new(),
            sequence: 0,
            trace: DefaultHasher::new(),
            network: stream(seed, 4),
            traffic: stream(seed, 5),
            extras: stream(seed, 21),
            seeds: stream(seed, 6),
            flows: Vec::new(),
            by_key: BTreeMap::new(),
            cuts: BTreeSet::new(),
            extra_loss: 0.0,
            flood_until: Duration::ZERO,
            is_merging: false,
            links: BTreeMap::new(),
            pairs: BTreeMap::new(),
            next_link: 1,
            next_hops: Vec::new(),
            salt: seed,
            ending: false,
            opened: 0,
            last_change: "start",
            broken_by: BTreeMap::new(),
            broken_at: Vec::new(),
            suspicions: Vec::new(),
            longest_stall: Duration::ZERO,
            queries_repeated_at: Vec::new(),
            orphans: BTreeSet::new(),
            crashes: Crashes::default(),
            findings: Findings::default(),
            event_log: keep_log.then(Vec::new),
            watched: None,
            watched_was: String::new(),
            packets: 0,
            hand_offs: 0,
            undecided_at: Vec::new(),
            errors: [0; 2],
            foreign_segments: 0,
            forged_until: Duration::ZERO,
            surroundings: observation::Surroundings::default(),
            last_apart: None,
            source_counts: SourceCounts::default(),
            settings,
        };
        if !world.settings.waits_for_cold_start() {
            world.plan_changes(Duration::ZERO);
        }
        for node in 0..world.settings.members {
            let late = world.seeds.random_range(Duration::ZERO..Duration::from_millis(800));
            world.push(late, Event::Resume { node, stall: u64::MAX });
        }
        world
    }

    /// Queues the schedule's changes, delayed by `later`.
    fn plan_changes(&mut self, later: Duration) {
        for index in 0..self.schedule.len() {
            self.schedule[index].0 += later;
            self.push(self.schedule[index].0, Event::Change(index));
        }
    }

    // Queries, which the checkers use too.

    /// Returns true if the network delivers packets from `from` to `to`.
    pub fn reaches(&self, from: usize, to: usize) -> bool {
        self.nodes[from].group == self.nodes[to].group && !self.cuts.contains(&(from, to))
    }

    /// Returns true if the network delivers packets in both directions.
    pub fn linked(&self, a: usize, b: usize) -> bool {
        a == b || (self.reaches(a, b) && self.reaches(b, a))
    }

    /// Returns true if all running members are linked, and no member is paused.
    pub fn all_linked(&self) -> bool {
        let running: Vec<usize> = self.running().collect();
        running.iter().all(|a| running.iter().all(|b| self.linked(*a, *b)))
            && self.nodes.iter().all(|node| node.stalled.is_none())
    }

    /// Returns a member's node index.
    pub fn node_of(&self, id: MemberId) -> Option<usize> {
        (id.0 as usize).checked_sub(1).filter(|at| *at < self.nodes.len())
    }

    /// Returns the nodes whose daemons are running and not paused.
    pub fn running(&self) -> impl Iterator<Item = usize> {
        (0..self.nodes.len()).filter(|node| self.nodes[*node].runs())
    }

    /// Returns the hashed backend for this tuple, as a running member computes it.
    pub fn hashed_backend(&self, key: &FlowKey) -> Option<usize> {
        let node = self.running().next()?;
        let process = self.nodes[node].process.as_ref()?;
        let (_, backend) = process.control.planner().hashed_backend(key)?;
        backend.map(|backend| node::backend_number(&backend))
    }

    /// Returns the number of live flows, and of those that are not on their hashed backend.
    pub fn off_hash(&self) -> (usize, usize) {
        let live = self.flows.iter().filter(|flow| flow.is_live());
        live.fold((0, 0), |(all, off), flow| {
            (all + 1, off + usize::from(self.hashed_backend(&flow.key) != flow.backend))
        })
    }

    /// Returns true during a partition, link failure, pause, leave, or extra loss or delay.
    pub fn has_active_fault(&self) -> bool {
        let troubled = |node: &Node| {
            node.group != 0 || node.stalled.is_some() || node.slow > Duration::ZERO || node.leaving
        };
        self.extra_loss > 0.0 || !self.cuts.is_empty() || self.nodes.iter().any(troubled)
    }

    /// Returns true if messages between members are lost or delayed more than usual.
    pub fn is_noisy(&self) -> bool {
        self.extra_loss > 0.0
            || !self.cuts.is_empty()
            || self.nodes.iter().any(|node| node.group != 0 || node.slow > Duration::ZERO)
    }

    /// Returns the instant at which the clocks started.
    pub fn epoch(&self) -> Instant {
        self.epoch
    }

    // Time.

    pub(super) fn push(&mut self, at: Duration, event: Event) {
        self.sequence += 1;
        self.queue.push(Timed { at, sequence: self.sequence, event });
    }

    pub(super) fn push_in(&mut self, after: Duration, event: Event) {
        self.push(self.now + after, event);
    }

    /// Draws the one-way latency of one packet.
    pub(super) fn latency(&mut self) -> Duration {
        let [least, most] = self.settings.latency;
        self.network.random_range(least..=most)
    }

    /// Draws the latency from a member to another member or a backend. Both are assigned to sites round-robin.
    pub(super) fn latency_between(&mut self, from: usize, to: usize) -> Duration {
        let crosses = from % self.settings.sites != to % self.settings.sites;
        self.latency() + if crosses { self.settings.site_delay } else { Duration::ZERO }
    }

    pub(super) fn log(&mut self, line: impl FnOnce() -> String) {
        if let Some(event_log) = &mut self.event_log {
            event_log.push((self.now, line()));
        }
    }

    /// Advances virtual time.
    pub(super) fn run_for(&mut self, length: Duration) {
        let until = self.now + length;
        while self.queue.peek().is_some_and(|next| next.at <= until) {
            let Some(Timed { at, sequence, event }) = self.queue.pop() else { break };
            (at, sequence, event.bytes()).hash(&mut self.trace);
            // Virtual time never goes backwards, even for an overdue event.
            self.now = self.now.max(at);
            self.dispatch(event);
        }
        self.now = until;
    }

    pub(super) fn dispatch(&mut self, event: Event) {
        if let Some(node) = event.node()
            && !(self.nodes[node].keeps_forwarding
                && matches!(
                    event,
                    Event::AtMember { .. } | Event::SegmentAtMember { .. } | Event::Echo { .. }
                ))
            && let Some(waiting) = &mut self.nodes[node].stalled
        {
            waiting.push(event);
            return;
        }
        if let Some(node) = event.node() {
            self.nodes[node].sync_forwarder_clock(self.now);
        }
        self.watch();
        match event {
            Event::Change(index) => self.change(index),
            Event::EndImpairment(None) => self.extra_loss = 0.0,
            Event::EndImpairment(Some(node)) => self.nodes[node].slow = Duration::ZERO,
            Event::Sample => {
                self.credit_partitioned_activity();
                if self.settings.snat && self.has_active_fault() && !self.all_linked() {
                    self.last_apart = Some(self.now);
                }
                self.check(|checker, world, findings| checker.on_sample(world, findings));
                self.push_in(SAMPLE, Event::Sample);
            }
            Event::Wake { node, life } => self.wake(node, life),
            Event::Tick { node, life } => self.tick(node, life),
            Event::View { node, life } => self.view_due(node, life),
            Event::Second { node, life } => self.second(node, life),
            Event::EchoTurn { node, life } => self.echo_turn(node, life),
            Event::Resume { node, stall } => self.resume(node, stall),
            Event::Gossip { to, message } => self.gossip(to, message),
            Event::Echo { from, to, token } => self.echo(from, to, token),
            Event::EchoBack { to, token } => self.echo_back(to, token),
            Event::Dial { node, peer } => self.dial(node, peer),
            Event::Up { node, peer, link } => self.link_up(node, peer, link),
            Event::Lost { node, peer, link } => self.link_lost(node, peer, link),
            Event::Break { link, silence } => self.break_link(link, silence),
            Event::Flush { link } => self.flush(link),
            Event::Bytes { link, from, to, bytes } => self.bytes(link, from, to, bytes),
            Event::FailedCheck { node, backend } => self.failed_check(node, backend),
            Event::Health { node, backend, usable } => self.health(node, backend, usable),
            Event::Catalog { node, life, input } => self.catalog_input(node, life, *input),
            Event::Coordination { node, life, input } => self.coordination_input(node, life, *input),
            Event::NatList { node, life, digest, list } => self.nat_list(node, life, digest, list),
            Event::RouterSees { node, up, life } => self.router_sees(node, up, life),
            Event::AtRouter(packet) => self.at_router(packet),
            Event::AtMember { node, packet, arrival } => self.at_member(node, packet, &arrival),
            Event::AtBackend { backend, packet } => self.at_backend(backend, packet),
            Event::AtClient { flow, life, sequence, backend, source, reply } => {
                self.at_client(flow, life, sequence, (backend, source), reply);
            }
            Event::SegmentAtMember { node, segment, arrival } => {
                self.segment_at_member(node, segment, &arrival)
            }
            Event::ServerSends { backend, source, flow, life } => {
                self.server_sends(backend, source, flow, life)
            }
            Event::ServerRetransmits { segment, tries } => self.server_retransmits(segment, tries),
            Event::Retry { flow, life } => self.retry(flow, life),
            Event::IcmpTurn => self.icmp_turn(),
            Event::Client { flow, token } => self.client(flow, token),
            Event::SynAckRetransmit { flow, life, sequence, backend, source, tries } => {
                self.retransmit_syn_ack(flow, life, sequence, (backend, source), tries);
            }
        }
    }

    // Packets at members.

    fn at_member(&mut self, node: usize, mut packet: Packet, arrival: &Arrival) {
        if self.settings.balancer == Balancer::LocalTables {
            return self.at_local_table(node, packet);
        }
        let Some(forwarder) = self.nodes[node].forwarder.clone().filter(|_| packet.path.len() < TTL) else {
            return;
        };
        self.packets += 1;
        packet.path.push(node as u16);
        let parsed = self.parsed(&packet);
        if packet.kind == event::Kind::Syn
            && let Some(backend) = forwarder.cached_for_syn(&parsed.key)
        {
            let late = self.latency();
            return self.push_in(late, Event::AtBackend { backend: node::backend_number(&backend), packet });
        }
        if self.now < self.flood_until {
            forwarder.evict_half_open(&parsed.key);
        }
        let decision = forwarder.decide(&parsed, arrival);
        if decision.event.is_some() {
            self.tick_soon(node);
        }
        if matches!(
            decision.event,
            Some(
                FlowEventKind::New
                    | FlowEventKind::Moved
                    | FlowEventKind::Changed
                    | FlowEventKind::Cached
                    | FlowEventKind::Released
            )
        ) {
            self.flows[packet.flow].changed = self.now;
        }
        let in_time = self.nodes.iter().all(|node| node.slow.is_zero());
        let apart =
            (self.is_merging || self.is_noisy()) && self.running().any(|other| !self.can_notify(node, other));
        match decision.outcome {
            Outcome::Recovered => self.flows[packet.flow].guessed = true,
            // The member has treated a datagram of an existing flow as a new flow.
            Outcome::New if packet.kind != event::Kind::Syn && self.flows[packet.flow].backend.is_some() => {
                self.flows[packet.flow].guessed = true;
            }
            Outcome::Hit | Outcome::CacheHit | Outcome::New => {
                let flow = &mut self.flows[packet.flow];
                flow.guessed = false;
                // Peers learn about this activity only if the daemon is running and streams are not delayed.
                if self.nodes[node].process.is_some() && in_time {
                    if apart {
                        flow.unreported.insert(node, (self.nodes[node].life, self.now));
                    } else {
                        flow.forwarded = self.now;
                    }
                }
            }
            _ => {}
        }
        if self.watched == Some(packet.flow) {
            self.log_decision(node, &packet, &decision, &forwarder.plan());
        }
        let plan = forwarder.plan();
        let backend = match decision.verdict {
            Verdict::Forward(index) => plan.backend(index).map(|backend| node::backend_number(&backend.id)),
            _ => None,
        };
        let decided = PacketDecision { node, packet: &packet, arrival, decision: &decision, backend };
        self.check(|checker, world, findings| checker.on_decision(world, &decided, findings));
        match decision.verdict {
            Verdict::Forward(_) => {
                if let Some(backend) =
                    backend.filter(|backend| !self.nodes[node].unreachable.contains(backend))
                {
                    let late = self.latency_between(node, backend);
                    packet.source = plan.source_of(&decision).map(source_nat::source_of);
                    self.push_in(late, Event::AtBackend { backend, packet });
                }
            }
            Verdict::Drop(DropReason::NotJoined) => self.undecided_at.push(self.now),
            Verdict::HandOff(hand_off) => {
                if let Some((to, arrival, late)) = self.hand_off(node, &plan, hand_off) {
                    self.push_in(late, Event::AtMember { node: to, packet, arrival });
                }
            }
            Verdict::Reset(BackendIndex::NONE) => self.lose_source(&packet),
            Verdict::Reset(_) => {
                let flow = &mut self.flows[packet.flow];
                flow.was_reset |= flow.life == packet.life;
            }
            // The simulator generates no pings or fragments.
            Verdict::Pass
            | Verdict::Drop(_)
            | Verdict::EchoReply
            | Verdict::Hold
            | Verdict::ToClient
            | Verdict::Withhold => {}
        }
    }

    /// Returns the node that a hand-off reaches, how it arrives and after what time, unless it is lost.
    fn hand_off(
        &mut self,
        node: usize,
        plan: &CompiledPlan,
        hand_off: HandOff,
    ) -> Option<(usize, Arrival, Duration)> {
        let to = self.node_of(plan.member(hand_off.to)?.id)?;
        self.hand_offs += 1;
        let arrival =
            hand_off.arrival(self.nodes[node].id, plan.member(hand_off.bypassed).map(|member| member.id));
        self.delivers(node, to).then(|| (to, arrival, self.latency_between(node, to)))
    }

    /// Decides whether one datagram from `from` reaches `to`.
    pub(super) fn delivers(&mut self, from: usize, to: usize) -> bool {
        let [loss, _] = self.settings.loss;
        self.reaches(from, to) && !self.network.random_bool((loss + self.extra_loss).min(1.0))
    }

    // Checkers.

    pub(super) fn check(&mut self, ask: impl Fn(&mut dyn Checker, &Self, &mut Findings)) {
        let mut checkers = std::mem::take(&mut self.checkers);
        let mut findings = std::mem::take(&mut self.findings);
        let before = findings.violations.len();
        findings.now = self.now;
        for checker in &mut checkers {
            findings.checker = checker.name();
            ask(checker.as_mut(), self, &mut findings);
        }
        let excused = std::mem::take(&mut findings.excused);
        for flow in excused {
            self.flows[flow].excused = true;
        }
        for flow in std::mem::take(&mut findings.lost) {
            self.flows[flow].lost = true;
        }
        for violation in &findings.violations[before..] {
            let line = format!("!! {}: {}", violation.checker, violation.what);
            self.log(|| line);
        }
        self.checkers = checkers;
        self.findings = findings;
    }

    pub(super) fn delivered(&mut self, backend: usize, packet: &Packet) {
        let flow = &self.flows[packet.flow];
        let misrouted = flow.life == packet.life
            && packet.kind != event::Kind::Syn
            && flow.phase != Phase::Over
            && flow.backend.is_some_and(|has| (has, flow.source) != (backend, packet.source));
        if !misrouted {
            return;
        }
        let line = format!(
            "flow {} ({}) of b{:?} reached b{backend} via {:?}: {:?} {}",
            packet.flow, flow.key, flow.backend, packet.path, packet.kind, packet.sequence
        );
        self.log(|| line);
        if flow_is_down(&self.flows[packet.flow]) {
            return;
        }
        self.check(|checker, world, findings| checker.on_misrouted(world, packet, backend, findings));
        // No RST follows a datagram or comes from a dead backend, so mark the flow as broken here.
        let is_dead = self.backends.get(backend).is_some_and(|server| !server.alive);
        // Nor does one come from another client's socket.
        let is_silent = is_dead || self.settings.snat;
        if packet.kind == event::Kind::Datagram || is_silent && packet.kind != event::Kind::IcmpError {
            self.break_flow(packet.flow, Some(backend));
        }
    }

    pub(super) fn break_flow(&mut self, flow: usize, _by: Option<usize>) {
        let entry = &mut self.flows[flow];
        if entry.broken || entry.orphaned {
            return;
        }
        entry.broken = true;
        entry.waiting_since = None;
        self.broken_at.push(self.now);
        let excused = entry.excused;
        let key = entry.key;
        if self.last_apart.is_none_or(|at| self.now > at + MERGED_WITHIN) {
            self.source_counts.broken_outside_partitions[usize::from(excused)] += 1;
        }
        self.broken_by.entry(self.last_change).or_default()[usize::from(excused)] += 1;
        let note = if excused { " (unavoidable)" } else { "" };
        self.log(|| format!("flow {flow} ({key}) is broken{note}"));
    }
}

fn flow_is_down(flow: &Flow) -> bool {
    flow.broken || flow.orphaned
}

/// The maximum number of members that a packet visits, even if a fault makes it loop.
const TTL: usize = 16;

/// The time after a partition's end in which broken connections still count as its effect.
const MERGED_WITHIN: Duration = Duration::from_secs(5);

/// The interval between calls of [`Checker::on_sample`].
pub(super) const SAMPLE: Duration = Duration::from_millis(250);

/// Runs a custom schedule.
pub fn run_schedule(settings: Settings, schedule: Schedule, event_log: bool) -> Report {
    World::new(settings, schedule, epoch(), event_log).run()
}

#[expect(clippy::disallowed_methods, reason = "virtual time needs an arbitrary starting instant")]
pub(crate) fn epoch() -> Instant {
    Instant::now()
}
