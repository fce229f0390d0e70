//! Reports paths to members and backends that drop full-size packets without an ICMP error (RFC 2923 §2.1).
//!
//! Handshakes and health checks pass on such a path, and only uploads hang.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use phalanx_control::Destinations;
use phalanx_flow::{MemberId, Method, encap};
use phalanx_linux::ip_packet::header_bytes;
use phalanx_status::{Code, Condition, Problems, Reporter, Severity, Subject, condition, lock, named};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::MissedTickBehavior;

use super::clamp;
use super::ping::{self, Outcome};
use crate::NextHopDriver;

/// The largest packet expected from a client: the Ethernet MTU.
pub const CLIENT_MTU: u16 = 1500;

/// The interval between rounds of tests. A path that has dropped a packet is tested in every round.
const ROUND: Duration = Duration::from_secs(1);
/// The interval between tests of any other path.
const INTERVAL: Duration = Duration::from_secs(10);
/// The most other paths tested per round. With more than 320 hosts, the interval grows instead of the cost.
const MAX_PER_ROUND: usize = 32;
/// The most paths that are suspected or reported at a time. One small port of this member affects all of its paths.
const MAX_SUSPECTS: usize = 16;
/// The number of drops in a row that make a black hole. Random loss of 10 % causes that about once in a million tests.
const DROPS: u8 = 8;
/// The number of drops in a row after which the path's MSS is measured. That takes a connection, which a server may log.
const DROPS_BEFORE_MSS: u8 = 3;
/// How long a measured MSS is used: if the path carries such segments, and otherwise.
const MSS_KEPT: Duration = Duration::from_secs(600);
const USELESS_MSS_KEPT: Duration = Duration::from_secs(30);
/// The size of a TCP header without options, which the MSS excludes (RFC 6691 §2).
const TCP_HEADER: u32 = 20;

/// Owns the task that tests the paths.
pub struct BlackHoleDriver(JoinHandle<()>);

impl BlackHoleDriver {
    /// Starts testing the paths to the destinations of `next_hops`. `member_at` identifies a member by its address, and
    /// `carries_clients` tells whether clients depend on the path to a host. If a host gets only TCP whose MSS the path can
    /// clamp, `server_on` returns one of its servers, and the largest MSS that the services allow.
    pub fn start(
        next_hops: &NextHopDriver,
        member_at: impl Fn(IpAddr) -> Option<MemberId> + Send + 'static,
        carries_clients: impl Fn(IpAddr) -> bool + Send + 'static,
        server_on: impl Fn(IpAddr) -> Option<(SocketAddr, u32)> + Send + 'static,
        problems: &Problems,
    ) -> Self {
        Self(tokio::spawn(run(
            next_hops.resolved(),
            member_at,
            carries_clients,
            server_on,
            problems.reporter(),
        )))
    }
}

impl Drop for BlackHoleDriver {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// A path's source address, and the size in bytes of the largest packets that the forwarder may send on it.
type Path = (IpAddr, u16);

/// Schedules the tests, and counts each path's drops.
#[derive(Debug, Default)]
struct Detector {
    /// When each path is next tested, unless it is suspected.
    due: BTreeMap<IpAddr, Instant>,
    /// The number of drops in a row of each suspected path.
    drops: BTreeMap<IpAddr, u8>,
}

impl Detector {
    /// Returns the paths to test in this round. A new path waits for one interval, so that its host can start.
    fn poll_due(&mut self, now: Instant, paths: &BTreeMap<IpAddr, Path>) -> Vec<IpAddr> {
        self.due.retain(|address, _| paths.contains_key(address) || self.drops.contains_key(address));
        for address in paths.keys() {
            self.due.entry(*address).or_insert(now + INTERVAL);
        }
        let mut due: Vec<_> = self
            .due
            .iter_mut()
            .filter(|(address, at)| **at <= now && !self.drops.contains_key(address))
            .collect();
        due.sort_by_key(|(_, at)| **at);
        let tested = due.into_iter().take(MAX_PER_ROUND).map(|(address, at)| {
            *at = now + INTERVAL;
            *address
        });
        tested.chain(self.drops.keys().copied()).collect()
    }

