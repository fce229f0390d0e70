//! A test harness that runs a cluster in virtual time, with latency, loss, partitions, crashes, pauses and restarts.
//!
//! It uses one thread, one ordered queue and one random number generator, so the same seed gives the same run.

use std::{
    collections::{BTreeMap, HashMap},
    net::SocketAddr,
    time::{Duration, Instant},
};

use phalanx_flow::{MemberId, member::Liveness};
use phalanx_membership::{
    Config, ConfigError, Digest, Event, Input, KeyRing, MemberState, Membership, Metadata, Timing, Transmit,
};
use rand::{RngExt, SeedableRng, rngs::StdRng};

/// The network between the members.
#[derive(Clone, Copy, Debug)]
pub struct Network {
    /// The minimum one-way latency.
    pub latency_min: Duration,
    /// The maximum one-way latency. Each datagram gets a random latency, so datagrams are reordered.
    pub latency_max: Duration,
    /// The probability that a datagram is lost, from 0 to 1.
    pub loss: f64,
}

impl Network {
    /// One-way latency of 0.1 to 2 ms.
    pub fn lan(loss: f64) -> Self {
        Self { latency_min: Duration::from_micros(100), latency_max: Duration::from_millis(2), loss }
    }

    /// One-way latency of 20 to 80 ms.
    pub fn wan(loss: f64) -> Self {
        Self { latency_min: Duration::from_millis(20), latency_max: Duration::from_millis(80), loss }
    }
}

/// A datagram on the simulated network.
#[derive(Clone, Debug)]
pub struct Datagram {
    /// Its source.
    pub from: SocketAddr,
    /// Its destination and payload.
    pub transmit: Transmit,
}

/// One process.
#[derive(Debug)]
pub struct Node {
    /// The configuration of its latest start.
    pub config: Config,
    /// The events that it has emitted since its latest start.
    pub events: Vec<(Instant, Event)>,
    membership: Option<Membership>,
    stalled: Option<Vec<SimEvent>>,
    group: u32,
    wake: Option<Instant>,
    /// How far its clock lags behind virtual time.
    behind: Duration,
    input_log: InputLog,
}

/// All inputs of a process since its start. Replaying them reproduces its state.
#[derive(Clone, Debug, Default)]
struct InputLog {
    seed: u64,
    started: Option<Instant>,
    inputs: Vec<(Instant, Input)>,
}

#[derive(Clone, Debug)]
enum SimEvent {
    Arrival(Datagram),
    Wake { node: usize },
    Resume { node: usize },
    PushPullRequest { from: usize, to: usize, bytes: Vec<u8> },
    PushPullReply { to: usize, bytes: Vec<u8> },
}

/// A cluster in virtual time.
#[derive(Debug)]
pub struct Cluster {
    /// The nodes in the order they were added. A killed node keeps its index.
    pub nodes: Vec<Node>,
    /// The network's properties, which a test may change at any time.
    pub network: Network,
    /// Enables push-pull streams. Default true.
    pub push_pull: bool,
    /// Members report ready for a pending view at once, as if they had no flows. Default true.
    pub ready: bool,
    /// Records all inputs except push-pull, for [`Self::restore_snapshot`]. Default false.
    pub record: bool,
    /// If `Some`, collects every datagram that is sent.
    pub tap: Option<Vec<Datagram>>,
    /// The datagrams from the first of these nodes to the second are lost.
    pub blocked: Option<(usize, usize)>,
    now: Instant,
    rng: StdRng,
    queue: BTreeMap<(Instant, u64), SimEvent>,
    sequence: u64,
    by_address: HashMap<SocketAddr, usize>,
}

/// Returns the gossip address that [`config`] gives to member `id`.
pub fn address(id: u32) -> SocketAddr {
    let [_, a, b, c] = id.to_be_bytes();
    SocketAddr::from(([10, a, b, c], 7946))
}

