//! Lets one side of a partition hold all addresses of a LAN that both sides are on (sans-io).
//!
//! ```text
//!             a lost peer announces it, and that peer's side ranks first
//!   Held ──────────────────────────────────────────────────────────────────► Ceded
//!        ◄──────────────────────────────────────────────────────────────────
//!             its probes go unanswered, or the two sides have merged
//! ```
//! With source NAT, requests and replies must enter at the same side. A side's rank is the lowest ID among its members
//! that hold an address, because that is all that the other side can observe.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Bound;
use std::time::{Duration, Instant};

use phalanx_flow::MemberId;
use phalanx_flow::member::Liveness;
use phalanx_membership::View;

/// A holder refreshes its announcements at least once per minute.
const ANNOUNCEMENT_KEPT: Duration = Duration::from_secs(70);

/// The member probes one of a peer's addresses at this interval, because each probe counts towards the ARP limit.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// Without that limit, it probes all of them within this time, unless that needs a shorter interval than the second.
const ROUND: Duration = Duration::from_secs(5);
const MIN_PROBE_INTERVAL: Duration = Duration::from_millis(10);
/// How long a peer has to answer a probe.
const REPLY_TIME: Duration = Duration::from_millis(300);
/// After this many lost probes, the member takes the address back. If the next address is silent too, it takes all.
const MAX_MISSES: u8 = 3;

/// A peer that has not probed for this long has stopped.
const PROBER_EXPIRY: Duration = Duration::from_secs(2);

/// Returns the members of this side.
///
/// A suspected peer is not among them, as in the election: one whose hand-offs are blocked is never confirmed down. Nor is a
/// peer of the other side until the merge is complete, because this member would translate replies by outdated records.
pub(super) fn present_members(view: &View) -> BTreeSet<MemberId> {
    let members = view.members.iter();
    let present =
        members.filter(|member| member.liveness == Liveness::Alive && member.known && member.admitted);
    present.map(|member| member.id).collect()
}

/// The state machine in the module's diagram, for all addresses.
#[derive(Debug, Default)]
pub(super) struct Split {
    /// The peers that have been present, and those of them that no longer are.
    met: BTreeSet<MemberId>,
    lost: BTreeSet<MemberId>,
    /// The rank of this side. It is `None` while none of its members holds an address.
    rank: Option<MemberId>,
    /// The lost peer that last announced each address, and when.
    announced: BTreeMap<IpAddr, (MemberId, Instant)>,
    ceded: BTreeMap<IpAddr, MemberId>,
    watches: BTreeMap<MemberId, Watch>,
    /// When each lost peer last probed an address of this member.
    probers: BTreeMap<MemberId, Instant>,
    needs_decision: bool,
}

/// The probes of the addresses that were ceded to one peer.
#[derive(Debug)]
struct Watch {
    /// The address that was probed last.
    address: Option<IpAddr>,
    /// When its probe was sent, while no reply has come.
    sent: Option<Instant>,
    misses: u8,
    interval: Duration,
    due: Instant,
}

impl Split {
    pub(super) const fn ceded(&self) -> &BTreeMap<IpAddr, MemberId> {
        &self.ceded
    }

    pub(super) fn has_lost_peers(&self) -> bool {
        !self.lost.is_empty()
    }

    pub(super) fn is_lost(&self, peer: MemberId) -> bool {
        self.lost.contains(&peer)
    }

    /// Returns true if `peer` is expected to cede its addresses to this side.
    pub(super) fn outranks(&self, peer: MemberId) -> bool {
        self.ceded.is_empty() && self.rank.is_some_and(|rank| rank < peer)
    }

    /// Returns the lost peers that have ceded addresses to this member.
    pub(super) fn probers(&self, now: Instant) -> impl Iterator<Item = MemberId> {
        self.probers.iter().filter(move |(_, at)| now < **at + PROBER_EXPIRY).map(|(peer, _)| *peer)
    }

    /// Returns true if [`Self::decide`] may have another result.
    pub(super) const fn needs_decision(&self) -> bool {
        self.needs_decision
    }

