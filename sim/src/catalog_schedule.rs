//! Schedules that change the service catalog while members, disks, clocks and the network fail.

use std::fmt;
use std::time::Duration;

use phalanx_catalog::{Definition, TOMBSTONE_LIFETIME};
use rand::RngExt as _;
use rand::rngs::StdRng;

use crate::schedule::{Change, FLOWS_FROM, Schedule};
use crate::settings::{Settings, pick, stream};

/// The numbers of services, and of backends per service. They are small, so that writes often conflict.
const SERVICES: usize = 2;
const BACKENDS: usize = 3;

/// The number of steps in a schedule.
const STEPS: usize = 60;

/// The kinds of [`fault`] whose damage any later edit would hide.
const EMPTY_AND_ALONE: u32 = 8;
const MISSED_REMOVAL: u32 = 20;

/// Long enough for all tombstones to expire.
const LONG_AGO_MS: i64 = TOMBSTONE_LIFETIME.as_millis() as i64 * 4 / 3;
const HOUR_MS: i64 = 3_600_000;

/// A change to the catalog, or to what it depends on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CatalogChange {
    /// An operator changes a service through a member.
    Edit {
        /// The member's node index.
        node: usize,
        /// The service's number.
        service: usize,
        /// What changes.
        edit: Edit,
    },
    /// The disk of a member that is down is replaced with an empty one.
    LoseDisk(usize),
    /// A member's disk refuses writes for this long.
    FillDisk(usize, Duration),
    /// A member's wall clock is set this many milliseconds off.
    SetClock(usize, i64),
    /// All wall clocks advance by this many milliseconds.
    TimePasses(i64),
}

/// An operator's change to one service. Backends are given by number.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Edit {
    /// Gives the service new settings and exactly these backends.
    Apply(Vec<usize>),
    /// Removes the service.
    Remove,
    /// Adds a backend, or gives it new settings.
    PutBackend(usize),
    /// Removes a backend.
    RemoveBackend(usize),
}

impl Edit {
    /// Returns the service after this edit, whose values are those of the edit with this number alone.
    pub(crate) fn applied_to(&self, mut service: Option<Definition>, number: usize) -> Option<Definition> {
        let (value, name) = (format!("w{number}"), |backend: &usize| format!("b{backend}"));
        match self {
            Self::Apply(backends) => {
                let backends = backends.iter().map(|backend| (name(backend), value.clone())).collect();
                service = Some(Definition { settings: value, backends });
            }
            Self::Remove => service = None,
            Self::PutBackend(backend) => drop(service.as_mut()?.backends.insert(name(backend), value)),
            Self::RemoveBackend(backend) => drop(service.as_mut()?.backends.remove(&name(backend))),
        }
        service
    }
}

impl fmt::Display for CatalogChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Edit { node, service, edit } => write!(f, "m{} changes s{service}: {edit:?}", node + 1),
            Self::LoseDisk(node) => write!(f, "m{} loses its disk", node + 1),
            Self::FillDisk(node, length) => write!(f, "the disk of m{} is full for {length:?}", node + 1),
            Self::SetClock(node, off_ms) => write!(f, "the clock of m{} is off by {off_ms} ms", node + 1),
            Self::TimePasses(ms) => write!(f, "{} days pass", ms / (24 * HOUR_MS)),
        }
    }
}

/// Returns true if the run has no partition, and no other fault that lets two members edit without each other.
pub(crate) const fn is_unpartitioned(settings: &Settings) -> bool {
    settings.catalog && settings.seed % 2 == 1
}

/// Generates edits that reach several members at once. One member at a time crashes among them, or has a wrong clock.
fn concurrent_edits(settings: &Settings) -> Schedule {
    let (mut rng, mut schedule) = (stream(settings.seed, 30), Schedule::new());
    for round in 0..6 {
        let mut add = |ms: u64, change| {
            schedule.push((FLOWS_FROM + Duration::from_millis(3_000 + round * 12_000 + ms), change))
        };
        for burst in [0, 40, 500, 5_000] {
            (0..3).for_each(|_| add(burst + rng.random_range(0..3), random_edit(&mut rng, settings.members)));
        }
        let node = rng.random_range(0..settings.members);
        if rng.random_bool(0.5) {
            add(rng.random_range(0..120), Change::Crash(node));
            add(*pick(&mut rng, &[200, 4_000, 6_000]), Change::Start(node));
        } else {
            add(
                0,
                Change::Catalog(CatalogChange::SetClock(
                    node,
                    *pick(&mut rng, &[-HOUR_MS, HOUR_MS, LONG_AGO_MS]),
                )),
            );
            add(6_000, Change::Catalog(CatalogChange::SetClock(node, 0)));
        }
    }
    schedule.sort_by_key(|(at, _)| *at);
    schedule
}