    /// Returns true if the path is a black hole. A host that does not answer at all is another problem.
    fn handle_outcome(&mut self, address: IpAddr, outcome: Outcome) -> bool {
        let before = self.drops.remove(&address).unwrap_or_default();
        let drops = match outcome {
            Outcome::Passed => 0,
            Outcome::Dropped(_) if before + 1 >= DROPS => DROPS + 1,
            Outcome::Dropped(_) => before + 1,
            // One lost reply does not end a problem.
            Outcome::Unknown => before.saturating_sub(1),
        };
        if drops > 0 && self.drops.len() < MAX_SUSPECTS {
            self.drops.insert(address, drops);
        }
        drops >= DROPS
    }
}

async fn run(
    destinations: Arc<Mutex<Destinations>>,
    member_at: impl Fn(IpAddr) -> Option<MemberId>,
    carries_clients: impl Fn(IpAddr) -> bool,
    server_on: impl Fn(IpAddr) -> Option<(SocketAddr, u32)>,
    reporter: Reporter,
) {
    let (mut detector, mut rounds) = (Detector::default(), tokio::time::interval(ROUND));
    rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
    // The size of the packets that each black hole drops.
    let mut holes = BTreeMap::new();
    // The MSS of the paths that drop full-size packets, and when it expires.
    let mut clamps: BTreeMap<IpAddr, (u32, Instant)> = BTreeMap::new();
    loop {
        let now = rounds.tick().await.into_std();
        let paths = paths(&lock(&destinations));
        clamps.retain(|_, (_, expires)| now < *expires);
        let mut tests = JoinSet::new();
        for address in detector.poll_due(now, &paths) {
            let path = paths.get(&address).copied();
            let known = clamps.get(&address).map(|(mss, _)| *mss);
            let is_suspected = detector.drops.get(&address).is_some_and(|drops| *drops >= DROPS_BEFORE_MSS);
            // A member also gets hand-offs, which no router clamps.
            let may_be_clamped = (is_suspected || known.is_some()) && member_at(address).is_none();
            let server = if may_be_clamped { server_on(address) } else { None };
            tests.spawn(async move {
                let Some(path) = path else { return (address, (Outcome::Passed, None)) };
                (address, test(address, path, server, known).await)
            });
        }
        while let Some(Ok((address, (outcome, measured)))) = tests.join_next().await {
            if let Some(mss) = measured {
                let kept = if outcome == Outcome::Passed { MSS_KEPT } else { USELESS_MSS_KEPT };
                clamps.insert(address, (mss, now + kept));
            }
            match (detector.handle_outcome(address, outcome), outcome) {
                (true, Outcome::Dropped(size)) => _ = holes.insert(address, size),
                (true, _) => {}
                (false, _) => _ = holes.remove(&address),
            }
        }
        let describe = |(&address, &size): (&IpAddr, &u16)| {
            let hole = black_hole(address, member_at(address), size);
            if carries_clients(address) { hole } else { hole.while_clients_are_served() }
        };
        reporter.report(now, holes.iter().map(describe));
    }
}

/// Tests a path with the largest packet that clients send on it. Also returns the MSS of `server`, if it had to be measured.
async fn test(
    address: IpAddr,
    (source, mut size): Path,
    server: Option<(SocketAddr, u32)>,
    known_mss: Option<u32>,
) -> (Outcome, Option<u32>) {
    let mut measured = None;
    if let Some((server, allowed)) = server {
        if known_mss.is_none() {
            measured = clamp::negotiated_mss(source, server).await.ok();
        }
        let mss = known_mss.or(measured).map_or(allowed, |mss| mss.min(allowed));
        let packet = mss.saturating_add(header_bytes(address.is_ipv6()) as u32 + TCP_HEADER);
        size = packet.min(size.into()) as u16;
    }
    (ping::test(source, address, size).await, measured)
}

fn paths(destinations: &Destinations) -> BTreeMap<IpAddr, Path> {
    let mut paths: BTreeMap<IpAddr, Path> = BTreeMap::new();
    for destination in destinations.members.iter().chain(&destinations.backends).filter(|it| it.is_needed) {
        let Some(source) = destination.source.filter(|source| *source != destination.address) else {
            continue;
        };
        let family = if source.is_ipv4() { 4 } else { 6 };
        let overhead = match destination.backend {
            Some(backend) => {
                Method::from_u8(backend.method).map_or(0, |method| encap::overhead(method, family))
            }
            None => encap::hand_off_overhead(family),
        };
        let (_, size) = paths.entry(destination.address).or_insert((source, 0));
        *size = (*size).max(CLIENT_MTU + overhead);
    }
    paths
}

fn black_hole(address: IpAddr, member: Option<MemberId>, size: u16) -> Condition {
    let (host, subject) = match member {
        Some(id) => (format!("member {id}", id = named(id)), Subject::member(id.0)),
        None => (format!("backend {address}"), Subject::host(address)),
    };
    let detail = format!(
        "{host} answers small pings but none of {size} bytes, and no router reports a smaller MTU, so uploads may hang; \
         raise the MTU of every switch port on the path, or lower it on this member's interface or route"
    );
    condition!((Code::PathMtuBlackHole, subject), Severity::Warning, "path drops full-size packets", detail, %address, size)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DROPPED: Outcome = Outcome::Dropped(1500);

    fn host(number: u8) -> IpAddr {
        [10, 0, 0, number].into()
    }

    #[test]
    fn only_repeated_drops_are_a_black_hole_until_a_packet_passes_or_the_host_is_silent() {
        let after = |outcomes: &[&[Outcome]]| {
            let mut detector = Detector::default();
            outcomes.concat().into_iter().fold(false, |_, outcome| detector.handle_outcome(host(1), outcome))
        };
        assert!(after(&[&[DROPPED; 8]]) && after(&[&[DROPPED; 300], &[Outcome::Unknown]]));
        assert!(!after(&[&[DROPPED; 7], &[Outcome::Passed], &[DROPPED; 7]]));
        assert!(
            !after(&[&[DROPPED; 8], &[Outcome::Passed]]) && !after(&[&[DROPPED; 9], &[Outcome::Unknown; 2]])
        );
    }

    #[test]
    fn rounds_are_bounded_and_reach_every_path() {
        let paths = (1..=250).map(|number| (host(number), (host(0), 1500))).collect();
        let (mut detector, start) = (Detector::default(), Instant::now());
        let mut tested = std::collections::BTreeSet::new();
        for round in 0..20 {
            let due = detector.poll_due(start + round * ROUND, &paths);
            assert!(due.len() <= MAX_PER_ROUND + MAX_SUSPECTS);
            for address in due {
                detector.handle_outcome(address, DROPPED);
                tested.insert(address);
            }
        }
        assert_eq!(tested.len(), 250);
    }
}