/// Returns a valid configuration with weight 1, one key, and members 1 to 3 as seeds.
pub fn config(id: u32, timing: &Timing) -> Config {
    // A key ring of one key is always valid.
    let keys = KeyRing::new(vec![[42; 32]]).unwrap_or_else(|error| unreachable!("{error}"));
    let mut transfer_address = address(id);
    transfer_address.set_port(7947);
    Config {
        seeds: (1..=3).map(address).collect(),
        timing: timing.clone(),
        metadata: Metadata {
            weight: 1,
            site: "a".to_owned(),
            transfer_address: Some(transfer_address),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            fingerprint: [id as u8; 32],
            ..Metadata::default()
        },
        ..Config::new(MemberId(id), address(id), keys)
    }
}

impl Cluster {
    /// Creates an empty cluster. Virtual time starts at `epoch`, whose value does not affect the run.
    pub fn new(epoch: Instant, seed: u64, network: Network) -> Self {
        Self {
            nodes: Vec::new(),
            network,
            push_pull: true,
            ready: true,
            record: false,
            tap: None,
            blocked: None,
            now: epoch,
            rng: StdRng::seed_from_u64(seed),
            queue: BTreeMap::new(),
            sequence: 0,
            by_address: HashMap::new(),
        }
    }

    /// Returns the virtual time.
    pub fn now(&self) -> Instant {
        self.now
    }

    /// Starts a new member and returns its index in [`Self::nodes`].
    pub fn add(&mut self, config: Config) -> Result<usize, ConfigError> {
        self.nodes.push(Node {
            config: config.clone(),
            events: Vec::new(),
            membership: None,
            stalled: None,
            group: 0,
            wake: None,
            behind: Duration::ZERO,
            input_log: InputLog::default(),
        });
        let node = self.nodes.len() - 1;
        self.start(node, config)?;
        Ok(node)
    }

    /// Starts or restarts `node`.
    pub fn start(&mut self, node: usize, config: Config) -> Result<(), ConfigError> {
        let seed = self.rng.random();
        let membership = Membership::new(config.clone(), seed, self.now)?;
        self.by_address.insert(config.address, node);
        let entry = &mut self.nodes[node];
        entry.config = config;
        entry.events.clear();
        entry.membership = Some(membership);
        entry.stalled = None;
        entry.wake = None;
        entry.behind = Duration::ZERO;
        entry.input_log = InputLog { seed, started: Some(self.now), inputs: Vec::new() };
        self.drain(node);
        Ok(())
    }

    /// Restores `node` to a VM snapshot taken at time `to`, including its clock and random number generator.
    /// [`Self::record`] must have been set before the node started.
    pub fn restore_snapshot(&mut self, node: usize, to: Instant) -> Result<(), ConfigError> {
        let entry = &mut self.nodes[node];
        let started = entry.input_log.started.unwrap_or(to);
        let mut membership = Membership::new(entry.config.clone(), entry.input_log.seed, started)?;
        entry.input_log.inputs.retain(|(at, _)| *at <= to);
        for (at, input) in entry.input_log.inputs.clone() {
            membership.handle(at, input);
            while membership.poll_event().is_some() || membership.poll_transmit().is_some() {}
        }
        entry.membership = Some(membership);
        entry.behind = self.now - to;
        entry.wake = None;
        self.by_address.insert(entry.config.address, node);
        self.drain(node);
        Ok(())
    }

    /// Kills `node` without notifying its peers.
    pub fn kill(&mut self, node: usize) {
        let entry = &mut self.nodes[node];
        entry.membership = None;
        entry.stalled = None;
        entry.wake = None;
        let address = entry.config.address;
        if self.by_address.get(&address) == Some(&node) {
            self.by_address.remove(&address);
        }
    }

    /// Pauses `node` for `length`. Incoming datagrams queue up in its socket.
    pub fn stall(&mut self, node: usize, length: Duration) {
        self.nodes[node].stalled = Some(Vec::new());
        self.push(self.now + length, SimEvent::Resume { node });
    }

