//! Collects the other members' lists of NAT backends, so that any member can translate any reply.
//!
//! Each member gossips the digest of its own list ([`Control::nat_replies`](crate::Control::nat_replies)). Lists are stored
//! by digest, so members with equal lists fetch nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{Hash as _, Hasher as _};
use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_flow::MemberId;
use phalanx_forwarder::NatReply;
use siphasher::sip::SipHasher24;

/// How long a list stays in force after the last peer has stopped gossiping it. The members that take over a failed
/// member's flows add those flows' backends to their own lists within this time.
pub const RETENTION: Duration = Duration::from_secs(30);

/// The time after which an unanswered request is repeated.
const RETRY_AFTER: Duration = Duration::from_millis(500);

/// The lists of one member and its peers.
#[derive(Debug, Default)]
pub struct NatReplyExchange {
    own: Arc<[NatReply]>,
    own_digest: Option<u32>,
    /// The peers' lists by digest, each with the time at which a peer last gossiped it.
    lists: BTreeMap<u32, (Arc<[NatReply]>, Instant)>,
    /// When each missing list was last requested, and from which member.
    requested: BTreeMap<u32, (Instant, MemberId)>,
    has_changed: bool,
}

impl NatReplyExchange {
    /// The digest that this member gossips.
    pub const fn digest(&self) -> Option<u32> {
        self.own_digest
    }

    /// Sets this member's own list.
    pub fn set_own(&mut self, own: Arc<[NatReply]>) {
        if !Arc::ptr_eq(&self.own, &own) {
            self.own_digest = (!own.is_empty()).then(|| digest(&own));
            self.own = own;
        }
    }

    /// Takes the digests that the peers gossip, and returns the members whose lists must be requested.
    pub fn handle_digests(&mut self, now: Instant, peers: &[(MemberId, u32)]) -> Vec<MemberId> {
        let mut missing = BTreeMap::<u32, BTreeSet<MemberId>>::new();
        for (member, digest) in peers {
            if let Some((_, seen_at)) = self.lists.get_mut(digest) {
                *seen_at = now;
            } else if self.own_digest == Some(*digest) {
                // The peer has our list. It is stored too, because ours may change while the peer's does not.
                self.lists.insert(*digest, (Arc::clone(&self.own), now));
                self.has_changed = true;
            } else {
                missing.entry(*digest).or_default().insert(*member);
            }
        }
        let before = self.lists.len();
        self.lists.retain(|_, (_, seen_at)| now.saturating_duration_since(*seen_at) < RETENTION);
        self.has_changed |= self.lists.len() != before;
        self.requested.retain(|digest, _| missing.contains_key(digest));
        missing.iter().filter_map(|(digest, members)| self.request(now, *digest, members)).collect()
    }

    /// Takes a peer's list. `digest` is the one that the peer gossips for it.
    pub fn handle_list(&mut self, now: Instant, digest: u32, list: Vec<NatReply>) {
        self.has_changed |= self.lists.insert(digest, (list.into(), now)).is_none();
    }

    /// This member's reply to a peer's request, for [`Self::handle_list`].
    pub fn own_list(&self) -> Option<(u32, &[NatReply])> {
        Some((self.own_digest?, &self.own))
    }

    /// The union of the peers' lists, if it may have changed since the last call.
    pub fn poll_union(&mut self) -> Option<Vec<NatReply>> {
        std::mem::take(&mut self.has_changed).then(|| {
            let entries = self.lists.values().flat_map(|(list, _)| list.iter().copied());
            entries.collect::<BTreeSet<_>>().into_iter().collect()
        })
    }

    /// Picks the member to ask for a list, if a request is due. Members take turns, because one may be unreachable.
    fn request(&mut self, now: Instant, digest: u32, members: &BTreeSet<MemberId>) -> Option<MemberId> {
        let last = self.requested.get(&digest);
        if last.is_some_and(|(at, _)| now < *at + RETRY_AFTER) {
            return None;
        }
        let after_last = last.and_then(|(_, last)| members.iter().find(|member| *member > last));
        let member = *after_last.or(members.first())?;
        self.requested.insert(digest, (now, member));
        Some(member)
    }
}

/// Hashes a list. A build by another compiler may compute another digest for the same list, which only costs a request.
fn digest(list: &[NatReply]) -> u32 {
    let mut hasher = SipHasher24::new();
    list.hash(&mut hasher);
    hasher.finish() as u32
}

#[cfg(test)]
mod tests {
    use phalanx_forwarder::ServiceKey;

    use super::*;

    fn list(hosts: &[u8]) -> Vec<NatReply> {
        let service = ServiceKey { address: [192, 0, 2, 1].into(), port: 80, protocol: 6 };
        hosts.iter().map(|host| NatReply { backend: ([10, 0, 2, *host], 8080).into(), service }).collect()
    }

    #[test]
    fn removed_backend_stays_until_no_peer_has_listed_it_for_the_retention() {
        let (start, mut exchange) = (crate::test_epoch(), NatReplyExchange::default());
        exchange.set_own(list(&[1, 2]).into());
        let both = [(MemberId(2), digest(&list(&[1, 2])))];
        assert_eq!(exchange.handle_digests(start, &both), [], "an equal list is not fetched");
        exchange.set_own(list(&[1]).into());
        let later = start + 10 * RETENTION;
        assert_eq!(exchange.handle_digests(later, &both), []);
        assert_eq!(exchange.poll_union(), Some(list(&[1, 2])));

        exchange.handle_digests(later + RETENTION / 2, &[]);
        assert_eq!(exchange.poll_union(), None);
        exchange.handle_digests(later + RETENTION, &[]);
        assert_eq!(exchange.poll_union(), Some(Vec::new()));
    }

    #[test]
    fn unknown_list_is_requested_from_its_members_in_turn() {
        let (start, mut exchange) = (crate::test_epoch(), NatReplyExchange::default());
        let peers = [(MemberId(2), 7), (MemberId(3), 7)];
        let asked = [0, 0, 1, 2].map(|step| exchange.handle_digests(start + step * RETRY_AFTER, &peers));
        assert_eq!(asked, [vec![MemberId(2)], vec![], vec![MemberId(3)], vec![MemberId(2)]]);
        exchange.handle_list(start + 2 * RETRY_AFTER, 7, list(&[1]));
        assert_eq!(exchange.handle_digests(start + 3 * RETRY_AFTER, &peers), []);
        assert_eq!(exchange.poll_union(), Some(list(&[1])));
    }
}
