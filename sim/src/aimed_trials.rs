//! Aimed trials: one incident in a calm cluster with harsh clients. Every broken connection counts, even if the *sticky*
//! checker would excuse it.
//!
//! Random schedules rarely leave a cluster calm for long enough to hold records back, and have few connections that are
//! young at the moment of a fault. They therefore miss mistakes in what is *not* replicated.

use std::time::Duration;

use phalanx_flow::row_table::SiteRule;
use phalanx_flow::score::Scoring;
use phalanx_forwarder::engine::TableLimits;
use rand::RngExt as _;

use crate::schedule::Change::{
    Adopt, Arrivals, BackendAdd, BackendDrain, BackendFail, BackendIgnores, BackendPauses, BackendRefuses,
    BackendRejects, Burst, ChecksFail, Crash, CrashDaemon, Crowd, Flood, ForgedReplies, ForgedRequests, Heal,
    Leave, ListenersCome, ListenersGo, Partition, Rehash, ServersReset, StallDaemon, Start, StraySyns,
    Unplug,
};
use crate::schedule::{Change, Schedule};
use crate::settings::{Settings, stream};
use crate::world::traffic::Profile;

/// The times at which clients start, the backends change, and the incident begins. By then the members' start and the
/// change of backends no longer keep them from holding records back.
const CLIENTS_FROM: Duration = Duration::from_secs(76);
const REMAP_AT: Duration = Duration::from_secs(82);
const INCIDENT_AT: Duration = Duration::from_secs(96);
/// Connections keep opening for this long after the incident has begun.
const CLIENTS_AFTER: Duration = Duration::from_millis(2_500);
/// The time after the incident's beginning by which the quietest client has sent again.
const OBSERVED_FOR: Duration = Duration::from_secs(66);
/// The rate of new connections, per second.
const ARRIVAL_RATE: u128 = 40;
/// The number of members, unless the caller chooses one.
pub const MEMBERS: usize = 4;

/// The random choices of one seed.
#[derive(Clone, Copy, Debug)]
struct Draw {
    /// Two different members.
    first: usize,
    second: usize,
    /// An offset in milliseconds that overlaps with the spread of a drain over the members.
    soon: u64,
}

/// One incident.
#[derive(Clone, Copy, Debug)]
pub struct Trial {
    /// The name on the command line. A comma means "later", and a plus sign "at about the same time".
    pub name: &'static str,
    /// The changes, each with its offset in milliseconds.
    changes: fn(Draw) -> Vec<(u64, Change)>,
}

const DRAIN: Change = BackendDrain(1);
const FLOOD: Duration = Duration::from_secs(10);
const SPRAYING: &str = "spraying";

/// All trials.
pub const TRIALS: [Trial; 16] = [
    Trial { name: SPRAYING, changes: |_| vec![] },
    Trial { name: "rehash", changes: |_| vec![(0, Rehash)] },
    Trial { name: "rehash,stray-syns", changes: |_| vec![(0, Rehash), (100, StraySyns)] },
    Trial { name: "drain+rehash", changes: |draw| vec![(0, DRAIN), (draw.soon, Rehash)] },
    Trial {
        name: "drain+flapping",
        changes: |draw| (0..20).map(|flap| (400 * flap, Rehash)).chain([(draw.soon, DRAIN)]).collect(),
    },
    Trial { name: "drain,stray-syns", changes: |_| vec![(0, DRAIN), (3_000, StraySyns)] },
    Trial {
        name: "backend-fails+crash",
        changes: |draw| vec![(0, BackendFail(1)), (draw.soon, Crash(draw.first))],
    },
    Trial {
        name: "checks-fail+crash",
        // The members decide between 1.6 and 3 s, one after the other. The burst ends 5 ms before the crash, because even
        // an urgent record takes 2 ms to leave.
        changes: |draw| {
            let crash = 2_000 + draw.soon / 2;
            vec![(0, ChecksFail(1)), (crash - 55, Burst(200)), (crash, Crash(draw.first))]
        },
    },
    Trial { name: "crash", changes: |draw| vec![(0, Crash(draw.first))] },
    Trial { name: "drain,crash", changes: |draw| vec![(0, DRAIN), (6_000, Crash(draw.first))] },
    Trial { name: "drain+crash", changes: |draw| vec![(0, DRAIN), (draw.soon, Crash(draw.first))] },
    Trial { name: "leave,drain", changes: |draw| vec![(0, Leave(draw.first)), (8_000, DRAIN)] },
    Trial {
        name: "restart,drain",
        changes: |draw| vec![(0, CrashDaemon(draw.first)), (1_000, Adopt(draw.first)), (8_000, DRAIN)],
    },
    Trial { name: "crash,drain", changes: |draw| vec![(0, Crash(draw.first)), (8_000, DRAIN)] },
    Trial {
        name: "crash,drain,crash",
        changes: |draw| vec![(0, Crash(draw.first)), (8_000, DRAIN), (20_000, Crash(draw.second))],
    },
    Trial {
        name: "crash,drain,flood",
        changes: |draw| {
            vec![(0, Crash(draw.first)), (8_000, DRAIN), (20_000, Flood(FLOOD)), (20_000, arrivals(FLOOD))]
        },
    },
];

