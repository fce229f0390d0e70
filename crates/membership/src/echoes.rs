//! Schedules hand-off echoes, which test the path through a peer's forwarder, and detects their loss.
//!
//! Gossip runs at one rate for the whole cluster, set for its slowest link. Echoes to neighbours (members of the same
//! site) run at LAN rate regardless.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use phalanx_flow::MemberId;

use crate::view::{MemberView, View};

/// The maximum number of echoes per [`PeerGroup`] and period. Peers take turns, so the cost does not grow with the
/// cluster.
const MAX_PER_ROUND: usize = 4;

/// The probe period of a LAN.
pub(crate) const LAN_PROBE_PERIOD: Duration = Duration::from_millis(100);

/// An echo without a reply after this time is lost.
pub(crate) const TIMEOUT: Duration = Duration::from_millis(250);

/// The timeout for a neighbour that recently replied promptly. It applies only if gossip is slower than on a LAN.
const SHORT_TIMEOUT: Duration = Duration::from_millis(75);

/// A reply within this time is prompt. If a usually prompt neighbour misses it, the next echo is sent at once.
const PROMPT: Duration = Duration::from_millis(37);

/// The number of consecutive lost echoes that makes a path suspect. A single loss may be chance.
pub(crate) const ECHO_LOSSES: u8 = 3;

/// A group of peers with its own echo schedule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PeerGroup {
    /// Members of this site, which get echoes at LAN rate.
    Neighbours,
    /// Remote members that missed an echo, and the rest of their sites. They get echoes at LAN rate, because the whole
    /// site may be down.
    Unresponsive,
    /// All other members, which get echoes at the gossip's probe rate.
    Remote,
}

#[derive(Debug)]
struct Schedule {
    group: PeerGroup,
    period: Duration,
    due: Instant,
    next: usize,
}

#[derive(Debug)]
struct Sent {
    to: MemberId,
    at: Instant,
    /// The receiver is a neighbour that recently replied promptly.
    is_urgent: bool,
    /// The time to send a follow-up echo if this one is still unanswered.
    follow_up_at: Option<Instant>,
}

impl Sent {
    fn lost_at(&self) -> Instant {
        self.at + if self.is_urgent { SHORT_TIMEOUT } else { TIMEOUT }
    }
}

/// The echo scheduler and the echoes in flight (sans-io).
///
/// At [`poll_timeout`](Self::poll_timeout), or soon after, the driver passes replies to
/// [`handle_answer`](Self::handle_answer), then calls [`poll_lost`](Self::poll_lost) and [`poll_due`](Self::poll_due).
/// It reports both replies and losses to [`Membership::handle_echo_result`](crate::Membership::handle_echo_result).
#[derive(Debug)]
pub struct Echoes {
    local: MemberId,
    schedules: [Schedule; 3],
    last_token: u64,
    gossip_is_slow: bool,
    /// Echoes in flight, by token.
    sent: BTreeMap<u64, Sent>,
    /// The number of further echoes for which a peer counts as prompt. It runs out, so that replies over a path that
    /// has become slow are accepted again.
    prompt: BTreeMap<MemberId, u8>,
    /// Peers whose latest echo was lost.
    silent: BTreeSet<MemberId>,
}

impl Echoes {
    /// Creates the scheduler for member `local`. `probe_period` is that of the gossip.
    pub fn new(local: MemberId, probe_period: Duration, now: Instant) -> Self {
        let quick = probe_period.min(LAN_PROBE_PERIOD);
        let schedules = [
            (PeerGroup::Neighbours, quick),
            (PeerGroup::Unresponsive, quick),
            (PeerGroup::Remote, probe_period),
        ]
        .map(|(group, period)| Schedule { group, period, due: now, next: 0 });
        Self {
            local,
            schedules,
            last_token: 0,
            gossip_is_slow: probe_period > LAN_PROBE_PERIOD,
            prompt: BTreeMap::new(),
            sent: BTreeMap::new(),
            silent: BTreeSet::new(),
        }
    }

    /// Handles an echo reply. Returns the peer, unless the echo is unknown or was already reported lost.
    pub fn handle_answer(&mut self, now: Instant, token: u64) -> Option<MemberId> {
        let Sent { to: peer, at, .. } = self.sent.remove(&token)?;
        if self.gossip_is_slow && now < at + PROMPT {
            self.prompt.insert(peer, ECHO_LOSSES);
        }
        self.silent.remove(&peer);
        Some(peer)
    }

