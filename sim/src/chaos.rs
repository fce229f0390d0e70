//! Generates chaos runs like the lab's: one change after another, each as soon as the cluster can tolerate a failure.
//!
//! Every change is within the guarantee, so almost no broken connection is [excused](crate::checks::backend_stickiness).
//! Handover windows overlap and previous row tables accumulate, which rarely happens in an ordinary one-minute run.

use std::time::Duration;

use rand::RngExt as _;
use rand::rngs::StdRng;

use crate::schedule::{Change, Schedule};
use crate::settings::{Settings, pick, stream};
use crate::world::World;

/// A member is removed only if at least this many have a weight. Two then remain, so every flow still has a backup.
const MIN_OWNERS: usize = 3;

/// A backend is drained only if at least this many are usable.
const MIN_BACKENDS: usize = 3;

/// Generates the random steps of a chaos run.
pub(crate) struct Steps(StdRng);

impl Steps {
    pub(crate) fn new(settings: &Settings) -> Self {
        Self(stream(settings.seed, 24))
    }

    /// Returns the next step for a fully replicated cluster, with times relative to now.
    pub(crate) fn next(&mut self, world: &World) -> Schedule {
        let calm = self.time(0, 1_500);
        loop {
            let step = self.draw(world);
            if !step.is_empty() {
                return step.into_iter().map(|(after, change)| (calm + after, change)).collect();
            }
        }
    }

    fn time(&mut self, min_ms: u64, max_ms: u64) -> Duration {
        Duration::from_millis(self.0.random_range(min_ms..max_ms))
    }

    /// Picks a random step. The result is empty if that kind of step is not possible now.
    fn draw(&mut self, world: &World) -> Schedule {
        let at_once = |change| vec![(Duration::ZERO, change)];
        let owners: Vec<usize> = world.running().filter(|node| world.nodes[*node].weight > 0).collect();
        let down: Vec<usize> = (0..world.nodes.len()).filter(|node| !world.nodes[*node].runs()).collect();
        let is_thin = owners.len() * 3 <= world.settings.members * 2;
        let node = *pick(&mut self.0, &owners);
        let kind = if is_thin && self.0.random_bool(0.5) { 0 } else { self.0.random_range(0..22) };
        match kind {
            0..=4 if !down.is_empty() => {
                let node = *pick(&mut self.0, &down);
                let has_tables = world.nodes[node].forwarder.is_some();
                at_once(if has_tables { Change::Adopt(node) } else { Change::Start(node) })
            }
            0..=4 => Schedule::new(),
            5..=7 => self.backend(world).map_or_else(Schedule::new, at_once),
            8 => at_once(Change::Rehash),
            9 => at_once(Change::Loss(self.0.random_range(0.01..0.05), self.time(500, 4_000))),
            10 => match world.running().find(|node| world.nodes[*node].weight == 0) {
                Some(drained) => at_once(Change::Reweight(drained, 1)),
                None if owners.len() >= MIN_OWNERS => at_once(Change::Reweight(node, 0)),
                None => Schedule::new(),
            },
            _ if owners.len() < MIN_OWNERS => Schedule::new(),
            11 => at_once(Change::Crash(node)),
            12 => at_once(Change::CrashDaemon(node)),
            13 => at_once(Change::Leave(node)),
            14 => at_once(Change::Stall(node, self.time(200, 6_000))),
            15 => {
                let (end, start) = if self.0.random() {
                    (Change::Crash(node), Change::Start(node))
                } else {
                    (Change::CrashDaemon(node), Change::Adopt(node))
                };
                vec![(Duration::ZERO, end), (self.time(50, 2_000), start)]
            }
            // The partition ends before a confirmation. A split brain with traffic on both sides is outside the
            // guarantee.
            16 => {
                vec![(Duration::ZERO, Change::Partition(vec![node])), (self.time(100, 1_000), Change::Heal)]
            }
            17 => at_once(Change::StallDaemon(node, self.time(200, 6_000))),
            18 => vec![(Duration::ZERO, Change::Unplug(node)), (self.time(200, 6_000), Change::Heal)],
            _ => self.site(world, &owners, node % world.settings.sites),
        }
    }

    /// Drains a random backend, or restores it if it is drained.
    fn backend(&mut self, world: &World) -> Option<Change> {
        let backend = self.0.random_range(0..world.backends.len());
        if !world.backends[backend].usable {
            return Some(Change::BackendBack(backend));
        }
        let usable = world.backends.iter().filter(|backend| backend.usable).count();
        (usable >= MIN_BACKENDS).then_some(Change::BackendDrain(backend))
    }

    /// Crashes a site, or partitions it in one or both directions for less than the confirmation time.
    fn site(&mut self, world: &World, owners: &[usize], site: usize) -> Schedule {
        let is_there = |node: &usize| node % world.settings.sites == site;
        if owners.iter().filter(|node| !is_there(node)).count() < MIN_OWNERS - 1 {
            return Schedule::new();
        }
        let (there, others): (Vec<usize>, Vec<usize>) = (0..world.nodes.len()).partition(is_there);
        let cut = match self.0.random_range(0..5) {
            0 => Change::Mute(there),
            1 => Change::Mute(others),
            2 => Change::Partition(there),
            _ => return there.into_iter().map(|node| (Duration::ZERO, Change::Crash(node))).collect(),
        };
        let longest_ms = world.settings.timing.confirm_after.as_millis() as u64;
        vec![(Duration::ZERO, cut), (self.time(200, longest_ms), Change::Heal)]
    }
}