    /// Moves `node` into a partition. Datagrams and streams pass only within a group, and all nodes start in group 0.
    pub fn set_group(&mut self, node: usize, group: u32) {
        self.nodes[node].group = group;
    }

    /// Heals all partitions.
    pub fn heal(&mut self) {
        for node in &mut self.nodes {
            node.group = 0;
        }
    }

    /// Returns the state machine of `node`, if it is running.
    pub fn membership(&self, node: usize) -> Option<&Membership> {
        self.nodes[node].membership.as_ref()
    }

    /// Calls `act` on the state machine of `node`, if it is running, and processes the outputs.
    pub fn with<R>(&mut self, node: usize, act: impl FnOnce(&mut Membership, Instant) -> R) -> Option<R> {
        let now = self.now - self.nodes[node].behind;
        let result = self.nodes[node].membership.as_mut().map(|membership| act(membership, now));
        self.drain(node);
        result
    }

    /// Delivers a datagram without delay or loss.
    pub fn inject(&mut self, datagram: Datagram) {
        self.push(self.now, SimEvent::Arrival(datagram));
    }

    /// Advances virtual time.
    pub fn run_for(&mut self, length: Duration) {
        let until = self.now + length;
        while self.step(until) {}
        self.now = until;
    }

    /// Advances virtual time in steps of 10 ms until `done` holds. Returns the time taken, or `None` after `limit`.
    pub fn run_until(&mut self, limit: Duration, mut done: impl FnMut(&Self) -> bool) -> Option<Duration> {
        let from = self.now;
        loop {
            if done(self) {
                return Some(self.now - from);
            }
            if self.now - from >= limit {
                return None;
            }
            self.run_for(Duration::from_millis(10));
        }
    }

    /// Returns true if all running nodes are active and share one view that lists exactly them, with no suspicions.
    pub fn agrees(&self) -> bool {
        let mut digest: Option<Digest> = None;
        let running = self.nodes.iter().filter_map(|node| node.membership.as_ref());
        let count = running.clone().count();
        running.into_iter().all(|membership| {
            let view = membership.view();
            membership.state() == MemberState::Active
                && view.pending.is_none()
                && *digest.get_or_insert(view.digest) == view.digest
                && view.members.len() == count
                && view.members.iter().all(|member| {
                    member.known
                        && !member.suspected
                        && member.state == MemberState::Active
                        && member.liveness == Liveness::Alive
                })
        })
    }

    fn push(&mut self, at: Instant, sim_event: SimEvent) {
        self.sequence += 1;
        self.queue.insert((at, self.sequence), sim_event);
    }

    fn step(&mut self, until: Instant) -> bool {
        let Some(entry) = self.queue.first_entry().filter(|entry| entry.key().0 <= until) else {
            return false;
        };
        // Virtual time never goes backwards, even for an overdue event of a paused node.
        self.now = self.now.max(entry.key().0);
        let sim_event = entry.remove();
        self.dispatch(sim_event);
        true
    }