    /// Returns the next peer whose echo has timed out.
    pub fn poll_lost(&mut self, now: Instant) -> Option<MemberId> {
        let (_, Sent { to: peer, .. }) = self.sent.extract_if(.., |_, sent| now >= sent.lost_at()).next()?;
        self.silent.insert(peer);
        Some(peer)
    }

    /// Returns the peers that are due for an echo, each with its token. `has` tells whether the forwarder knows a
    /// member.
    pub fn poll_due(
        &mut self,
        now: Instant,
        view: &View,
        has: impl Fn(MemberId) -> bool,
    ) -> Vec<(MemberId, u64)> {
        if now < self.poll_timeout() {
            return Vec::new();
        }
        self.silent.retain(|id| view.get(*id).is_some());
        self.prompt.retain(|id, left| *left > 0 && view.are_neighbours(self.local, *id));
        let own_site = view.site_of(self.local);
        let silent_sites: BTreeSet<&str> = self.silent.iter().filter_map(|id| view.site_of(*id)).collect();
        let group = |member: &MemberView| match member.site() {
            Some(site) if Some(site) == own_site => PeerGroup::Neighbours,
            Some(site) if silent_sites.contains(site) => PeerGroup::Unresponsive,
            _ if self.silent.contains(&member.id) => PeerGroup::Unresponsive,
            _ => PeerGroup::Remote,
        };
        let peers =
            view.members.iter().filter(|member| member.id != self.local && member.known && has(member.id));
        let peers: Vec<(MemberId, PeerGroup)> = peers.map(|member| (member.id, group(member))).collect();
        let overdue = self
            .sent
            .values_mut()
            .filter_map(|sent| sent.follow_up_at.take_if(|at| *at <= now).map(|_| sent.to));
        let mut due: Vec<MemberId> =
            overdue.filter(|peer| self.prompt.contains_key(peer) && has(*peer)).collect();
        for schedule in self.schedules.iter_mut().filter(|schedule| schedule.due <= now) {
            schedule.due = now + schedule.period;
            let among = peers.iter().filter(|(_, group)| *group == schedule.group);
            let count = among.clone().count();
            for (peer, _) in among.cycle().skip(schedule.next % count.max(1)).take(count.min(MAX_PER_ROUND)) {
                schedule.next = schedule.next.wrapping_add(1);
                if !due.contains(peer) {
                    due.push(*peer);
                }
            }
        }
        due.into_iter().map(|peer| (peer, self.send(now, peer))).collect()
    }

    /// Records an echo to `to` and returns its token.
    fn send(&mut self, now: Instant, to: MemberId) -> u64 {
        let left = self.prompt.get_mut(&to).filter(|left| **left > 0);
        let is_urgent = left.map(|left| *left -= 1).is_some();
        self.last_token += 1;
        self.sent.insert(
            self.last_token,
            Sent { to, at: now, is_urgent, follow_up_at: is_urgent.then(|| now + PROMPT) },
        );
        self.last_token
    }

    /// Whether the driver must look for replies before [`poll_timeout`](Self::poll_timeout): their delay is measured, or
    /// an echo is overdue.
    pub fn awaits_reply(&self, now: Instant) -> bool {
        self.sent.values().any(|sent| self.gossip_is_slow || sent.at + LAN_PROBE_PERIOD <= now)
    }