    /// Takes the [`present_members`], and returns true if that loses a peer. A member of another cluster is never
    /// lost, even if the cluster has the same name.
    pub(super) fn set_members(&mut self, present: &BTreeSet<MemberId>) -> bool {
        self.met.extend(present);
        let lost = &self.met - present;
        self.needs_decision |= lost != self.lost;
        self.probers.retain(|peer, _| lost.contains(peer));
        let has_lost_one = !lost.is_subset(&self.lost);
        self.lost = lost;
        has_lost_one
    }

    pub(super) fn handle_announcement(&mut self, now: Instant, address: IpAddr, peer: MemberId) {
        self.announced.insert(address, (peer, now));
        self.needs_decision = true;
    }

    /// Handles a lost peer's reply for `address`.
    pub(super) fn handle_reply(&mut self, address: IpAddr) {
        if let Some(watch) = self.ceded.get(&address).and_then(|peer| self.watches.get_mut(peer))
            && watch.address == Some(address)
            && let Some(sent) = watch.sent.take()
        {
            watch.misses = 0;
            watch.due = sent + watch.interval;
        }
    }

    /// Handles a lost peer's probe for an address that this member holds.
    pub(super) fn handle_probe(&mut self, now: Instant, peer: MemberId) {
        self.probers.insert(peer, now);
    }

    /// Decides which addresses to cede. `is_candidate` selects those that this member would otherwise hold.
    pub(super) fn decide(
        &mut self,
        now: Instant,
        rank: Option<MemberId>,
        is_candidate: impl Fn(IpAddr) -> bool,
    ) {
        self.needs_decision = false;
        self.rank = rank;
        self.announced.retain(|address, (peer, at)| {
            self.lost.contains(peer) && (now < *at + ANNOUNCEMENT_KEPT || self.ceded.contains_key(address))
        });
        let other_rank = self.announced.values().map(|(peer, _)| *peer).min();
        self.ceded.clear();
        if other_rank.zip(rank).is_some_and(|(other, own)| other < own) {
            let announced = self.announced.iter().map(|(address, (peer, _))| (*address, *peer));
            self.ceded.extend(announced.filter(|(address, _)| is_candidate(*address)));
        }
        let holders: BTreeSet<MemberId> = self.ceded.values().copied().collect();
        self.watches.retain(|peer, _| holders.contains(peer));
        for peer in holders {
            let watch = Watch { address: None, sent: None, misses: 0, interval: PROBE_INTERVAL, due: now };
            self.watches.entry(peer).or_insert(watch);
        }
    }

    /// Returns the addresses to probe now. Call it after the received packets have been handled.
    pub(super) fn poll_probes(&mut self, now: Instant, is_limited: bool) -> Vec<IpAddr> {
        let mut probes = Vec::new();
        for (peer, watch) in self.watches.iter_mut().filter(|(_, watch)| watch.due <= now) {
            let is_of_peer = |address: &IpAddr| self.ceded.get(address) == Some(peer);
            let mut unanswered = watch.sent.take().and(watch.address).filter(is_of_peer);
            if let Some(address) = unanswered {
                watch.misses = watch.misses.saturating_add(1);
                if watch.misses >= MAX_MISSES {
                    let is_gone = watch.misses > MAX_MISSES;
                    self.announced.retain(|one, (by, _)| *one != address && !(is_gone && by == peer));
                    self.needs_decision = true;
                    unanswered = None;
                }
            }
            let after = watch.address.map_or(Bound::Unbounded, Bound::Excluded);
            let in_turn = self.ceded.range((after, Bound::Unbounded)).chain(&self.ceded);
            let mut in_turn = in_turn.map(|(address, _)| *address).filter(is_of_peer);
            watch.address =
                unanswered.or_else(|| in_turn.find(|address| self.announced.contains_key(address)));
            watch.sent = Some(now);
            watch.due = now + REPLY_TIME;
            watch.interval = if is_limited {
                PROBE_INTERVAL
            } else {
                (ROUND / self.ceded.len().max(1) as u32).clamp(MIN_PROBE_INTERVAL, PROBE_INTERVAL)
            };
            probes.extend(watch.address);
        }
        probes
    }

    /// Returns when the next probe is due.
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.watches.values().map(|watch| watch.due).min()
    }
}

#[cfg(test)]
mod tests {
    use phalanx_membership::{Digest, MemberState, MemberView};

    use super::*;

    fn address(number: u8) -> IpAddr {
        [192, 0, 2, number].into()
    }

