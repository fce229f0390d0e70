//! Decides whether a member must wait before it takes a VIP that no member has (sans-io).
//!
//! A dead machine, a pause and a partition look the same at first. A promotion cannot be undone, so with
//! `service.takeover_delay` a member waits unless the previous holder has given the VIP up by itself.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use phalanx_flow::MemberId;

use crate::member_servers::{OwnServer, ServerOffer, groups, preference};
use crate::vip_offer::Member;
use crate::vip_state::LanLink;

/// How much longer a standby waits for a holder that is back, but not ready yet. A member whose link returns is ready
/// within three seconds, and then either takes the VIP back or releases it.
const RETURN_PATIENCE: Duration = Duration::from_secs(4);

/// The VIPs that this member must not take yet, each with the member whose server stays active meanwhile, if any.
pub(crate) type Delayed = BTreeMap<IpAddr, Option<MemberId>>;

/// The state of the VIPs that have a delay.
#[derive(Debug, Default)]
pub(crate) struct Takeovers {
    groups: BTreeMap<Vec<u8>, Takeover>,
    /// The VIPs that this member had within the delay, and that no peer has taken.
    pub(crate) resumable: BTreeSet<IpAddr>,
}

/// What the decision depends on.
pub(crate) struct Facts<'a> {
    /// The time since a fixed instant.
    pub(crate) now: Duration,
    pub(crate) local: MemberId,
    pub(crate) servers: &'a [OwnServer],
    /// This member's offer from the last evaluation, which `members` has too.
    pub(crate) own: &'a ServerOffer,
    pub(crate) members: &'a [Member],
    pub(crate) links: &'a BTreeMap<IpAddr, LanLink>,
    /// The member is ready, and knows its peers' offers.
    pub(crate) can_judge: bool,
}

#[derive(Debug, Default)]
struct Takeover {
    last: LastHolder,
    /// Since when this member could have taken the VIP.
    vacant_since: Option<Duration>,
}

#[derive(Clone, Copy, Debug, Default)]
enum LastHolder {
    #[default]
    Unknown,
    /// This member, until the time at which it lost the VIP.
    Local { until: Option<Duration> },
    /// A peer, and the fingerprint of its process.
    Peer(MemberId, [u8; 32]),
    /// A peer that has given the VIP up.
    Released,
}

impl Takeovers {
    pub(crate) fn evaluate(&mut self, facts: &Facts<'_>) -> Delayed {
        let mut before = std::mem::take(self).groups;
        let mut delayed = Delayed::new();
        for (group, servers) in groups(facts.servers) {
            // The default can differ between the services of a group.
            let delay = servers.iter().map(|server| server.takeover_delay).max().unwrap_or_default();
            if delay.is_zero() {
                continue;
            }
            let vips: Vec<IpAddr> = servers.iter().map(|server| server.service.address).collect();
            let takeover =
                self.groups.entry(group).or_insert_with_key(|group| before.remove(group).unwrap_or_default());
            let must_wait = takeover.must_wait(facts, &vips, delay);
            let can_resume = matches!(takeover.last, LastHolder::Local { until: Some(until) } if facts.now - until < delay);
            if can_resume {
                self.resumable.extend(&vips);
            }
            if must_wait {
                let holder = takeover.presumed_holder(facts, &vips, can_resume);
                delayed.extend(vips.iter().map(|vip| (*vip, holder)));
            }
        }
        delayed
    }
}

impl Facts<'_> {
    fn has_links(&self, vips: &[IpAddr]) -> bool {
        !vips.iter().any(|vip| matches!(self.links.get(vip), Some(LanLink::Down { .. })))
    }
}

/// Returns true if `peer` has the VIPs, as far as its offer and gossip tell.
fn holds(peer: &Member, vips: &[IpAddr]) -> bool {
    vips.iter().any(|vip| peer.claim(*vip).is_some_and(|claim| claim.holds))
        && !vips.iter().any(|vip| peer.has_just_withdrawn(*vip))
}

/// Returns true if the last holder responds and has its link, but has yet to decide about the VIPs.
fn is_returning(peer: &Member, vips: &[IpAddr]) -> bool {
    let is_unready =
        |vip: &IpAddr| !peer.lacks_link(*vip) && peer.claim(*vip).is_some_and(|claim| !claim.is_available());
    peer.eligible && (peer.is_outdated() || vips.iter().all(is_unready))
}

impl Takeover {
    /// Returns the member whose server stays active during the wait. A former holder forwards packets as soon as its
    /// link returns, and must choose the server that its peers do.
    fn presumed_holder(&self, facts: &Facts<'_>, vips: &[IpAddr], can_resume: bool) -> Option<MemberId> {
        match self.last {
            LastHolder::Peer(id, _) => Some(id),
            LastHolder::Local { .. } => {
                let peers = || facts.members.iter().filter(|peer| peer.id != facts.local && peer.eligible);
                let unknown = || peers().find(|peer| !can_resume && peer.offer.is_none());
                match peers().find(|peer| holds(peer, vips)).or_else(unknown) {
                    Some(peer) => Some(peer.id),
                    None => (can_resume || facts.has_links(vips)).then_some(facts.local),
                }
            }
            LastHolder::Unknown | LastHolder::Released => None,
        }
    }

    fn must_wait(&mut self, facts: &Facts<'_>, vips: &[IpAddr], delay: Duration) -> bool {
        let Facts { now, local, members, .. } = *facts;
        let can_take = facts.can_judge && facts.has_links(vips);
        if can_take && vips.iter().any(|vip| facts.own.holds(*vip)) {
            *self = Self { last: LastHolder::Local { until: None }, vacant_since: None };
            return false;
        }
        // The election skips a peer that gossip reaches but that is not heard on the LAN, so it counts as silent.
        let is_heard = |member: MemberId| {
            !vips.iter().any(|vip| match facts.links.get(vip) {
                Some(LanLink::Up { unheard } | LanLink::Guessed { unheard }) => unheard.contains(&member),
                _ => false,
            })
        };
        let is_holder =
            |peer: &&Member| peer.id != local && peer.eligible && is_heard(peer.id) && holds(peer, vips);
        if let Some(peer) = members.iter().find(is_holder) {
            *self = Self { last: LastHolder::Peer(peer.id, peer.fingerprint), vacant_since: None };
            return false;
        }
        self.vacant_since = if can_take { self.vacant_since.or(Some(now)) } else { None };
        let mut wait = delay;
        match &mut self.last {
            // The peers began to wait no earlier, so they have not taken the VIP.
            LastHolder::Local { until } => {
                if now - *until.get_or_insert(now) < delay {
                    return !can_take;
                }
            }
            LastHolder::Peer(id, fingerprint) => {
                let peer = members.iter().find(|peer| peer.id == *id && peer.fingerprint == *fingerprint);
                if peer.is_some_and(|peer| vips.iter().all(|vip| peer.has_released(*vip))) {
                    self.last = LastHolder::Released;
                    return !can_take;
                }
                // Otherwise both could take the VIP when the delay ends.
                if peer.is_some_and(|peer| is_returning(peer, vips)) {
                    wait += RETURN_PATIENCE;
                }
            }
            LastHolder::Released => return !can_take,
            LastHolder::Unknown => {}
        }
        // The members' waits end at slightly different times, so each also waits for the better ones.
        let is_best = || preference(vips[0], members).into_iter().find(|id| is_heard(*id)) == Some(local);
        !(self.vacant_since.is_some_and(|since| now - since >= wait) && is_best())
    }
}
