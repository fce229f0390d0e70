//! Schedules with routers and checks that are healthy, but different, and then with one fault at a time.

use std::fmt;
use std::time::Duration;

use rand::RngExt as _;

use crate::schedule::{CHANGES_FROM, Change, Schedule};
use crate::settings::{Settings, stream};

/// The time for which a fault lasts, and that from one fault to the next.
const OUTAGE: Duration = Duration::from_secs(14);
const PAUSE: Duration = Duration::from_secs(32);

/// The pings for itself that the router answers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Pings {
    /// Each.
    #[default]
    All,
    /// It is mute.
    None,
    /// All but those of this member.
    AllBut(usize),
    /// Two per second, of all members together.
    Limited,
}

/// What becomes of the health checks of servers that work.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Checks {
    /// They pass.
    #[default]
    Pass,
    /// They get a reply, but fail.
    Fail,
    /// A firewall drops them.
    Dropped,
}

/// Why a member's replies do not reach the clients, although its router answers ARP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GatewayFault {
    /// Its IP packets to the router are dropped.
    DropsIp,
    /// Its default route leads to a host that answers pings, but forwards nothing.
    Dead,
}

/// A change of what members observe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SurroundingChange {
    /// The router answers these pings from now on.
    Pings(Pings),
    /// All members' checks have this fate from now on.
    Checks(Checks),
    /// A member's gateway fails, or is repaired.
    Gateway(usize, Option<GatewayFault>),
}

impl fmt::Display for SurroundingChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Pings(Pings::AllBut(node)) => write!(f, "the router ignores the pings of m{}", node + 1),
            Self::Pings(pings) => write!(f, "the router answers these pings: {pings:?}"),
            Self::Checks(checks) => write!(f, "the checks of working servers: {checks:?}"),
            Self::Gateway(node, fault) => write!(f, "the fault of the gateway of m{}: {fault:?}", node + 1),
        }
    }
}

/// Generates a random schedule.
pub fn generate(settings: &Settings) -> Schedule {
    let mut rng = stream(settings.seed, 26);
    let ignored = rng.random_range(0..settings.members);
    let pings = [Pings::All, Pings::None, Pings::AllBut(ignored), Pings::Limited][rng.random_range(0..4)];
    let checks = [Checks::Pass, Checks::Pass, Checks::Fail, Checks::Dropped][rng.random_range(0..4)];
    let mut schedule = vec![
        (CHANGES_FROM, Change::Surrounding(SurroundingChange::Pings(pings))),
        // The checks begin to fail before or during the first fault.
        (
            CHANGES_FROM + OUTAGE * rng.random_range(0..4) / 2,
            Change::Surrounding(SurroundingChange::Checks(checks)),
        ),
    ];
    for step in 0..2 {
        let node = rng.random_range(0..settings.members);
        let gateway = |fault| Change::Surrounding(SurroundingChange::Gateway(node, fault));
        // A member steps aside only for a peer whose checks pass, and for lost pings only for one whose pings are answered.
        let has_witness = pings == Pings::All || pings == Pings::AllBut(node);
        let (fault, repair) = match rng.random_range(0..5) {
            0 if checks == Checks::Pass && has_witness => {
                (gateway(Some(GatewayFault::DropsIp)), gateway(None))
            }
            0 | 1 if checks == Checks::Pass => (gateway(Some(GatewayFault::Dead)), gateway(None)),
            2 => (Change::Leave(node), Change::Start(node)),
            3 => (Change::Unplug(node), Change::Heal),
            _ => (Change::Crash(node), Change::Start(node)),
        };
        let at = CHANGES_FROM + OUTAGE + PAUSE * step;
        schedule.extend([(at, fault), (at + OUTAGE, repair)]);
    }
    schedule.sort_by_key(|(at, _)| *at);
    schedule
}
