//! Decides whether this member leaves its flows to a peer that has the better view of Kubernetes.
//!
//! | cause | begins when | ends when |
//! |---|---|---|
//! | stale | a peer has been current for [`STALE_GRACE`] while this member has not | it is current, or no peer owns flows |
//! | off the segment | a peer behind a router is on a better segment | no such peer owns flows |
//!
//! A member defers only to one that owns flows and does not defer, so some member always serves.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use phalanx_advertise::{Advertisements, Fitness, StepDown, StepDownCause};
use phalanx_flow::MemberId;
use phalanx_membership::View;
use phalanx_status::{Code, Condition, Severity, condition};

/// Members notice an outage of the API server, and its end, within this time of each other.
const STALE_GRACE: Duration = Duration::from_secs(5);

/// What this member reaches with `l2`. With a tunnel it is the default, by which no node is out of reach.
#[derive(Debug, Default)]
pub(super) struct Segment {
    pub(super) own: Option<IpAddr>,
    pub(super) behind_router: BTreeSet<IpAddr>,
    pub(super) has_pool_subnet: bool,
    pub(super) reach: u32,
}

/// An active peer that is not suspected.
#[derive(Clone, Copy, Debug)]
pub(super) struct Peer {
    id: MemberId,
    address: IpAddr,
    has_weight: bool,
    fitness: Fitness,
}

impl Peer {
    const fn owns_flows(&self) -> bool {
        self.has_weight && self.fitness.step_down.is_none()
    }
}

/// Returns the peers that have published a fitness, in the order of their IDs.
pub(super) fn peers(local: MemberId, view: &View, advertisements: &Advertisements) -> Vec<Peer> {
    let others = view.members.iter().filter(|member| member.id != local);
    others
        .filter_map(|member| {
            let (id, has_weight) = (member.id, member.metadata.weight > 0);
            Some(Peer { id, address: member.address.ip(), has_weight, fitness: advertisements.fitness(id)? })
        })
        .collect()
}

#[derive(Debug, Default)]
pub(super) struct Comparison {
    /// Since when a peer has been current while this member has not.
    behind_since: Option<Instant>,
    is_stale: bool,
}

impl Comparison {
    /// Returns this member's fitness.
    pub(super) fn update(
        &mut self,
        now: Instant,
        is_current: bool,
        segment: &Segment,
        peers: &[Peer],
    ) -> Fitness {
        let owners = || peers.iter().filter(|peer| peer.owns_flows());
        let is_behind = !is_current && owners().any(|peer| peer.fitness.is_current);
        self.behind_since = is_behind.then(|| self.behind_since.unwrap_or(now));
        // If the peer then loses the API server too, its view is still the later one.
        self.is_stale |= self.behind_since.is_some_and(|since| now - since >= STALE_GRACE);
        let later =
            owners().min_by_key(|peer| !peer.fitness.is_current).filter(|_| self.is_stale && !is_current);
        self.is_stale = later.is_some();

        let Segment { has_pool_subnet, reach, .. } = *segment;
        let fitness = Fitness { is_current, has_pool_subnet, reach, step_down: None };
        let defer = |cause| move |peer: &Peer| StepDown { to: peer.id.0, cause };
        let off_segment = on_better_segment(fitness, segment, peers).map(defer(StepDownCause::OffSegment));
        Fitness { step_down: off_segment.or(later.map(defer(StepDownCause::Stale))), ..fitness }
    }
}

/// Returns an owner behind a router that ranks above all members on this side of it. The best segment has a pool's
/// subnet, and then the most nodes.
fn on_better_segment<'a>(own: Fitness, segment: &Segment, peers: &'a [Peer]) -> Option<&'a Peer> {
    let rank = |fitness: Fitness, address| (fitness.has_pool_subnet, fitness.reach, Reverse(address));
    let (far, near): (Vec<&Peer>, Vec<&Peer>) =
        peers.iter().partition(|peer| segment.behind_router.contains(&peer.address));
    let best_here =
        near.iter().map(|peer| rank(peer.fitness, peer.address)).fold(rank(own, segment.own?), Ord::max);
    far.into_iter().find(|peer| peer.owns_flows() && rank(peer.fitness, peer.address) > best_here)
}