/// The beginning of the names of the trials with a small flow table, and with an idle timeout that makes pooled connections
/// dormant.
const FULL: &str = "full-table";

/// The trials in which other clients fill the flow table beside idle connections.
pub const FULL_TABLE_TRIALS: [Trial; 2] = [
    Trial { name: "full-table,lookups", changes: |_| vec![(0, crowd(Profile::Lookup))] },
    Trial { name: "full-table,short-connections", changes: |_| vec![(0, crowd(Profile::Short(1)))] },
];

/// A change that does nothing, this many milliseconds into the incident. A run can end there.
const CHECKPOINT: (u64, Change) = (15_000, Heal);
const RESTART: Duration = Duration::from_millis(500);
const FORGED: &str = "forged";
const BUSY_SERVERS: &str = "accept-queues-overflow";

/// The trials of the rules by which source NAT follows its servers.
pub const SOURCE_NAT_TRIALS: [Trial; 23] = [
    // Each side of the partition gives out sources, and the servers' data go to either.
    Trial {
        name: "partition,listeners,heal",
        changes: |draw| vec![(0, Partition(vec![draw.first])), (8_000, ListenersCome(1_500)), (14_000, Heal)],
    },
    // The servers ignore half of the RSTs. With firewalls, a SYN proxy hides their sockets from the sources' next clients.
    Trial {
        name: "resets,listeners",
        changes: |_| {
            vec![
                (0, Crowd(Profile::Resetting(1), 1_500, Duration::from_secs(1))),
                (18_000, ListenersCome(500)),
            ]
        },
    },
    // The servers push their first data 4 s after each handshake.
    Trial {
        name: "uploads,crash",
        changes: |draw| {
            vec![
                (0, Crowd(Profile::Uploading, 200, Duration::from_secs(1))),
                (2_500, Crash(draw.first)),
                CHECKPOINT,
            ]
        },
    },
    Trial {
        name: BUSY_SERVERS,
        changes: |_| {
            let pauses = (0..6).map(|backend| (3_000, BackendPauses(backend, Duration::from_secs(3))));
            pauses.chain([(3_000, Crowd(Profile::Submitting, 80, Duration::from_millis(5)))]).collect()
        },
    },
    Trial { name: "backend-ignores", changes: |_| vec![(0, BackendIgnores(1, Duration::from_secs(3_600)))] },
    Trial {
        name: "leave,backend-ignores",
        changes: |draw| vec![(0, Leave(draw.first)), (6_000, BackendIgnores(1, Duration::from_secs(20)))],
    },
    // The members probe the listeners' servers 65 s after the crash.
    Trial {
        name: "listeners,reboot",
        changes: |draw| {
            vec![
                (0, ListenersCome(200)),
                (3_000, Crash(draw.first)),
                (11_000, Start(draw.first)),
                (90_000, Heal),
            ]
        },
    },
    Trial {
        name: "leave+pause",
        changes: |draw| {
            let pause = StallDaemon(draw.second, Duration::from_secs(1));
            vec![(0, Arrivals(500, 5 * RESTART)), (0, Leave(draw.first)), (draw.soon / 20, pause), CHECKPOINT]
        },
    },
    Trial {
        name: "backends-restart",
        changes: |_| (0..6).map(|backend| (0, BackendRefuses(backend, RESTART))).collect(),
    },
    Trial { name: "backend-rejects", changes: |_| vec![(0, BackendRejects(1, 4 * RESTART))] },
    Trial {
        name: "unplug,turnover,heal",
        changes: |draw| turnover().chain([(3_000, Unplug(draw.first)), (30_000, Heal)]).collect(),
    },
    Trial {
        name: "stop,turnover,crash,restart",
        changes: |draw| {
            let faults =
                [(3_000, CrashDaemon(draw.first)), (30_000, Crash(draw.second)), (31_000, Adopt(draw.first))];
            turnover().chain(faults).collect()
        },
    },
    Trial {
        name: "backends-refuse",
        changes: |_| vec![(0, BackendRefuses(1, RESTART)), (250, BackendRefuses(3, RESTART))],
    },
    Trial {
        name: "backend-refuses+crash",
        changes: |draw| vec![(0, BackendRefuses(1, 5 * RESTART)), (draw.soon, Crash(draw.first))],
    },
    Trial {
        name: "backend-refuses+leave",
        changes: |draw| {
            vec![(0, BackendRefuses(1, 5 * RESTART)), (0, Arrivals(400, 2 * RESTART)), (0, Leave(draw.first))]
        },
    },
    Trial {
        name: "backend-refuses+pause",
        changes: |draw| {
            refused_syns().chain([(100, StallDaemon(draw.first, Duration::from_secs(4)))]).collect()
        },
    },
    Trial {
        name: "backend-refuses+restart",
        changes: |draw| {
            refused_syns().chain([(100, CrashDaemon(draw.first)), (4_000, Adopt(draw.first))]).collect()
        },
    },
    // The backend refuses SYNs while the peers transfer rows to the restarted member, and for some seconds afterwards.
    Trial {
        name: "restart,backend-refuses",
        changes: |draw| {
            let length = Duration::from_secs(8);
            let refusals = [(4_000, BackendRefuses(1, length)), (4_000, Arrivals(800, length))];
            [(0, CrashDaemon(draw.first)), (4_000, Adopt(draw.first))].into_iter().chain(refusals).collect()
        },
    },
    Trial { name: "servers-reset", changes: |_| vec![(0, ServersReset), CHECKPOINT] },
    Trial { name: "forged-replies", changes: |_| (0..3).map(|n| (1_000 * n, ForgedReplies)).collect() },
    Trial {
        name: "forged-both-ways",
        changes: |_| vec![(0, ForgedReplies), (3_000, ForgedRequests), (3_000, ForgedReplies)],
    },
    Trial {
        name: "crash+crash",
        changes: |draw| vec![(0, Crash(draw.first)), (0, Crash(draw.second)), CHECKPOINT],
    },
    Trial { name: "unplug", changes: |draw| vec![(3_000, Unplug(draw.first)), (11_000, Heal)] },
];