/// Generates a random schedule. Then all members start, so that those that were away return, and one more fault follows.
pub fn generate(settings: &Settings) -> Schedule {
    if is_unpartitioned(settings) {
        return concurrent_edits(settings);
    }
    let mut rng = stream(settings.seed, 30);
    let nodes = settings.members + settings.spares;
    let (mut schedule, mut at) = (Schedule::new(), FLOWS_FROM);
    for _ in 0..STEPS {
        // The shortest pauses let a fault hit a change that is not yet stored or replicated.
        at += Duration::from_millis(*pick(&mut rng, &[1, 5, 20, 100, 400, 1_000, 2_500]));
        let changes = if rng.random_bool(0.65) {
            vec![(0, random_edit(&mut rng, nodes))]
        } else {
            fault(rng.random_range(0..=MISSED_REMOVAL), &mut rng, nodes)
        };
        schedule.extend(changes.into_iter().map(|(ms, change)| (at + Duration::from_millis(ms), change)));
    }
    schedule.sort_by_key(|(at, _)| *at);
    let end = schedule.last().map_or(at, |(at, _)| *at);
    schedule.extend((0..nodes).map(|node| (end, Change::Start(node))));
    let last = fault(*pick(&mut rng, &[EMPTY_AND_ALONE, MISSED_REMOVAL]), &mut rng, nodes);
    schedule.extend(last.into_iter().map(|(ms, change)| (end + Duration::from_millis(15_000 + ms), change)));
    schedule
}

fn random_edit(rng: &mut StdRng, nodes: usize) -> Change {
    let edit = match rng.random_range(0..10) {
        0..=2 => Edit::Apply((0..BACKENDS).filter(|_| rng.random()).collect()),
        3 => Edit::Remove,
        4..=7 => Edit::PutBackend(rng.random_range(0..BACKENDS)),
        _ => Edit::RemoveBackend(rng.random_range(0..BACKENDS)),
    };
    let (node, service) = (rng.random_range(0..nodes), rng.random_range(0..SERVICES));
    Change::Catalog(CatalogChange::Edit { node, service, edit })
}

/// Returns a fault and its repair, with their offsets in milliseconds.
fn fault(kind: u32, rng: &mut StdRng, nodes: usize) -> Vec<(u64, Change)> {
    let (node, other) = (rng.random_range(0..nodes), rng.random_range(0..nodes));
    let ms = *pick(rng, &[50, 500, 3_000, 10_000]);
    let length = Duration::from_millis(ms);
    let now = |change| vec![(0, Change::Catalog(change))];
    let apply = |service| Change::Catalog(CatalogChange::Edit { node, service, edit: Edit::Apply(vec![0]) });
    match kind {
        0..=2 => vec![(0, Change::Crash(node)), (ms, Change::Start(node))],
        3 => vec![(0, Change::CrashDaemon(node)), (ms, Change::Adopt(node))],
        4 => vec![(0, Change::Leave(node))],
        5..=6 => vec![(0, Change::Start(node))],
        7 => vec![
            (0, Change::Crash(node)),
            (0, Change::Catalog(CatalogChange::LoseDisk(node))),
            (ms, Change::Start(node)),
        ],
        // A member returns with an empty disk and cannot reach the others, so it forms its own cluster.
        EMPTY_AND_ALONE => vec![
            (0, apply(0)),
            (100, Change::Crash(node)),
            (100, Change::Catalog(CatalogChange::LoseDisk(node))),
            (100, Change::Partition(vec![node])),
            (100, Change::Start(node)),
            (12_000, apply(1)),
            (12_000 + ms, Change::Heal),
        ],
        // A power cut, after which the members return one by one.
        9 => (0..nodes)
            .flat_map(|node| [(0, Change::Crash(node)), (1 + rng.random_range(0..ms), Change::Start(node))])
            .collect(),
        10..=13 => vec![(0, Change::Partition(vec![node, other])), (ms, Change::Heal)],
        14 if node != other => vec![(0, Change::CutOneWay(node, other)), (ms, Change::Heal)],
        14..=15 => vec![(0, Change::Stall(node, length))],
        16 => vec![
            (0, Change::Catalog(CatalogChange::FillDisk(node, length))),
            (rng.random_range(0..2 * ms), Change::Crash(node)),
            (2 * ms, Change::Start(node)),
        ],
        17..=18 => now(CatalogChange::SetClock(
            node,
            *pick(rng, &[-HOUR_MS, -2_000, 0, 2_000, HOUR_MS, LONG_AGO_MS]),
        )),
        19 => now(CatalogChange::TimePasses(LONG_AGO_MS)),
        // A member misses a removal, and returns after the tombstone has expired.
        _ => {
            let elsewhere =
                |service, edit| Change::Catalog(CatalogChange::Edit { node: other, service, edit });
            vec![
                (0, apply(0)),
                (300, Change::Crash(node)),
                (1_500, elsewhere(0, Edit::Remove)),
                (2_500, Change::Catalog(CatalogChange::TimePasses(LONG_AGO_MS))),
                (2_600, elsewhere(1, Edit::Apply(vec![0]))),
                (3_500, Change::Start(node)),
            ]
        }
    }
}