/// Returns the addresses of the members that defer because they are stale. `own` is this member's.
pub(super) fn stale_members(fitness: Fitness, own: IpAddr, peers: &[Peer]) -> BTreeSet<IpAddr> {
    let all = peers.iter().map(|peer| (peer.address, peer.fitness)).chain([(own, fitness)]);
    let is_stale =
        |fitness: Fitness| fitness.step_down.is_some_and(|step_down| step_down.cause == StepDownCause::Stale);
    all.filter_map(|(address, fitness)| is_stale(fitness).then_some(address)).collect()
}

/// Returns why the member defers. A stale member stays ready if it `is_needed` to advertise a VIP. One off the segment
/// always does, because it would hold up rolling updates.
pub(super) fn condition(fitness: Fitness, is_needed: impl Fn() -> bool) -> Option<Condition> {
    Some(match fitness.step_down?.cause {
        StepDownCause::Stale => {
            let severity = if is_needed() { Severity::Warning } else { Severity::NotReady };
            let detail = "this member has lost the Kubernetes API server while others have not, so it leaves its \
                          connections to them; check this host's path to the API server";
            condition!(Code::KubernetesViewStale, severity, "view of Kubernetes is stale", detail)
        }
        StepDownCause::OffSegment => {
            let detail = "this member's host is behind a router, so it gets no traffic of Kubernetes Services with method \
                          l2; set kubernetes.method = \"gue\"";
            condition!(
                Code::KubernetesNodeOffSegment,
                Severity::Warning,
                "node is on another segment",
                detail
            )
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(number: u8, fitness: Fitness) -> Peer {
        Peer { id: MemberId(number.into()), address: [10, 0, 0, number].into(), has_weight: true, fitness }
    }

    #[test]
    fn stale_member_defers_only_to_an_owner_that_was_current() {
        let (start, mut comparison) = (Instant::now(), Comparison::default());
        let [stale, current] =
            [false, true].map(|is_current| peer(2, Fitness { is_current, ..Fitness::default() }));
        let director = Peer { has_weight: false, ..current };
        for (seconds, is_current, peer, expected) in [
            (0, false, stale, false),
            (10, false, director, false),
            (20, false, director, false),
            (30, false, current, false),
            (35, false, current, true),
            (36, false, stale, true),
            (37, false, director, false),
            (40, false, current, false),
            (45, false, current, true),
            (46, true, current, false),
        ] {
            let fitness = comparison.update(
                start + Duration::from_secs(seconds),
                is_current,
                &Segment::default(),
                &[peer],
            );
            assert_eq!(fitness.step_down.is_some(), expected, "after {seconds} s");
        }
    }

    #[test]
    fn exactly_one_of_two_segments_defers() {
        let fitness =
            |(has_pool_subnet, reach)| Fitness { is_current: true, has_pool_subnet, reach, step_down: None };
        let defers = |(own, ours): (u8, Fitness), peers: &[Peer]| {
            let (own, behind_router) = (Some([10, 0, 0, own].into()), [peers[0].address].into());
            let segment =
                Segment { own, behind_router, has_pool_subnet: ours.has_pool_subnet, reach: ours.reach };
            Comparison::default().update(Instant::now(), true, &segment, peers).step_down.is_some()
        };
        for pair in [[(true, 1), (false, 5)], [(false, 3), (false, 2)], [(true, 2), (true, 2)]] {
            let [better, worse] = pair.map(fitness);
            assert!(
                !defers((1, better), &[peer(2, worse)]) && defers((2, worse), &[peer(1, better)]),
                "{pair:?}"
            );
            assert!(!defers((3, worse), &[peer(2, worse), peer(1, better)]), "its neighbour ranks first");
        }
    }
}