impl Trial {
    /// Looks up a trial by name.
    pub fn named(name: &str) -> Option<Self> {
        TRIALS.into_iter().chain(FULL_TABLE_TRIALS).chain(SOURCE_NAT_TRIALS).find(|trial| trial.name == name)
    }

    /// Removes the random settings that would be a second fault, and applies the daemon's timeouts.
    pub fn settings(self, settings: Settings) -> Settings {
        let is_table_small = self.name.starts_with(FULL);
        // Forged replies must be able to race the daemon's reaction, and a burst's handshakes must overlap.
        let is_slow = self.name.starts_with(FORGED) || self.name == BUSY_SERVERS;
        Settings {
            is_trial: true,
            sprays: self.name == SPRAYING,
            flows: 0,
            rows: 1024,
            scoring: Scoring::Rendezvous { key: settings.hash_seed.0 },
            site_rule: if settings.sites > 1 { SiteRule::Entry } else { SiteRule::Any },
            backends: [5, 2],
            idle: Duration::from_secs(if is_table_small { 20 } else { 120 }),
            linger: Duration::from_secs(60),
            reset_linger: Duration::from_secs(10),
            half_open: Duration::from_secs(10),
            latency: [100, if is_slow { 4_000 } else { 400 }].map(Duration::from_micros),
            loss: [0.0; 2],
            duplicates: 0.0,
            caches: 0.0,
            replicate_syn: false,
            transfer_rate: 200_000,
            limits: TableLimits {
                flows: if is_table_small { 2_048 } else { 1 << 16 },
                half_open: 1 << 14,
                cached: 1 << 14,
            },
            cramped: None,
            weights: 1,
            ..settings
        }
    }

    /// Builds the schedule. The first change of backends leaves many connections off their hashed backend.
    pub fn schedule(self, settings: &Settings) -> Schedule {
        let mut rng = stream(settings.seed, 2);
        let first = rng.random_range(0..settings.members);
        let draw = Draw { first, second: (first + 1) % settings.members, soon: rng.random_range(0..2_000) };

        let mut schedule = vec![(CLIENTS_FROM, arrivals(INCIDENT_AT - CLIENTS_FROM + CLIENTS_AFTER))];
        schedule.extend([BackendDrain(0), BackendDrain(2), BackendAdd(5)].map(|change| (REMAP_AT, change)));
        let incident = (self.changes)(draw).into_iter();
        schedule.extend(incident.map(|(ms, change)| (INCIDENT_AT + Duration::from_millis(ms), change)));
        // A run lasts until its last change.
        schedule.push((INCIDENT_AT + OBSERVED_FOR, Heal));
        schedule.sort_by_key(|(at, _)| *at);
        schedule
    }
}

fn arrivals(length: Duration) -> Change {
    Arrivals((length.as_millis() * ARRIVAL_RATE / 1_000) as usize, length)
}

/// Several times as many clients as a small flow table has room for.
const fn crowd(profile: Profile) -> Change {
    Crowd(profile, 12_000, Duration::from_secs(60))
}

/// A backend refuses a burst of SYNs that begins 100 ms into the incident.
fn refused_syns() -> impl Iterator<Item = (u64, Change)> {
    [(0, BackendRefuses(1, RESTART)), (100, Burst(200))].into_iter()
}

/// Listening clients come at the start of the incident, and go. Others come once those records would have expired.
fn turnover() -> impl Iterator<Item = (u64, Change)> {
    [(0, ListenersCome(200)), (10_000, ListenersGo), (25_000, ListenersCome(200))].into_iter()
}
