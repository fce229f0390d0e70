//! Who gets a hand-off echo when, and which ones are lost.
//!
//! Gossip has one pace for the whole cluster, that of its slowest link. Echoes are the second rhythm: within a site they go as on a LAN.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use phalanx_flow::MemberId;

use crate::view::{MemberView, View};

/// Echoes to at most this many members of a [`Circle`] at a time, in turn, so that the cost stays the same in a large cluster.
const AT_A_TIME: usize = 4;

/// The probe period of a LAN.
pub(crate) const QUICK: Duration = Duration::from_millis(100);

/// An echo that has not come back after this long is lost.
pub(crate) const TIMEOUT: Duration = Duration::from_millis(250);

/// The same of a neighbour that has just answered sooner, where gossip is too slow to find its death in a LAN's time.
const SHORT_TIMEOUT: Duration = Duration::from_millis(75);

/// An answer is prompt within this. Where that of a prompt neighbour is not, the next echo does not wait for its turn.
const PROMPT: Duration = Duration::from_millis(37);

/// Echoes lost in a row that make a path suspect: one may be lost by chance.
pub(crate) const ECHO_LOSSES: u8 = 3;

/// Who gets echoes in a turn of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Circle {
    /// Members of our site, quickly.
    Neighbours,
    /// Others that did not answer, and the members of their sites, quickly too: all of them may be gone.
    Doubtful,
    /// The rest, at the gossip's pace.
    Distant,
}

#[derive(Debug)]
struct Turn {
    circle: Circle,
    period: Duration,
    due: Instant,
    next: usize,
}

#[derive(Debug)]
struct Sent {
    to: MemberId,
    at: Instant,
    /// It goes to a neighbour that has just answered promptly.
    is_urgent: bool,
    /// When another one follows, unless this one is back.
    again: Option<Instant>,
}

impl Sent {
    fn lost_at(&self) -> Instant {
        self.at + if self.is_urgent { SHORT_TIMEOUT } else { TIMEOUT }
    }
}

/// Echoes under way, sans-io.
///
/// A driver gives it what came back ([`handle_answer`](Self::handle_answer)), then asks [`poll_lost`](Self::poll_lost) and
/// [`poll_due`](Self::poll_due), at [`poll_timeout`](Self::poll_timeout) or soon after. Answers and losses are for
/// [`Membership::handle_echo_result`](crate::Membership::handle_echo_result).
#[derive(Debug)]
pub struct Echoes {
    local: MemberId,
    turns: [Turn; 3],
    last_token: u64,
    gossip_is_slow: bool,
    /// By token.
    sent: BTreeMap<u64, Sent>,
    /// For how many echoes more a member's last prompt answer counts. They run out, so a path that has become slow is heard again.
    prompt: BTreeMap<MemberId, u8>,
    /// Who has not answered the latest echo.
    silent: BTreeSet<MemberId>,
}

impl Echoes {
    /// Those of member `local`, whose gossip has this probe period.
    pub fn new(local: MemberId, probe_period: Duration, now: Instant) -> Self {
        let quick = probe_period.min(QUICK);
        let turns = [(Circle::Neighbours, quick), (Circle::Doubtful, quick), (Circle::Distant, probe_period)]
            .map(|(circle, period)| Turn { circle, period, due: now, next: 0 });
        Self {
            local,
            turns,
            last_token: 0,
            gossip_is_slow: probe_period > QUICK,
            prompt: BTreeMap::new(),
            sent: BTreeMap::new(),
            silent: BTreeSet::new(),
        }
    }

    /// Who has answered, if it is in time.
    pub fn handle_answer(&mut self, now: Instant, token: u64) -> Option<MemberId> {
        let Sent { to: peer, at, .. } = self.sent.remove(&token)?;
        if self.gossip_is_slow && now < at + PROMPT {
            self.prompt.insert(peer, ECHO_LOSSES);
        }
        self.silent.remove(&peer);
        Some(peer)
    }

    /// The next member whose echo is lost.
    pub fn poll_lost(&mut self, now: Instant) -> Option<MemberId> {
        let (_, Sent { to: peer, .. }) = self.sent.extract_if(.., |_, sent| now >= sent.lost_at()).next()?;
        self.silent.insert(peer);
        Some(peer)
    }