    fn dispatch(&mut self, sim_event: SimEvent) {
        let node = match &sim_event {
            SimEvent::Resume { node } => return self.resume(*node),
            SimEvent::Wake { node } => *node,
            SimEvent::Arrival(datagram) => match self.by_address.get(&datagram.transmit.to) {
                Some(node) => *node,
                None => return,
            },
            SimEvent::PushPullRequest { to, .. } | SimEvent::PushPullReply { to, .. } => *to,
        };
        if let Some(waiting) = &mut self.nodes[node].stalled {
            waiting.push(sim_event);
            return;
        }
        let real = self.now;
        let entry = &mut self.nodes[node];
        let now = real - entry.behind;
        let Some(membership) = &mut entry.membership else { return };
        match sim_event {
            SimEvent::Wake { .. } => {
                if entry.wake.is_none_or(|at| at > real) {
                    return;
                }
                entry.wake = None;
                if self.record {
                    entry.input_log.inputs.push((now, Input::Timeout));
                }
                // The deadline may have moved since, but a caller is allowed to wake early.
                membership.handle_timeout(now);
            }
            SimEvent::Arrival(Datagram { from, transmit }) => {
                if self.record {
                    entry
                        .input_log
                        .inputs
                        .push((now, Input::Datagram { from, bytes: transmit.payload.clone() }));
                }
                membership.handle_datagram(now, from, &transmit.payload);
            }
            SimEvent::PushPullRequest { from, to, bytes } => {
                if let Ok(bytes) = membership.handle_push_pull(now, &bytes) {
                    self.stream(to, from, |to| SimEvent::PushPullReply { to, bytes });
                }
            }
            SimEvent::PushPullReply { bytes, .. } => drop(membership.handle_push_pull_reply(now, &bytes)),
            SimEvent::Resume { .. } => {}
        }
        self.drain(node);
    }

    fn resume(&mut self, node: usize) {
        let mut waiting = self.nodes[node].stalled.take().unwrap_or_default();
        // A caller may check its timer or its socket first. Both orders must work.
        if self.rng.random() {
            waiting.sort_by_key(|sim_event| !matches!(sim_event, SimEvent::Wake { .. }));
        }
        for sim_event in waiting {
            self.dispatch(sim_event);
        }
    }

    /// Sends a message on a reliable stream. It takes a few round trips and does not cross partitions.
    fn stream(&mut self, from: usize, to: usize, sim_event: impl FnOnce(usize) -> SimEvent) {
        if self.nodes[from].group == self.nodes[to].group {
            let at = self.now + self.network.latency_max * 3;
            self.push(at, sim_event(to));
        }
    }

    fn drain(&mut self, node: usize) {
        let real = self.now;
        let Network { latency_min, latency_max, loss } = self.network;
        let group = self.nodes[node].group;
        let mut push_pull_targets = Vec::new();
        let entry = &mut self.nodes[node];
        let now = real - entry.behind;
        let Some(membership) = &mut entry.membership else { return };
        let from = membership.identity().address;
        while let Some(event) = membership.poll_event() {
            if let (Event::PendingChanged(Some(name)), true) = (&event, self.ready) {
                if self.record {
                    entry.input_log.inputs.push((now, Input::Done(*name)));
                }
                membership.report_done(now, *name);
            }
            if let Event::PushPull { address, .. } = event {
                push_pull_targets.push(address);
            } else {
                entry.events.push((real, event));
            }
        }
        let mut sent = Vec::new();
        while let Some(transmit) = membership.poll_transmit() {
            sent.push(transmit);
        }
        let wake = membership.poll_timeout().map(|at| at + entry.behind);
        if let Some(at) = wake.filter(|at| entry.wake.is_none_or(|known| *at < known)) {
            entry.wake = Some(at);
            self.push(at, SimEvent::Wake { node });
        }
        for transmit in sent {
            let datagram = Datagram { from, transmit };
            if let Some(tap) = &mut self.tap {
                tap.push(datagram.clone());
            }
            let reachable = self
                .by_address
                .get(&datagram.transmit.to)
                .is_some_and(|to| self.nodes[*to].group == group && self.blocked != Some((node, *to)));
            if reachable && !self.rng.random_bool(loss) {
                let late = self.rng.random_range(latency_min..=latency_max);
                self.push(real + late, SimEvent::Arrival(datagram));
            }
        }
        if !self.push_pull {
            push_pull_targets.clear();
        }
        for address in push_pull_targets {
            let to =
                self.nodes.iter().position(|node| node.config.metadata.transfer_address == Some(address));
            let request = self.nodes[node].membership.as_ref().map(Membership::push_pull_request);
            if let (Some(to), Some(bytes)) = (to, request) {
                self.stream(node, to, |to| SimEvent::PushPullRequest { from: node, to, bytes });
            }
        }
    }
}
