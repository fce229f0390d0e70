//! Decides whether a member must wait before it takes a VIP that no member has (sans-io).
//!
//! A dead machine, a pause and a partition look the same at first. A promotion cannot be undone, so with
//! `service.takeover_delay` a member waits unless the previous holder has given the VIP up by itself.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use phalanx_flow::MemberId;

use crate::member_servers::{OwnServer, ServerOffer, groups, preference};
use crate::vip_offer::Member;
use crate::vip_state::Link;

/// The VIPs that this member must not take yet, each with the silent member that had it, if there is one.
pub(crate) type Delayed = BTreeMap<IpAddr, Option<MemberId>>;

/// The state of each group of VIPs that has a delay.
#[derive(Debug, Default)]
pub(crate) struct Takeovers(BTreeMap<Vec<u8>, Takeover>);

/// What the decision depends on.
pub(crate) struct Facts<'a> {
    /// The time since a fixed instant.
    pub(crate) now: Duration,
    pub(crate) local: MemberId,
    pub(crate) servers: &'a [OwnServer],
    /// This member's offer from the last evaluation, which `members` has too.
    pub(crate) own: &'a ServerOffer,
    pub(crate) members: &'a [Member],
    pub(crate) links: &'a BTreeMap<IpAddr, Link>,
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
        let mut before = std::mem::take(&mut self.0);
        let mut delayed = Delayed::new();
        for (group, servers) in groups(facts.servers) {
            if servers[0].takeover_delay.is_zero() {
                continue;
            }
            let takeover =
                self.0.entry(group).or_insert_with_key(|group| before.remove(group).unwrap_or_default());
            if takeover.must_wait(facts, &servers) {
                let silent = if let LastHolder::Peer(id, _) = takeover.last { Some(id) } else { None };
                delayed.extend(servers.iter().map(|server| (server.service.address, silent)));
            }
        }
        delayed
    }
}

impl Takeover {
    fn must_wait(&mut self, facts: &Facts<'_>, servers: &[&OwnServer]) -> bool {
        let Facts { now, local, members, .. } = *facts;
        let delay = servers[0].takeover_delay;
        let vips = || servers.iter().map(|server| server.service.address);
        let can_take =
            facts.can_judge && !vips().any(|vip| matches!(facts.links.get(&vip), Some(Link::Down { .. })));
        let holds = |member: &Member| vips().any(|vip| member.claim(vip).is_some_and(|claim| claim.holds));
        if can_take && vips().any(|vip| facts.own.holds(vip)) {
            *self = Self { last: LastHolder::Local { until: None }, vacant_since: None };
            return false;
        }
        // The election skips a peer that gossip reaches but that is not heard on the LAN, so it counts as silent.
        let is_heard = |member: MemberId| {
            !vips().any(|vip| match facts.links.get(&vip) {
                Some(Link::Up { unheard } | Link::Guessed { unheard }) => unheard.contains(&member),
                _ => false,
            })
        };
        let is_holder =
            |peer: &&Member| peer.id != local && peer.eligible && is_heard(peer.id) && holds(peer);
        if let Some(peer) = members.iter().find(is_holder) {
            *self = Self { last: LastHolder::Peer(peer.id, peer.fingerprint), vacant_since: None };
            return false;
        }
        self.vacant_since = if can_take { self.vacant_since.or(Some(now)) } else { None };
        match &mut self.last {
            // The peers began to wait no earlier, so they have not taken the VIP.
            LastHolder::Local { until } => {
                if now - *until.get_or_insert(now) < delay {
                    return !can_take;
                }
            }
            LastHolder::Peer(id, fingerprint) => {
                let peer = members.iter().find(|peer| peer.id == *id && peer.fingerprint == *fingerprint);
                if peer.is_some_and(|peer| vips().all(|vip| peer.has_released(vip))) {
                    self.last = LastHolder::Released;
                    return !can_take;
                }
            }
            LastHolder::Released => return !can_take,
            LastHolder::Unknown => {}
        }
        // The members' waits end at slightly different times, so each also waits for the better ones.
        let is_best = || {
            preference(servers[0].service.address, members).into_iter().find(|id| is_heard(*id))
                == Some(local)
        };
        !(self.vacant_since.is_some_and(|since| now - since >= delay) && is_best())
    }
}