    /// Whose turn it is, each with the token to send; of those members of the view that the forwarder `has`.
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
        let circle = |member: &MemberView| match member.site() {
            Some(site) if Some(site) == own_site => Circle::Neighbours,
            Some(site) if silent_sites.contains(site) => Circle::Doubtful,
            _ if self.silent.contains(&member.id) => Circle::Doubtful,
            _ => Circle::Distant,
        };
        let peers =
            view.members.iter().filter(|member| member.id != self.local && member.known && has(member.id));
        let peers: Vec<(MemberId, Circle)> = peers.map(|member| (member.id, circle(member))).collect();
        let overdue =
            self.sent.values_mut().filter_map(|sent| sent.again.take_if(|at| *at <= now).map(|_| sent.to));
        let mut due: Vec<MemberId> =
            overdue.filter(|peer| self.prompt.contains_key(peer) && has(*peer)).collect();
        for turn in self.turns.iter_mut().filter(|turn| turn.due <= now) {
            turn.due = now + turn.period;
            let among = peers.iter().filter(|(_, circle)| *circle == turn.circle);
            let count = among.clone().count();
            for (peer, _) in among.cycle().skip(turn.next % count.max(1)).take(count.min(AT_A_TIME)) {
                turn.next = turn.next.wrapping_add(1);
                if !due.contains(peer) {
                    due.push(*peer);
                }
            }
        }
        due.into_iter().map(|peer| (peer, self.send(now, peer))).collect()
    }

    /// Notes an echo to `to`; its token.
    fn send(&mut self, now: Instant, to: MemberId) -> u64 {
        let left = self.prompt.get_mut(&to).filter(|left| **left > 0);
        let is_urgent = left.map(|left| *left -= 1).is_some();
        self.last_token += 1;
        self.sent
            .insert(self.last_token, Sent { to, at: now, is_urgent, again: is_urgent.then(|| now + PROMPT) });
        self.last_token
    }

    /// When the next turn is, or an urgent echo is overdue or lost.
    pub fn poll_timeout(&self) -> Instant {
        let [neighbours, doubtful, distant] = &self.turns;
        let urgent = self.sent.values().filter(|sent| sent.is_urgent);
        let urgent = urgent.map(|sent| sent.again.unwrap_or_else(|| sent.lost_at()));
        urgent.fold(neighbours.due.min(doubtful.due).min(distant.due), Instant::min)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Timing;
    use crate::view::tests::over_sites;

    #[expect(clippy::disallowed_methods, reason = "any instant will do")]
    fn epoch() -> Instant {
        Instant::now()
    }

    /// Echoes that each of the others gets from member 1 in six seconds of a WAN's gossip, while the `dead` answer none.
    fn echoes(sites: &str, dead: &[u32]) -> Vec<u32> {
        let start = epoch();
        let view = over_sites(sites, &[]);
        let mut echoes = Echoes::new(MemberId(1), Timing::wan().probe_period, start);
        let mut counts = vec![0; sites.len() - 1];
        for now in (0..60).map(|step| start + step * QUICK) {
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
    fn members_of_our_site_get_echoes_as_often_as_in_a_lan_whatever_the_others_get() {
        assert_eq!(echoes("aabbc", &[]), [60, 10, 10, 10]);
        assert_eq!(echoes("aaaaaaaaa", &[]), [30; 8], "many take turns");
    }

    #[test]
    fn where_one_member_is_silent_its_whole_site_is_asked_quickly() {
        assert_eq!(echoes("aabbc", &[3]), [60, 58, 58, 10]);
    }

    #[test]
    fn a_silent_site_takes_no_echoes_from_our_neighbours() {
        assert_eq!(echoes("aaabbbbbb", &[4, 5, 6, 7, 8, 9])[..2], [60, 60]);
    }

    #[test]
    fn a_prompt_neighbour_that_dies_has_lost_three_echoes_before_two_more_turns_have_come() {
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
            now - (start + QUICK)
        };
        assert!(third_lost_after("aa") < 2 * QUICK);
        assert!(third_lost_after("ab") > 4 * QUICK, "the twin: it is no neighbour");
    }

    #[test]
    fn a_prompt_neighbour_is_missed_sooner_and_heard_again_when_it_has_become_slow() {
        let lost = |sites: &str, timing: Timing| {
            let (start, view) = (epoch(), over_sites(sites, &[]));
            let mut echoes = Echoes::new(MemberId(1), timing.probe_period, start);
            let is_lost = |step: &u32| {
                let now = start + *step * Duration::from_secs(1);
                let (_, token) = echoes.poll_due(now, &view, |_| true)[0];
                let back = if *step == 0 { now } else { now + 2 * QUICK };
                echoes.poll_lost(back);
                echoes.handle_answer(back, token).is_none()
            };
            (0..9).filter(is_lost).collect::<Vec<_>>()
        };
        assert_eq!(lost("aa", Timing::wan()), [1, 2, 3]);
        assert!(lost("ab", Timing::wan()).is_empty() && lost("aa", Timing::lan()).is_empty());
    }
}