    /// Returns the time of the next round, or of an urgent echo's follow-up or timeout if that is earlier.
    pub fn poll_timeout(&self) -> Instant {
        let [neighbours, unresponsive, remote] = &self.schedules;
        let urgent = self.sent.values().filter(|sent| sent.is_urgent);
        let urgent = urgent.map(|sent| sent.follow_up_at.unwrap_or_else(|| sent.lost_at()));
        urgent.fold(neighbours.due.min(unresponsive.due).min(remote.due), Instant::min)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Timing;
    use crate::view::tests::over_sites;

    #[expect(clippy::disallowed_methods, reason = "virtual time needs an arbitrary starting instant")]
    fn epoch() -> Instant {
        Instant::now()
    }

    /// Counts the echoes from member 1 to each peer over six seconds with the WAN profile. The `dead` peers never
    /// reply.
    fn echoes(sites: &str, dead: &[u32]) -> Vec<u32> {
        let start = epoch();
        let view = over_sites(sites, &[]);
        let mut echoes = Echoes::new(MemberId(1), Timing::wan().probe_period, start);
        let mut counts = vec![0; sites.len() - 1];
        for now in (0..60).map(|step| start + step * LAN_PROBE_PERIOD) {
            while let Some(peer) = echoes.poll_lost(now) {
                assert!(dead.contains(&peer.0), "{peer} has answered");
            }
            for (peer, token) in echoes.poll_due(now, &view, |_| true) {
                counts[peer.0 as usize - 2] += 1;
                if !dead.contains(&peer.0) {
                    assert_eq!(echoes.handle_answer(now, token), Some(peer));
                }
            }
        }
        counts
    }

    #[test]
    fn reply_is_awaited_if_it_is_overdue_or_its_delay_is_measured() {
        for (period, at_once) in [(LAN_PROBE_PERIOD, false), (Timing::wan().probe_period, true)] {
            let start = epoch();
            let mut echoes = Echoes::new(MemberId(1), period, start);
            let sent = echoes.poll_due(start, &over_sites("aa", &[]), |_| true);
            assert_eq!(echoes.awaits_reply(start), at_once);
            assert!(echoes.awaits_reply(start + LAN_PROBE_PERIOD));
            echoes.handle_answer(start, sent[0].1);
            assert!(!echoes.awaits_reply(start + LAN_PROBE_PERIOD));
        }
    }

    #[test]
    fn neighbours_get_echoes_at_lan_rate() {
        assert_eq!(echoes("aabbc", &[]), [60, 10, 10, 10]);
        assert_eq!(echoes("aaaaaaaaa", &[]), [30; 8], "peers take turns");
    }

    #[test]
    fn lost_echo_speeds_up_echoes_to_that_site() {
        assert_eq!(echoes("aabbc", &[3]), [60, 58, 58, 10]);
    }

    #[test]
    fn dead_site_does_not_reduce_echoes_to_neighbours() {
        assert_eq!(echoes("aaabbbbbb", &[4, 5, 6, 7, 8, 9])[..2], [60, 60]);
    }

    #[test]
    fn dead_prompt_neighbour_is_detected_within_two_periods() {
        let third_lost_after = |sites: &str| {
            let (start, view) = (epoch(), over_sites(sites, &[]));
            let mut echoes = Echoes::new(MemberId(1), Timing::wan().probe_period, start);
            let (_, token) = echoes.poll_due(start, &view, |_| true)[0];
            echoes.handle_answer(start, token);
            let (mut now, mut lost) = (start, 0);
            while lost < usize::from(ECHO_LOSSES) {
                now = echoes.poll_timeout();
                lost += std::iter::from_fn(|| echoes.poll_lost(now)).count();
                echoes.poll_due(now, &view, |_| true);
            }
            now - (start + LAN_PROBE_PERIOD)
        };
        assert!(third_lost_after("aa") < 2 * LAN_PROBE_PERIOD);
        assert!(third_lost_after("ab") > 4 * LAN_PROBE_PERIOD, "negative control: a remote peer");
    }

    #[test]
    fn short_timeout_ends_when_neighbour_becomes_slow() {
        let lost = |sites: &str, timing: Timing| {
            let (start, view) = (epoch(), over_sites(sites, &[]));
            let mut echoes = Echoes::new(MemberId(1), timing.probe_period, start);
            let is_lost = |step: &u32| {
                let now = start + *step * Duration::from_secs(1);
                let (_, token) = echoes.poll_due(now, &view, |_| true)[0];
                let back = if *step == 0 { now } else { now + 2 * LAN_PROBE_PERIOD };
                echoes.poll_lost(back);
                echoes.handle_answer(back, token).is_none()
            };
            (0..9).filter(is_lost).collect::<Vec<_>>()
        };
        assert_eq!(lost("aa", Timing::wan()), [1, 2, 3]);
        assert!(lost("ab", Timing::wan()).is_empty() && lost("aa", Timing::lan()).is_empty());
    }
}