    /// Returns a member that has lost the members 1, 3 and 9, and has heard these announcements.
    fn after(now: Instant, rank: u32, announcements: &[(u8, u32)]) -> Split {
        let mut split = Split::default();
        split.set_members(&[1, 3, 9].map(MemberId).into());
        split.set_members(&BTreeSet::new());
        for (number, peer) in announcements {
            split.handle_announcement(now, address(*number), MemberId(*peer));
        }
        split.decide(now, Some(MemberId(rank)), |candidate| candidate != address(99));
        split
    }

    fn ceded(split: &Split) -> Vec<IpAddr> {
        split.ceded().keys().copied().collect()
    }

    #[test]
    fn only_the_side_with_the_higher_rank_cedes_and_only_what_it_hears() {
        for (situation, rank, announcements, expected) in [
            ("silence", 2, &[][..], &[][..]),
            ("a lower ID", 2, &[(10, 1)], &[10][..]),
            ("a higher ID", 2, &[(10, 3)], &[]),
            ("a higher ID beside a lower one", 2, &[(10, 3), (11, 1)], &[10, 11]),
            ("the lower one announces an address of another member", 2, &[(10, 3), (99, 1)], &[10]),
            ("this side has a lower holder", 2, &[(10, 3), (11, 9)], &[]),
            ("a member that was never a peer", 5, &[(10, 4)], &[]),
        ] {
            let split = after(Instant::now(), rank, announcements);
            assert_eq!(
                ceded(&split),
                expected.iter().copied().map(address).collect::<Vec<_>>(),
                "{situation}"
            );
        }
    }

    #[test]
    fn peer_of_the_other_side_is_present_only_once_it_is_admitted() {
        let member = |id: u32| MemberView {
            id: MemberId(id),
            address: (address(id as u8), 7946).into(),
            boot: 1,
            generation: 0,
            state: MemberState::Active,
            metadata: Default::default(),
            serial: 1,
            change_request: None,
            admitted: true,
            done: Digest(0),
            known: true,
            view_digest: Digest(0),
            liveness: Liveness::Alive,
            suspected: false,
            echo_failing: false,
            is_lossy: false,
        };
        let members = vec![
            member(1),
            MemberView { liveness: Liveness::Suspect, ..member(2) },
            MemberView { known: false, state: MemberState::Joining, ..member(3) },
            MemberView { admitted: false, ..member(4) },
            MemberView { state: MemberState::Joining, ..member(5) },
        ];
        assert_eq!(present_members(&View { members, ..View::default() }), [1, 5].map(MemberId).into());
    }

    #[test]
    fn addresses_return_with_the_peer() {
        let now = Instant::now();
        let mut split = after(now, 2, &[(10, 1)]);
        split.set_members(&[MemberId(1)].into());
        assert!(split.needs_decision());
        split.decide(now, Some(MemberId(2)), |_| true);
        assert_eq!((ceded(&split), split.poll_timeout()), (vec![], None));
    }

    #[test]
    fn addresses_are_taken_back_when_their_probes_go_unanswered() {
        type Answers = fn(u32, IpAddr) -> bool;
        let table: [(&str, Answers, u32, &[u8]); 5] = [
            ("all are answered, for longer than an announcement counts", |_, _| true, 300, &[10, 11, 12]),
            ("two of three are lost", |probe, _| probe % 3 == 2, 30, &[10, 11, 12]),
            ("the peer has dropped one address", |_, probed| probed != address(11), 30, &[10, 12]),
            ("the peer has just stopped", |_, _| false, 3, &[10, 11, 12]),
            ("the peer has stopped", |_, _| false, 5, &[]),
        ];
        for (situation, answers, steps, expected) in table {
            let mut split = after(Instant::now(), 2, &[(10, 1), (11, 1), (12, 1)]);
            for step in 0..steps {
                let now = split.poll_timeout().expect(situation);
                for probed in split.poll_probes(now, true).into_iter().filter(|probed| answers(step, *probed))
                {
                    split.handle_reply(probed);
                }
                split.decide(now, Some(MemberId(2)), |_| true);
            }
            assert_eq!(
                ceded(&split),
                expected.iter().copied().map(address).collect::<Vec<_>>(),
                "{situation}"
            );
        }
    }
}
