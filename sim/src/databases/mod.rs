//! Databases behind a cluster, in virtual time: switchovers, failing checks, reboots of switches, and power cuts.
//!
//! The members run the real configuration parser, membership, site directory, verdicts, judgement of fitness and exchange of
//! overrides. Connections are modelled as a whole instead of packet by packet, so that a run can last for minutes.
//!
//! ```text
//!   Scenario ─► Infrastructure (the truth) ─► checks, gossip, requests ─► Member ─► connections, resets, drains
//!                        └─────────────────────────► Checkers ◄─────────────────────────────┘
//! ```

mod checkers;
mod checks;
mod clients;
mod gossip;
mod infrastructure;
mod member;
mod operator;
mod planted;
mod requests;
pub mod scenario;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use rand::RngExt as _;
use rand::rngs::StdRng;

use self::checkers::Checkers;
pub use self::checkers::Report;
use self::clients::Connection;
use self::infrastructure::Infrastructure;
use self::member::{Input, Machine};
pub use self::planted::Planted;
use self::scenario::{Change, Scenario};
use crate::settings::stream;

/// The interval at which the database cluster, the clients and the checkers act.
const STEP: Duration = Duration::from_millis(100);

/// After the last change, the service must have returned within this time. It covers an election, the slowest checks, and the
/// merge of sites.
const SETTLING_TIME: Duration = Duration::from_secs(45);

/// Runs a scenario, with one of the members' rules switched off if a fault is `planted`.
pub fn run(scenario: &Scenario, planted: Option<Planted>, keeps_log: bool) -> Report {
    let mut world = World {
        now: Duration::ZERO,
        epoch: crate::world::epoch(),
        scenario,
        planted,
        rng: stream(scenario.seed, 41),
        queue: BTreeMap::new(),
        sequence: 0,
        truth: Infrastructure::new(scenario),
        machines: (0..scenario.members()).map(|index| Machine::new(scenario, index, planted)).collect(),
        connections: Vec::new(),
        checkers: Checkers::new(scenario),
        log: keeps_log.then(Vec::new),
    };
    for member in 0..scenario.members() {
        world.start_member(member);
    }
    for (at, change) in &scenario.changes {
        world.push(*at, Event::Change(change.clone()));
    }
    world.push(STEP, Event::Step);
    let end = scenario.changes.iter().map(|(at, _)| *at).max().unwrap_or_default() + SETTLING_TIME;
    while let Some(((at, _), event)) = world.queue.pop_first().filter(|((at, _), _)| *at <= end) {
        world.now = at;
        world.dispatch(event);
    }
    world.finish()
}

struct World<'a> {
    now: Duration,
    epoch: Instant,
    scenario: &'a Scenario,
    planted: Option<Planted>,
    rng: StdRng,
    /// The events by their time. The second number keeps simultaneous ones in order.
    queue: BTreeMap<(Duration, u64), Event>,
    sequence: u64,
    truth: Infrastructure,
    /// The members' machines. They are the first hosts of the infrastructure.
    machines: Vec<Machine>,
    connections: Vec<Connection>,
    checkers: Checkers,
    log: Option<Vec<(Duration, String)>>,
}

enum Event {
    Change(Change),
    Step,
    /// A member's pause ends.
    Resume(usize),
    /// An input for one process of a member. It is dropped if that process has ended.
    Member {
        member: usize,
        life: u64,
        input: Input,
    },
}

impl World<'_> {
    fn dispatch(&mut self, event: Event) {
        match event {
            Event::Change(change) => self.apply(&change),
            Event::Step => {
                self.push(STEP, Event::Step);
                for line in self.truth.manage_cluster(self.now, &mut self.rng) {
                    self.log(|| line);
                }
                self.sample();
                self.run_clients();
                self.run_operator();
            }
            Event::Resume(member) => {
                let waiting = self.machines[member].paused.take();
                // The packet path has no lease until the membership has run, and has noticed the pause.
                self.drive_gossip(member);
                for input in waiting.into_iter().flatten() {
                    self.handle_input(member, input);
                }
            }
            Event::Member { member, life, input } => {
                let machine = &mut self.machines[member];
                if machine.life != life {
                    return;
                }
                match &mut machine.paused {
                    Some(waiting) => waiting.push(input),
                    None => self.handle_input(member, input),
                }
            }
        }
    }

    fn apply(&mut self, change: &Change) {
        self.log(|| format!("-- {change}"));
        self.truth.apply(self.now, change);
        let members = self.machines.len();
        match *change {
            Change::Power(host, true) if host < members => self.start_member(host),
            Change::Power(host, false) if host < members => self.stop_member(host),
            Change::Pause(member, length) if self.machines[member].runs() => {
                self.machines[member].paused = Some(Vec::new());
                self.push(length, Event::Resume(member));
            }
            Change::Drain(server, scope) => self.drain(server, scope),
            Change::Undrain(server, scope) => self.undrain(server, scope),
            _ => {}
        }
        self.observe_change(change);
        self.sample();
    }

    /// The clock of every member.
    fn clock(&self) -> Instant {
        self.epoch + self.now
    }

    fn push(&mut self, after: Duration, event: Event) {
        self.sequence += 1;
        self.queue.insert((self.now + after, self.sequence), event);
    }

    /// Gives the member's current process an input after a delay.
    fn send(&mut self, after: Duration, member: usize, input: Input) {
        self.push(after, Event::Member { member, life: self.machines[member].life, input });
    }

    /// Draws the one-way delay between two hosts.
    fn latency(&mut self, one: usize, other: usize) -> Duration {
        let micros = if self.truth.hosts[one].site == self.truth.hosts[other].site {
            100..2_000
        } else {
            10_000..30_000
        };
        Duration::from_micros(self.rng.random_range(micros))
    }

    fn log(&mut self, line: impl FnOnce() -> String) {
        if let Some(log) = &mut self.log {
            log.push((self.now, line()));
        }
    }
}
